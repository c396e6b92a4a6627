"""The circuit breaker for Redis. While it is open, commits don't wait for Redis and the poller claims nothing."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.log import get_logger
from zzol_relay.base.retry_policy import backoff
from zzol_relay.base.telemetry import CircuitChanged, Observer

_log = get_logger("zzol_relay.circuit")


class CircuitBreaker:
    """Opens when Redis is unavailable. A background thread then calls ``test_write`` until it succeeds.

    ``test_write`` must raise ``BrokerUnavailableError`` while Redis is unavailable. ``on_close`` is called when the
    breaker closes again.
    """

    def __init__(
        self,
        test_write: Callable[[], None],
        *,
        base: float,
        cap: float,
        observe: Observer,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        self._test_write = test_write
        self._base = base
        self._cap = cap
        self._observe = observe
        self._on_close = on_close
        # Also held while a change is reported, so that observers never see "closed" before "opened".
        self._lock = threading.RLock()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._random = random.Random()
        self._is_forced_open = False
        self.is_broken = False
        """Whether Redis is unavailable."""
        self.reason = ""

    @property
    def is_open(self) -> bool:
        """Whether this process has suspended the publishing of recorded events."""
        return self.is_broken or self._is_forced_open

    def set_forced_open(self, is_forced_open: bool) -> None:
        """Set whether the breaker is forced open, as it is while the deployment publishes to a different Redis."""
        self._is_forced_open = is_forced_open
        if not is_forced_open:
            self._on_close()

    def open(self, reason: str) -> None:
        """Open the breaker and start the test writes. Raise ``RuntimeError`` if their thread can't be started."""
        with self._lock:
            if self.is_broken or self._stopping.is_set():
                return
            self.is_broken = True
            self.reason = reason
            thread = threading.Thread(target=self._test_until_up, name="zzol-relay-circuit", daemon=True)
            try:
                thread.start()
            except RuntimeError:
                # Without the thread, nothing would ever close the breaker.
                self.is_broken = False
                raise
            self._thread = thread
            self._observe(CircuitChanged(True, reason))

    def check(self) -> bool:
        """Return whether events can be sent. If Redis was unavailable, first try a test write on this thread."""
        is_available = not self.is_broken or self._try()
        return is_available and not self._is_forced_open

    def stop(self, timeout: float = 5.0) -> None:
        """Stop the test writes, waiting up to ``timeout`` seconds for one in progress."""
        self._stopping.set()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout)

    def _test_until_up(self) -> None:
        failures = 0
        while not self._stopping.is_set() and self.is_broken:
            failures += 1
            self._stopping.wait(backoff(failures, self._random.random(), base=self._base, cap=self._cap))
            if self._stopping.is_set() or self._try():
                return

    def _try(self) -> bool:
        try:
            self._test_write()
        except BrokerUnavailableError as error:
            self.reason = str(error)
            return False
        except Exception:
            _log.exception("the test write to Redis failed unexpectedly")
            return False
        with self._lock:
            if not self.is_broken:
                return True
            self.is_broken = False
            self._observe(CircuitChanged(False, ""))
        self._on_close()
        return True

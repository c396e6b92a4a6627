"""Reject direct events immediately while Redis is unavailable, and detect when it recovers.

The outbox's circuit breaker can't be reused here: it runs in threads and also reads the database, and a database outage
must not block direct events.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress

from zzol_relay.base.background.loop_calls import running_loop
from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.retry_policy import backoff
from zzol_relay.base.telemetry import DirectCircuitChanged, Observer


class DirectCircuitBreaker:
    """A circuit breaker that stays open from a call to ``open()`` until ``test_write`` succeeds.

    The first test write runs immediately, and retries back off exponentially from ``delay`` to ``delay_max`` seconds.
    Use the breaker from one event loop at a time.

    Test writes stop when their event loop ends, so they may never finish in a program that calls ``asyncio.run()`` for
    each job. To let such a program recover, the circuit becomes half-open once the test writes have stopped and the
    backoff has elapsed. Real events are then let through, and the first success closes the circuit.

    An event that nobody awaits is never used as a probe, because its caller wouldn't learn that it was lost. It is
    refused, and ``blocking_test_write`` runs on a thread that outlives the event loop.
    """

    def __init__(
        self,
        test_write: Callable[[], Awaitable[None]],
        blocking_test_write: Callable[[], None],
        *,
        delay: float,
        delay_max: float,
        observe: Observer,
    ) -> None:
        self._test_write = test_write
        self._blocking_test_write = blocking_test_write
        self._thread_test: Future[None] | None = None
        self._delay = delay
        self._delay_max = delay_max
        self._observe = observe
        self._random = random.Random()
        self._task: asyncio.Task[None] | None = None
        self._failures = 0
        self._half_open_at = 0.0
        self.is_open = False
        self.reason = ""

    def open(self, reason: str) -> None:
        """Open the circuit, and start the test writes if they aren't already running."""
        if not self.is_open:
            self.is_open = True
            self.reason = reason
            self._failures = 0
            self._thread_test = None
            self._observe(DirectCircuitChanged(True, reason))
        if not self._is_testing():
            self._failures += 1
            self._half_open_at = time.monotonic() + self._backoff(self._failures)
        self.keep_testing()

    def admits(self, *, is_awaited: bool) -> bool:
        """Return whether an event may be sent although the circuit is open. May start a test write on a thread."""
        if not self._is_half_open():
            return False
        if is_awaited:
            return True
        test = self._thread_test
        if test is not None and not test.done():
            return False
        if test is not None and test.exception() is None:
            self._mark_available()
            return True
        # If no thread can be started, as at interpreter shutdown, the caller should still get the usual error.
        with suppress(RuntimeError):
            self._thread_test = call_on_thread(self._blocking_test_write, name="zzol-relay-direct-test")
        return False

    def on_published(self) -> None:
        """Close the circuit if it is half-open. Called when Redis accepts an event."""
        if self._is_half_open():
            self._mark_available()

    def keep_testing(self) -> None:
        """Restart the test writes if the circuit is open and they have stopped, as they do when their loop ends."""
        if self.is_open and not self._is_testing():
            self._task = start_task(self._run(), name="zzol-relay-direct-circuit")

    async def close(self) -> None:
        """Stop the test writes without changing the circuit's state."""
        task = self._task
        self._task = None
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            await end_tasks((task,))

    async def _run(self) -> None:
        failures = 0
        while True:
            try:
                await self._test_write()
                break
            except Exception as error:
                failures += 1
                self.reason = str(error) or type(error).__name__
            await asyncio.sleep(self._backoff(failures))
        self._mark_available()

    def _is_half_open(self) -> bool:
        """Return whether the running event loop may probe the open circuit with real events instead of test writes."""
        return running_loop() is not None and not self._is_testing() and time.monotonic() >= self._half_open_at

    def _is_testing(self) -> bool:
        return self._task is not None and not self._task.done()

    def _backoff(self, failures: int) -> float:
        return backoff(failures, self._random.random(), base=self._delay, cap=self._delay_max)

    def _mark_available(self) -> None:
        self.is_open = False
        self._observe(DirectCircuitChanged(False, ""))

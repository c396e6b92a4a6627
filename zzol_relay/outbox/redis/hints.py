"""Tell a resting waker, through Redis, that a commit has left work for the poller.

A hint has no content. If it is lost, the waker's next look finds the work, so no failure here is reported.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress

from redis.exceptions import RedisError

from zzol_relay.base.background.uwsgi import uwsgi_will_fork
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.redis.connections.cluster import Servers

_MIN_INTERVAL_SECONDS = 0.02
"""Hints are sent at most this often. Those in between are merged."""
_RETRY_SECONDS = 5.0
_FLUSH_SECONDS = 0.1


def _key(settings: Settings) -> str:
    return f"{settings.key_prefix}:wake"


class HintSender:
    """Sends hints on a thread that runs only while there are some, so it also works in a relay that isn't started."""

    def __init__(self, settings: Settings) -> None:
        self._key = _key(settings)
        self._servers = Servers(settings.redis_url, timeout=settings.redis_timeout)
        self._lock = threading.Lock()
        self._is_wanted = False
        self._thread: threading.Thread | None = None
        self._not_before = 0.0

    def send(self) -> None:
        """Ask for a hint to be sent. Never blocks."""
        # uWSGI's master must have no threads, so its events wait for the waker's next look.
        if time.monotonic() < self._not_before or uwsgi_will_fork():
            return
        with self._lock:
            self._is_wanted = True
            if self._thread is None:
                thread = threading.Thread(target=self._send_wanted, name="zzol-relay-hints", daemon=True)
                # No thread can start while the interpreter exits.
                with suppress(RuntimeError):
                    thread.start()
                    self._thread = thread

    def close(self) -> None:
        """Give a pending hint a moment to be sent, and close the connection."""
        if thread := self._thread:
            thread.join(_FLUSH_SECONDS)
        self._servers.close()

    def _send_wanted(self) -> None:
        while self._take():
            try:
                self._servers.of(self._key).xadd(self._key, {"": ""}, maxlen=1, approximate=False)
            except Exception:
                self._not_before = time.monotonic() + _RETRY_SECONDS
            time.sleep(_MIN_INTERVAL_SECONDS)

    def _take(self) -> bool:
        """Return whether a hint is wanted. If not, the calling thread must end."""
        with self._lock:
            is_wanted = self._is_wanted
            self._is_wanted = False
            if not is_wanted:
                self._thread = None
        return is_wanted


class HintReader:
    """Waits for hints. Only ``close`` may be called from another thread."""

    def __init__(self, settings: Settings, longest_wait: float) -> None:
        self._key = _key(settings)
        timeout = settings.redis_timeout
        self._servers = Servers(settings.redis_url, timeout=timeout, reply_timeout=timeout + longest_wait)
        self._last_id = "0"
        self._not_before = 0.0

    @property
    def is_available(self) -> bool:
        """False for a while after Redis was unavailable, or refused the read for lack of a privilege."""
        return time.monotonic() >= self._not_before

    def wait(self, seconds: float) -> None:
        """Return when there is a hint that is newer than the last one, or after ``seconds``."""
        command = "XREAD", "BLOCK", max(1, round(1000 * seconds)), "STREAMS", self._key, self._last_id
        try:
            (reply,) = self._servers.ask([(self._key, command)])
        except RedisError as error:
            reply = error
        if isinstance(reply, Exception):
            self._not_before = time.monotonic() + _RETRY_SECONDS
        elif reply:
            ((_, entries),) = reply
            self._last_id = entries[-1][0]

    def close(self) -> None:
        """Close the connection, which also ends a wait."""
        self._servers.close()

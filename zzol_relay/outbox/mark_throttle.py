"""Rate-limits the UPDATEs that mark rows as published, after this process has sent them on commit.

Each UPDATE is a commit of its own, and costs the database as much as many rows do. So a busy process marks twice per
second. A burst after an idle period is not delayed, and neither is a mark that something waits for:

| Who needs the mark | How it comes early |
|---|---|
| a client that joins a durable room | Rows of durable streams never wait. |
| the poller, which would send a row again | A row of a long transaction does not wait. |
| a later event of this process, if Redis has forgotten the channel | The dispatcher calls ``request_flush``. |
| ``run_once()`` and ``stop()`` | They call ``request_flush``. |

An event of ``CALL zzol_record`` does not wait for the mark of the one before it; see ``probably_sent``.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable

from zzol_relay.outbox.ordering import OutgoingEvent

MARK_INTERVAL_SECONDS = 0.5
_MAX_BURST_UPDATES = 10
"""How many consecutive UPDATEs are not delayed after five idle seconds."""


class MarkThrottle:
    """A token bucket for these UPDATEs. Only the thread that runs them calls ``wait``; the rest is thread-safe."""

    def __init__(self, is_durable: Callable[[str], bool], poller_delay: float) -> None:
        self._is_durable = is_durable
        self._max_transaction_seconds = poller_delay / 2 - MARK_INTERVAL_SECONDS
        self._flush_requested = threading.Event()
        self._due = -math.inf

    def request_flush(self) -> None:
        """Let the next UPDATE run without delay."""
        self._flush_requested.set()

    def sent(self, rows: Iterable[OutgoingEvent]) -> None:
        """Request a flush if one of these newly sent rows must be marked soon."""
        recorded_too_early = time.monotonic() - self._max_transaction_seconds
        if any(row.recorded_at < recorded_too_early or self._is_durable(row.event.stream) for row in rows):
            self.request_flush()

    def wait(self) -> None:
        """Block until the next UPDATE may run. Drain the queue of rows only afterwards."""
        now = time.monotonic()
        self._due = max(self._due, now - _MAX_BURST_UPDATES * MARK_INTERVAL_SECONDS) + MARK_INTERVAL_SECONDS
        # Requested flushes do not delay later UPDATEs.
        self._due = min(self._due, now + MARK_INTERVAL_SECONDS)
        if self._due > now:
            self._flush_requested.wait(self._due - now)
        self._flush_requested.clear()

"""Passes events whose sequences Redis has refused from the poller to the failover detector, and its verdicts back.

A refused sequence is taken for a lossy failover of its stream if the event's row was never marked, Redis has forgotten
its id (``sequence_ttl``), and the entry is trimmed. Nothing then shows that it was sent, so it is sent again.
"""

from __future__ import annotations

import threading
import uuid
from collections import OrderedDict
from collections.abc import Callable, Iterable

from zzol_relay.outbox.ordering import OutgoingEvent

_MAX_EVENTS = 2000
"""The limit for waiting and for final refusals, each. The poller retries the overflow, and reports it again."""


class Refusals:
    """A bounded, thread-safe queue of refused events. ``on_new`` is called after each ``add``."""

    def __init__(self, on_new: Callable[[], None]) -> None:
        self._on_new = on_new
        self._lock = threading.Lock()
        self._waiting: dict[uuid.UUID, OutgoingEvent] = {}
        self._final: OrderedDict[uuid.UUID, None] = OrderedDict()

    def add(self, rows: Iterable[OutgoingEvent]) -> None:
        """Queue rows that were still unsent after Redis had refused them."""
        with self._lock:
            for row in rows:
                if len(self._waiting) < _MAX_EVENTS:
                    # The detector does not need the payload.
                    row.data = None
                    self._waiting[row.event_id] = row
        self._on_new()

    def take(self) -> list[OutgoingEvent]:
        with self._lock:
            rows = list(self._waiting.values())
            self._waiting.clear()
        return rows

    def make_final(self, rows: Iterable[OutgoingEvent]) -> None:
        """Make the next refusal of each event dead-letter it, because another deployment uses its channel."""
        with self._lock:
            self._final.update(dict.fromkeys(row.event_id for row in rows))
            while len(self._final) > _MAX_EVENTS:
                self._final.popitem(last=False)

    def is_final(self, row: OutgoingEvent) -> bool:
        """True once after ``make_final``. A replay of the event is evaluated again."""
        with self._lock:
            found = row.event_id in self._final
            self._final.pop(row.event_id, None)
        return found

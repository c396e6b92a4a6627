"""What a consumer does with an entry that Redis had lost, and that the poller has sent again.

After a loss, an event that waited for its next attempt is tried at once, and its attempts are counted from one again. A
lost group begins again at the start of the stream, and nothing is trimmed until it is back. A consumer with
``start="end"`` ignores repaired events from before its first start, unless Redis returns with a copy from before that
start.
"""

from __future__ import annotations

import dataclasses
import re

from sqlalchemy import Connection

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.groups import GroupStore

# A long list of former ids is cut off, maybe in the middle of one.
_ENTRY_ID = re.compile(rb"(?<!\S)\d{1,20}-\d{1,20}(?!\S)")


@dataclasses.dataclass(frozen=True, slots=True)
class RepairedEntries:
    """Handles the special cases of republished entries. Most arrive in order, and the inbox deduplicates them.

    The inbox remembers an event for ``dedup_seconds`` seconds at least.
    """

    consumer: Consumer
    store: GroupStore
    dedup_seconds: float

    def is_before_start(self, connection: Connection, received: Received) -> bool:
        """Whether the event is older than a consumer that has begun at the end. Its lost group begins at 0."""
        if self.consumer.start != "end":
            return False
        first = _first_id(received)
        return first is not None and first <= self.store.start(connection, self.consumer.name, received.key)

    def with_replay_flag(
        self, received: Received, event: InboundEvent, outcome: str | None, checkpoint: int
    ) -> InboundEvent:
        """The event, with ``replayed`` set as it has to be after a repair. ``outcome`` is what the inbox has
        recorded."""
        is_late = outcome is None and event.sequence is not None and event.sequence <= checkpoint
        is_failed_replay = event.replayed and outcome == "dead"
        if not is_late and not is_failed_replay:
            return event
        first = _first_id(received)
        if first is None:
            return event
        if not is_late:
            # The operator has requested one replay, and it has failed.
            return dataclasses.replace(event, replayed=False)
        # It came after later events before it was lost. It must not be dropped as stale if it was never handled.
        ms_since_first_entry = entry_order(received.id)[0] - first[0]
        inbox_would_know_it = ms_since_first_entry < self.dedup_seconds * 1000
        if inbox_would_know_it:
            return dataclasses.replace(event, replayed=True)
        return event


def _first_id(received: Received) -> tuple[int, int] | None:
    """The ``entry_order`` of the event's oldest lost entry. None unless it was repaired."""
    assert received.entry is not None
    ids = _ENTRY_ID.findall(received.entry.fields.get("formerids", b""))
    return entry_order(ids[-1].decode()) if ids else None

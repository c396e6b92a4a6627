"""Rebuild entries from their outbox rows, when Redis trimmed them before a reader reached them."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timedelta

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import entry_fields
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.sql.poller.claim_query import select_outgoing, to_outgoing
from zzol_relay.recovery.losses.shard_state import BEGINNING
from zzol_relay.recovery.losses.sql.republish import RepublishStore
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG, VerificationStore

_CLOCK_STEP = timedelta(minutes=1)
"""Start each search this much earlier than necessary, in case a clock was adjusted."""


class TrimmedRows:
    """Synchronous queries for trimmed events. Database errors propagate to the caller."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings

    def find(self, stream_key: str, after: str, before: str, now_ms: int) -> Iterator[dict[str, int]]:
        """Find the outbox rows for a shard's entries strictly between the IDs ``after`` and ``before``.

        Yield one mapping from entry ID to row ID per short query. ``now_ms`` is Redis's current time.
        """
        # The Redis and database clocks may disagree, so convert between them using each entry's age. Extend the upper
        # bound, because a row is marked as published some time after its entry is added.
        now = self._db.now()
        low = entry_order(after)
        high = entry_order(before)

        def time_of(milliseconds: int) -> datetime:
            # Clamp the age, because other programs may choose entry IDs that aren't timestamps.
            return now - timedelta(milliseconds=max(0, now_ms - milliseconds))

        since = max(time_of(low[0]) - _CLOCK_STEP, BEGINNING)
        until = min(now, time_of(high[0]) + MAX_MARK_COMMIT_LAG)
        for page in VerificationStore(self._db).published_in({logical_stream(stream_key): since}, until):
            ours = (row for row in page if row.stream_key == stream_key and row.entry_id)
            yield {row.entry_id: row.id for row in ours if low < entry_order(row.entry_id) < high}

    def entries(self, row_ids: Sequence[int]) -> dict[str, list[bytes]]:
        """Rebuild the entry fields for these rows, and return them by entry ID. Omit rows that no longer exist."""
        return {entry_id: self._fields(row) for row, entry_id in RepublishStore(self._db, self._settings).rows(row_ids)}

    def events(self, event_ids: Collection[bytes]) -> dict[bytes, list[bytes]]:
        """Rebuild the entry fields for these events, even if a repair has requeued their rows."""
        t = self._db.tables.outbox
        chosen = select_outgoing(t, inline_bytes=sys.maxsize).where(t.c.event_id.in_(event_ids))
        rows = [to_outgoing(fields, data) for fields, data in self._db.read("trimmed", chosen)]
        return {row.event.event_id.bytes: self._fields(row) for row in rows if row.event.event_id}

    def _fields(self, row: OutgoingEvent) -> list[bytes]:
        assert row.data is not None
        fields = entry_fields(row.event, row.data, self._settings.source)
        if row.prev_sequence is not None:
            fields += ("prevsequence", str(row.prev_sequence))
        if row.former_entry_ids:
            fields += ("formerids", row.former_entry_ids)
        if row.replays and self._db.effective_settings.on_dead_letter(self._settings) == "skip":
            fields += ("replay", str(row.replays))
        return [each.encode() if isinstance(each, str) else each for each in fields]

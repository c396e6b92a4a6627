"""Reads the rows of entries that Redis has trimmed, for a reader that had not come to them yet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import timedelta

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import entry_fields
from zzol_relay.recovery.losses.shard_state import BEGINNING, Cursor
from zzol_relay.recovery.losses.sql.republish import RepublishStore
from zzol_relay.recovery.losses.sql.verification import MAX_MARK_COMMIT_LAG, VerificationStore

_CLOCK_STEP = timedelta(minutes=1)
"""A search begins this much earlier than it has to, in case a clock was corrected."""


class TrimmedRows:
    """Synchronous queries for trimmed events. They raise the database's errors."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings

    def find(self, stream_key: str, after: str, before: str, now_ms: int) -> Iterator[dict[str, int]]:
        """The ids of the rows of a shard's entries between two ids, by entry id. Each step is one short query.

        ``now_ms`` is Redis's time.
        """
        # A row is marked after its entry was added. Each clock only measures how long ago that was.
        now = self._db.now()
        low = entry_order(after)
        high = entry_order(before)
        since = max(now - timedelta(milliseconds=now_ms - low[0]) - _CLOCK_STEP, BEGINNING)
        until = min(now, now - timedelta(milliseconds=now_ms - high[0]) + MAX_MARK_COMMIT_LAG)
        for page in VerificationStore(self._db).published(Cursor(since), until):
            ours = (row for row in page if row.stream_key == stream_key and row.entry_id)
            yield {row.entry_id: row.id for row in ours if low < entry_order(row.entry_id) < high}

    def entries(self, row_ids: Sequence[int]) -> dict[str, list[bytes]]:
        """The fields that the entries of these rows had, by entry id. Rows that are gone by now are left out."""
        found = {}
        for row, entry_id in RepublishStore(self._db, self._settings).rows(row_ids):
            assert row.data is not None
            fields = entry_fields(row.event, row.data, self._settings.source)
            if row.prev_sequence is not None:
                fields += ("prevsequence", str(row.prev_sequence))
            if row.former_entry_ids:
                fields += ("formerids", row.former_entry_ids)
            if row.replays and self._db.effective_settings.on_dead_letter(self._settings) == "skip":
                fields += ("replay", str(row.replays))
            found[entry_id] = [each.encode() if isinstance(each, str) else each for each in fields]
        return found

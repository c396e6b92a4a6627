"""Decides whether an event may be sent although Redis does not know the one before it in its channel.

That is harmless if the earlier events are dead letters or discarded, or if Redis has only forgotten the channel's last
sequence. But if Redis has lost them, they go first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.recovery.losses.redis.verification import MAX_ENTRIES_PER_CALL, Verifier
from zzol_relay.recovery.losses.shard_state import PublishedEntry, ShardState
from zzol_relay.recovery.losses.sql.gap_query import SequenceGap, read_gaps

_log = get_logger("zzol_relay.delivery")


class Gaps:
    """Checks sequence gaps against the outbox. ``on_missing`` is called with each row that Redis has lost."""

    def __init__(
        self,
        *,
        database: Database,
        verifier: Verifier,
        settings: Settings,
        on_missing: Callable[[PublishedEntry], None],
    ) -> None:
        self._database = database
        self._verifier = verifier
        self._settings = settings
        self._on_missing = on_missing

    def harmless(self, gaps: Sequence[SequenceGap]) -> list[SequenceGap]:
        """Those of the gaps that their events may skip. None of them if the database fails."""
        try:
            blocks = self._database.effective_settings.on_dead_letter(self._settings) == "block"
            progress = read_gaps(self._database, gaps, replays_keep_order=blocks)
            # Usually the events before a gap are gone or not yet sent, and Redis need not be asked.
            shards = LayoutStore(self._database).shards() if any(gap.published for gap in gaps) else {}
        except (SQLAlchemyError, SchemaError) as error:
            log_failure(_log, "could not read the events before a gap; later ones wait", error)
            return []
        gaps = [gap for gap in gaps if not gap.unsent]
        if self._settings.restore == "manual":
            return gaps
        owed: dict[str, list[PublishedEntry]] = {}
        for gap in gaps:
            key = gap.row.stream_key
            state = progress.shards.get(key, ShardState())
            # Rows in another shard were published before the number of shards was changed.
            rows = (row for row in gap.published if row.stream_key == key and row.entry_id)
            owed.setdefault(key, []).extend(row for row in rows if state.owes(row, progress.checked))
        doubtful = {row.id for key, rows in owed.items() for row in self._not_found(key, rows, shards)}
        return [gap for gap in gaps if not any(row.id in doubtful for row in gap.published)]

    def _not_found(self, key: str, rows: Sequence[PublishedEntry], shards: Mapping[str, int]) -> list[PublishedEntry]:
        missing: list[PublishedEntry] = []
        for some in batched(rows, MAX_ENTRIES_PER_CALL):
            found = self._verifier.look_up({key: ("", some)}, shards=shards).get(key)
            if found is None:
                return list(rows)
            missing += (row for row, state in zip(some, found.states, strict=True) if state.may_be_lost)
        for row in missing:
            self._on_missing(row)
        return missing

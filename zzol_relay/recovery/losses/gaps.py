"""Decide whether an event may be sent even though Redis has no record of its predecessor in the channel.

Such a gap is harmless if the earlier events were dead-lettered or discarded, or if Redis has merely forgotten the
channel's last sequence number. If Redis has lost the earlier events, they must be resent first.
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
        """Return the gaps that are safe to skip, or an empty list if the database query fails."""
        try:
            blocks = self._database.effective_settings.on_dead_letter(self._settings) == "block"
            progress = read_gaps(self._database, gaps, replays_keep_order=blocks)
            # Shard counts are only needed for Redis lookups. Usually there are none, because the events in a gap have
            # been deleted or haven't been sent yet.
            shards = LayoutStore(self._database).shards() if any(gap.published for gap in gaps) else {}
        except (SQLAlchemyError, SchemaError) as error:
            log_failure(_log, "could not look up a sequence gap in the outbox; the events after the gap wait", error)
            return []
        gaps = [gap for gap in gaps if not gap.unsent]
        if self._settings.restore == "manual":
            return gaps
        owed: dict[str, list[PublishedEntry]] = {}
        for gap in gaps:
            key = gap.row.stream_key
            state = progress.shards.get(key, ShardState())
            # Ignore rows in other shards, which were published before resharding.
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

"""Read a channel's rows between the last event that Redis knows about and the event about to be sent."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import Connection, func, select, text

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import force_index
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.recovery.losses.shard_state import PublishedEntry
from zzol_relay.recovery.losses.sql.verification import CheckProgress, mark_of, read_progress

_LOOKBACK_ROWS = 200
"""How many preceding rows are read, because an event can be marked as published later than its successors."""
_MAX_GAPS_PER_QUERY = 200
_UNSENT = (Status.PENDING.value, Status.IN_PROGRESS.value)


@dataclasses.dataclass(slots=True)
class SequenceGap:
    """A gap before ``row``: its channel has only reached sequence number ``last`` in Redis.

    ``unsent`` means that an event in the gap is still waiting in the outbox. ``published`` lists the rows to look up in
    Redis: the newest one in the gap that was published in order, plus those that the loss check hasn't reached yet.
    """

    row: OutgoingEvent
    last: int
    unsent: bool = False
    published: list[PublishedEntry] = dataclasses.field(default_factory=list)


def read_gaps(database: Database, gaps: Sequence[SequenceGap], *, replays_keep_order: bool) -> CheckProgress:
    """Set ``unsent`` and ``published`` on each gap, and return the loss check's progress for their shards.

    There must be at most one gap per channel.
    """

    def work(connection: Connection) -> CheckProgress:
        progress = read_progress(connection, database, {gap.row.stream_key for gap in gaps})
        for some in batched(gaps, _MAX_GAPS_PER_QUERY):
            _fill(connection, database, some, progress.checked.at, replays_keep_order)
        return progress

    return database.run("gaps", work)


def _fill(
    connection: Connection, database: Database, gaps: Sequence[SequenceGap], checked: datetime, replays_keep_order: bool
) -> None:
    t = database.tables.outbox
    c = t.c
    in_order = c.status.in_((*_UNSENT, Status.PUBLISHED.value)) & (replays_keep_order or c.replays == 0)
    entry = (c.id, c.stream_key, c.stream_entry_id, mark_of(t), c.due_at)
    chosen = select(func.json_array(c.channel, c.sequence, c.status, c.replays, *entry))
    chosen = force_index(chosen, t, f"uq_{t.name}_sequence")

    # Use raw SQL, because SQLAlchemy would take longer to build these conditions than the server takes to run them.
    ranges = []
    for number, gap in enumerate(gaps):
        before = gap.row.prev_sequence or 0
        ranges.append(
            f"(channel = :c{number} AND sequence BETWEEN {max(gap.last, before - _LOOKBACK_ROWS) + 1} AND {before}"
            f" AND (sequence = {before} OR status <> 'PUBLISHED' OR due_at >= :checked))"
        )
    values: dict[str, Any] = {f"c{number}": gap.row.event.channel for number, gap in enumerate(gaps)}
    near = chosen.where(text(f"({' OR '.join(ranges)})").bindparams(checked=str(checked), **values))
    by_channel = {gap.row.event.channel: gap for gap in gaps}

    def add_row(fields: str) -> SequenceGap | None:
        """Record a row in its gap, and return the gap if an earlier row must be fetched.

        That is necessary when the gap's last row proves nothing about its predecessors, as with a dead letter.
        """
        channel, sequence, status, replays, *entry = orjson.loads(fields)
        gap = by_channel.get(channel)
        if gap is None:
            # The column has lost its binary collation, so a query for "ann" also matched "Ann".
            return None
        if (replays and not replays_keep_order) or status not in (*_UNSENT, Status.PUBLISHED):
            return gap if sequence == gap.row.prev_sequence else None
        if status in _UNSENT:
            gap.unsent = True
        else:
            gap.published.append(PublishedEntry(*entry))
        return None

    for gap in filter(None, map(add_row, connection.execute(near).scalars().all())):
        between = (c.channel == gap.row.event.channel, c.sequence > gap.last, c.sequence < gap.row.prev_sequence)
        newest = chosen.where(*between, in_order).order_by(c.sequence.desc()).limit(1)
        fields = connection.execute(newest).scalar()
        if fields is not None:
            add_row(fields)

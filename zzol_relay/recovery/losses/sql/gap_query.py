"""Reads the rows of a channel that lie between the last one that Redis knows and the one that is to be sent."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import Connection, func, select, text

from zzol_relay.base.batches import batched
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
    """Redis has the channel of ``row`` only up to the sequence ``last``.

    ``unsent``: an event in between still waits in the outbox. ``published`` has the newest one that was published in
    order, and all that the loss check has not looked up yet.
    """

    row: OutgoingEvent
    last: int
    unsent: bool = False
    published: list[PublishedEntry] = dataclasses.field(default_factory=list)


def read_gaps(database: Database, gaps: Sequence[SequenceGap], *, replays_keep_order: bool) -> CheckProgress:
    """Fill in the gaps, one for each channel. Returns the progress of the loss check in their shards."""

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
    chosen = chosen.with_hint(t, f"FORCE INDEX (uq_{t.name}_sequence)", "mysql")
    chosen = chosen.with_hint(t, f"FORCE INDEX (uq_{t.name}_sequence)", "mariadb")

    # As text, because SQLAlchemy would take longer to build these conditions than the server to answer them.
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
        """Returns the gap if this row is the last in it, and says nothing about those before it."""
        channel, sequence, status, replays, *entry = orjson.loads(fields)
        gap = by_channel.get(channel)
        if gap is None:
            # The column has lost its binary collation, so the server has also found "Ann" for "ann".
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

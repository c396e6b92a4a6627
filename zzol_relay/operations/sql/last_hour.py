"""Reads the last hour's activity from the tables, at a cost that is independent of their size.

Each row stores when its event was recorded and when it reached its status, so no separate history table is needed. If
too many rows have a given status, they are sampled at evenly spaced IDs and weighted accordingly.
"""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from sqlalchemy import Connection, Select, func, select

from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, seconds_since
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.base.database.tables import Tables

MINUTES = 60

_HOUR_SECONDS = MINUTES * 60.0
_MAX_EXACT_ROWS = 2000
"""A status with more rows than this is sampled."""
_MAX_SAMPLED_ROWS = 4000
"""The maximum sample size for the last hour. At least half as many rows are read."""
_OLDER_ROWS_PER_DOUBLING = 64
"""Roughly how many rows are added to the sample each time the number of older rows doubles.

Rows recorded more than an hour ago are sampled too, because they may still have been waiting during the last hour.
"""
_MAX_IDS_PER_STATEMENT = 800
"""Kept below 1,000, the length at which MariaDB converts an IN list to a join."""
_MAX_COUNTED_DEAD_LETTERS = 10_000
"""Count only this many of the newest outbox dead letters, and as many consumer dead letters."""


class WaitSpan(NamedTuple):
    """The period during which an event waited to be published. Times are in seconds ago.

    ``ended`` is 0 if the event is still waiting. ``recorded`` is None for a resent event, because no column stores when
    its latest wait began. ``weight`` is the number of events that this span represents in the sample.
    """

    recorded: float | None
    ended: float
    published: bool
    weight: int


@dataclasses.dataclass(frozen=True, slots=True)
class HourRows:
    """The raw data for the last hour.

    ``dead_letters`` counts the new dead letters per minute, newest first. Minutes beyond the counting limit are None.
    """

    spans: list[WaitSpan]
    dead_letters: list[int | None]

    @property
    def is_estimate(self) -> bool:
        return any(each.weight > 1 for each in self.spans)


def read_last_hour(database: Database) -> HourRows:
    """Read the last hour's waiting and published events, and its new outbox and consumer dead letters."""
    tables = database.tables
    outbox = tables.outbox.c
    inbox = tables.inbox_dead_letter.c
    unsent = select(outbox.due_at.label("at")).where(outbox.status == Status.DEAD_LETTER.value)
    unsent = unsent.order_by(outbox.status.desc(), outbox.due_at.desc(), outbox.id.desc())
    unhandled = select(inbox.created_at.label("at")).where(inbox.status != "COMPENSATED").order_by(inbox.id.desc())

    def read(connection: Connection) -> HourRows:
        both = zip(_by_minute(connection, unsent), _by_minute(connection, unhandled), strict=True)
        dead = [None if one is None or other is None else one + other for one, other in both]
        return HourRows(_read_spans(connection, tables), dead)

    return database.run("overview", read)


def _by_minute(connection: Connection, newest_first: Select[Any]) -> list[int | None]:
    rows = newest_first.limit(_MAX_COUNTED_DEAD_LETTERS).subquery()
    grouped = select(func.floor(seconds_since(rows.c.at) / 60).label("ago"), func.count()).group_by("ago")
    counts = {int(minute): count for minute, count in connection.execute(grouped)}
    known = max(counts) if sum(counts.values()) == _MAX_COUNTED_DEAD_LETTERS else MINUTES
    return [counts.get(minute, 0) if minute <= known else None for minute in range(MINUTES)]


def _read_spans(connection: Connection, tables: Tables) -> list[WaitSpan]:
    c = tables.outbox.c
    resent = (c.replays > 0) | c.former_entry_ids.is_not(None)
    columns = select(c.id, c.status, seconds_since(c.created_at), seconds_since(c.due_at), resent)
    # Key by ID, so that a row whose status changes between two queries isn't counted twice.
    found: dict[int, tuple[Any, int]] = {}
    sampled_statuses = set()
    for status in Status:
        which = [c.status == status.value, *(() if status in UNPUBLISHED else (c.due_at > from_now(-_HOUR_SECONDS),))]
        if connection.execute(tables.by_due(select(c.id).where(*which)).offset(_MAX_EXACT_ROWS).limit(1)).first():
            sampled_statuses.add(status.value)
        else:
            rows = connection.execute(tables.by_due(columns.where(*which)).limit(_MAX_EXACT_ROWS))
            found.update({row.id: (row, 1) for row in rows})
    if sampled_statuses:
        weights = dict(_sample_ids(*_ids_of_the_hour(connection, tables)))
        ids = list(weights)
        for some in batched(ids, _MAX_IDS_PER_STATEMENT):
            rows = connection.execute(columns.where(c.id.in_(some)))
            found.update({row.id: (row, weights[row.id]) for row in rows if row.status in sampled_statuses})
    spans = (
        WaitSpan(
            None if again else float(recorded),
            0.0 if status in UNPUBLISHED else float(ended),
            status == Status.PUBLISHED,
            weight,
        )
        for (_, status, recorded, ended, again), weight in found.values()
    )
    # Negative ages come from rows that were written before the clock was set back.
    return [each for each in spans if 0 <= each.ended < _HOUR_SECONDS]


def _ids_of_the_hour(connection: Connection, tables: Tables) -> tuple[int, int, int]:
    """Return the lowest row ID, an ID from shortly before the last hour began, and the highest ID."""
    c = tables.outbox.c
    lowest, highest = (value or 0 for value in connection.execute(select(func.min(c.id), func.max(c.id))).one())
    # created_at isn't indexed, but IDs increase in creation order, so use a binary search on the ID.
    before = lowest
    within = highest
    while within - before > max(1, (highest - within) // 16):
        middle = (before + within) // 2
        age = connection.execute(tables.by_id(select(seconds_since(c.created_at)).where(c.id >= middle)).limit(1))
        if (age.scalar() or 0) > _HOUR_SECONDS:
            before = middle
        else:
            within = middle
    return lowest, before, highest


def _sample_ids(lowest: int, first: int, highest: int) -> Iterator[tuple[int, int]]:
    """Divide the ID range into blocks, and yield one ID from each together with the block's size.

    Blocks get larger the further they are below ``first``. Their sizes are powers of two, so that every reader samples
    the same rows. The offset within a block varies, because some clusters assign only every second or third ID.
    """
    top = highest
    while top >= lowest:
        size = (
            1
            << max((highest - first) // _MAX_SAMPLED_ROWS, (first - top) // (2 * _OLDER_ROWS_PER_DOUBLING)).bit_length()
        )
        bottom = top - top % size
        chosen = bottom + zlib.crc32(str(bottom).encode()) % size
        if chosen <= top:
            yield chosen, size
        top = bottom - 1

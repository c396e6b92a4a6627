"""Reads the event before another one in its channel, which decides whether the other may be published.

A claim reads it after it has locked its rows. At READ COMMITTED each statement sees what is committed when it starts,
so a new statement is needed: the locking SELECT may have seen an older state.
"""

from __future__ import annotations

import dataclasses
import functools
import uuid
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, FromClause, Table, func, select

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.row_status import SETTLED, Status
from zzol_relay.base.database.tables import UNCLAIMED
from zzol_relay.outbox.mark_throttle import MARK_INTERVAL_SECONDS
from zzol_relay.outbox.ordering import ChannelPosition, OutgoingEvent
from zzol_relay.outbox.sql.prepared import IDS, PreparedSql

_MAX_ROWS_MADE_DUE = 5000
"""The maximum number of waiting rows that one transaction makes due."""
_MAX_IDS_PER_UPDATE = 500
_MAX_MARK_LAG_SECONDS = MARK_INTERVAL_SECONDS + 0.25
"""If the event before an older row is still not marked, it is unlikely to have been sent."""


@dataclasses.dataclass(frozen=True, slots=True)
class Predecessor:
    """The row before another one in its channel.

    ``owned``: a process is publishing it. ``due_in``: seconds until the poller may claim it, or until the claim ends.
    """

    status: Status
    owned: bool
    due_in: float
    event_id: uuid.UUID

    @property
    def is_claimed(self) -> bool:
        """Whether the process that owns it still has time to publish it."""
        return self.owned and self.due_in > 0


LOCKED = Predecessor(Status.PENDING, owned=False, due_in=0.0, event_id=uuid.UUID(int=0))


def predecessors_of_recorded(
    connection: Connection, outbox: Table, rows: Sequence[OutgoingEvent]
) -> dict[uuid.UUID, Predecessor | None]:
    """By event id, the predecessor of each of these events that still has its row. None if it need not wait for one.

    The database may have lost commits since the events were committed. Then it proves nothing about their order.
    """
    found = _select_with_predecessors(outbox).execute(connection, {"ids": [row.id for row in rows]})
    predecessors: dict[uuid.UUID, Predecessor | None] = {}
    for (fields,) in found.all():
        event_id, status, *about = orjson.loads(fields)
        is_open = status is not None and Status(status) not in SETTLED
        predecessors[uuid.UUID(event_id)] = _predecessor(status, *about) if is_open else None
    return predecessors


def read_predecessors(connection: Connection, outbox: Table, ids: Sequence[int]) -> dict[int, Predecessor]:
    """By row id, its predecessor. Rows are left out if they have none, or if it is settled or deleted.

    This reads one row per id through the unique key. To ask for any earlier unpublished event instead would take 200 ms
    in a channel with 300,000 rows.
    """
    if not ids:
        return {}
    found = _select_predecessors(outbox).execute(connection, {"ids": ids})
    rows = (orjson.loads(fields) for (fields,) in found.all())
    return {id_: _predecessor(*about) for id_, *about in rows}


def _predecessor(status: str, owned: int, since: float, event_id: str) -> Predecessor:
    return Predecessor(Status(status), owned=bool(owned), due_in=-float(since), event_id=uuid.UUID(event_id))


def _columns_of(before: FromClause) -> tuple[Any, ...]:
    """The arguments of ``_predecessor``."""
    is_owned = before.c.claim_token != UNCLAIMED
    return before.c.status, is_owned, seconds_since(before.c.due_at), func.hex(before.c.event_id)


def is_before(before: FromClause, row: FromClause) -> ColumnElement[bool]:
    return (before.c.channel == row.c.channel) & (before.c.sequence == row.c.prev_sequence)


@functools.lru_cache(16)
def _select_with_predecessors(outbox: Table) -> PreparedSql:
    row = outbox.alias("r")
    before = outbox.alias("p")
    statement = select(func.json_array(func.hex(row.c.event_id), *_columns_of(before)))
    return PreparedSql(statement.select_from(row.outerjoin(before, is_before(before, row))).where(row.c.id.in_(IDS)))


@functools.lru_cache(16)
def _select_predecessors(outbox: Table) -> PreparedSql:
    """Cached, because building this statement takes longer than running it."""
    row = outbox.alias("r")
    before = outbox.alias("p")
    # The result is usually empty, and PyMySQL then spends its time on the description of each column.
    statement = select(func.json_array(row.c.id, *_columns_of(before)))
    is_open = [before.c.status != status.value for status in sorted(SETTLED)]
    return PreparedSql(
        statement.select_from(row.join(before, is_before(before, row))).where(*is_open, row.c.id.in_(IDS))
    )


def predecessors_of_locked(
    connection: Connection, outbox: Table, rows: Sequence[OutgoingEvent], in_flight: Collection[ChannelPosition]
) -> dict[int, Predecessor]:
    """Like ``read_predecessors``, for rows locked by this transaction, except successors of ``in_flight``."""
    locked = {row.position for row in rows}
    found: dict[int, Predecessor] = {}
    others = []
    for row in rows:
        if not row.prev_sequence or row.previous_position in in_flight:
            continue
        if row.previous_position in locked:
            # We hold its lock too, so it is still what the claim has read.
            found[row.id] = LOCKED
        else:
            others.append(row.id)
    return found | read_predecessors(connection, outbox, others)


def probably_sent(
    rows: Sequence[OutgoingEvent], predecessors: Mapping[int, Predecessor]
) -> dict[ChannelPosition, uuid.UUID]:
    """By position, the ids of the events before new ``rows`` that still belong to the process that recorded them.

    That process sends an event right after its commit, but marks it up to half a second later.
    """
    found = {}
    for row in rows:
        before = predecessors.get(row.id)
        is_with_its_recorder = before is not None and before.status is Status.PENDING and before.is_claimed
        if is_with_its_recorder and row.age < _MAX_MARK_LAG_SECONDS:
            found[row.previous_position] = predecessors[row.id].event_id
    return found


def make_successors_due(connection: Connection, outbox: Table, positions: Collection[ChannelPosition]) -> None:
    """Make the successors of these dead letters due, after an operator has replayed or discarded them.

    They were postponed for up to a minute, because nobody knew when that would be.
    """
    c = outbox.c
    first: dict[str, int] = {}
    for channel, sequence in positions:
        if sequence is not None:
            first[channel] = min(sequence, first.get(channel, sequence))
    pending = c.status == Status.PENDING.value
    ids: list[int] = []
    for channel, sequence in first.items():
        waiting = select(c.id).where(c.channel == channel, c.sequence > sequence, pending)
        ids += connection.execute(
            waiting.order_by(c.sequence).limit(max(1, _MAX_ROWS_MADE_DUE // len(first)))
        ).scalars()
    ids.sort()
    for some in batched(ids, _MAX_IDS_PER_UPDATE):
        still_waiting = (c.id.in_(some), pending, c.due_at > utc_now())
        connection.execute(update_by_key(outbox).where(*still_waiting).values(due_at=utc_now()))

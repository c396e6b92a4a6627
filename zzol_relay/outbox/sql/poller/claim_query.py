"""The claim: lock due rows with ``SKIP LOCKED``, prove their order, and mark them ``IN_PROGRESS``.

Read ``ClaimQuery.claim``. Whichever rows the scheduler suggests, it claims only those that are pending, due, not held,
and next in their channels.
"""

from __future__ import annotations

import dataclasses
import functools
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, bindparam, case, func, null, select

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, update_by_key
from zzol_relay.base.database.dialect import from_now, seconds_since, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.event import Event
from zzol_relay.base.retry_policy import batch_limit
from zzol_relay.outbox.ordering import BatchPlan, ChannelPosition, OutgoingEvent, plan_batch
from zzol_relay.outbox.sql.poller.parking import Hold
from zzol_relay.outbox.sql.poller.predecessor_query import predecessors_of_locked, probably_sent
from zzol_relay.outbox.sql.poller.scheduling.interface import Candidates, ClaimRequest, LockedBatch, Scheduler
from zzol_relay.outbox.sql.prepared import IDS, PreparedSql


@dataclasses.dataclass(frozen=True, slots=True)
class Claim:
    """The rows of one claim, which no other poller may publish while ``token`` is valid.

    ``waiting`` are the events that have to wait for the event before them. ``more``: claim again at once, there may be
    other rows.

    ``probably_sent`` has the event ids of unconfirmed predecessors, by channel and sequence: the process that inserted
    them has probably sent them, but not yet marked their rows. Their successors may be sent only if Redis has them.
    """

    token: bytes
    rows: Sequence[OutgoingEvent]
    waiting: tuple[uuid.UUID, ...]
    more: bool
    probably_sent: Mapping[ChannelPosition, uuid.UUID] = dataclasses.field(default_factory=dict)
    has_requeued: bool = False
    """Postponed rows were moved back to the front of the queue."""


class ClaimQuery:
    """``current_shard_key`` returns the shard that an event belongs to now, given the one that its row names."""

    def __init__(self, tables: Tables, settings: Settings, current_shard_key: Callable[[Event, str], str]) -> None:
        t = self._t = tables.outbox
        self._tables = tables
        self._settings = settings
        self._current_shard_key = current_shard_key
        self._prepared = functools.lru_cache(4)(self._prepare)
        # Small payloads are read with the claim. Large ones are read later: 500 rows of 256 KiB would take 128 MB.
        inline_bytes = max(1024, settings.batch_bytes // settings.batch_rows)
        is_pending = t.c.status == Status.PENDING.value

        self._lock_due = (
            select_outgoing(t, inline_bytes)
            .where(is_pending, t.c.due_at <= utc_now())
            .limit(settings.batch_rows)
            .with_for_update(skip_locked=True)
        )
        self._mark_claimed = PreparedSql(
            update_by_key(t)
            .where(t.c.id.in_(IDS), is_pending)
            .values(
                status=Status.IN_PROGRESS.value,
                claim_token=bindparam("token", b""),
                due_at=from_now(settings.claim_lease),
            )
        )

    def claim(self, connection: Connection, request: ClaimRequest, scheduler: Scheduler) -> Claim:
        """Claim one batch, in the caller's transaction at READ COMMITTED."""
        # Lock, with ``_lock_due``. It skips the rows that another poller has locked.
        rows: list[OutgoingEvent] = []
        for candidates in scheduler.candidates(connection, request):
            if rows := self._lock(connection, candidates, request.holds):
                break
        scheduler.after_lock(connection, rows)

        # Prove the order. This needs a second statement, because the first may have seen an older state.
        predecessors = predecessors_of_locked(connection, self._t, rows, request.in_flight)
        unmarked = probably_sent(rows, predecessors) if rows and candidates.may_follow_unmarked else {}
        plan = plan_batch(
            rows,
            {id_: each.status for id_, each in predecessors.items()},
            request.policy,
            max_bytes=self._settings.batch_bytes,
            limit=lambda attempts: batch_limit(attempts, self._settings.batch_rows, self._settings.max_attempts),
            in_flight=request.in_flight,
            probably_sent=unmarked,
        )

        # Mark the proven rows, with ``_mark_claimed``. The others stay PENDING.
        claimed = self._mark(connection, plan, request.token)
        rest = scheduler.reschedule(connection, request, LockedBatch(rows, predecessors, plan))
        return Claim(
            token=request.token,
            rows=claimed,
            probably_sent=unmarked,
            waiting=tuple(row.event_id for row in rest.postponed),
            more=rest.more,
            has_requeued=rest.has_requeued,
        )

    def _lock(self, connection: Connection, candidates: Candidates, holds: Collection[Hold]) -> list[OutgoingEvent]:
        if candidates.is_prepared and not holds:
            found = self._prepared(candidates.where).execute(connection, candidates.values).all()
            return [to_outgoing(*row) for row in found]
        lock = self._lock_due.where(candidates.where, *(~hold.covers(self._t) for hold in holds))
        if not candidates.ids:
            return [to_outgoing(*row) for row in connection.execute(self._tables.by_due(lock), candidates.values)]
        lock = self._tables.by_id(lock.where(self._t.c.id.in_(IDS)))
        found = []
        for ids in batched(sorted(candidates.ids), MAX_KEYS):
            found.extend(connection.execute(lock, {"ids": ids}).all())
        positions = {id_: position for position, id_ in enumerate(candidates.ids)}
        return sorted((to_outgoing(*row) for row in found), key=lambda row: positions[row.id])

    def _prepare(self, where: ColumnElement[bool]) -> PreparedSql:
        return PreparedSql(self._tables.by_due(self._lock_due.where(where)))

    def _mark(self, connection: Connection, plan: BatchPlan, token: bytes) -> Sequence[OutgoingEvent]:
        for row, mode in plan.send:
            row.mode = mode
        rows = tuple(row for row, _ in plan.send)
        if rows:
            self._mark_claimed.execute(connection, {"ids": [row.id for row in rows], "token": token})
            self._reassign_shards(connection, rows)
        return rows

    def _reassign_shards(self, connection: Connection, rows: Sequence[OutgoingEvent]) -> None:
        """Correct the rows that were recorded for another number of shards."""
        moved = {}
        for row in rows:
            key = self._current_shard_key(row.event, row.stream_key)
            if key != row.stream_key:
                # Entry ids mean nothing in another shard.
                moved[row.id] = key
                row.stream_key = key
                row.former_entry_ids = ""
        if moved:
            t = self._t
            values = {"stream_key": case(moved, value=t.c.id), "former_entry_ids": None}
            connection.execute(update_by_key(t).where(t.c.id.in_(moved)).values(values))


def select_outgoing(t: Any, inline_bytes: int) -> Any:
    """Selects the arguments of ``to_outgoing`` from the outbox."""
    size = func.length(t.c.payload)
    # PyMySQL decodes each column in Python. One column of JSON is much faster than sixteen.
    fields = func.json_array(
        t.c.id, func.hex(t.c.event_id), t.c.stream_key, t.c.channel, t.c.sequence, t.c.prev_sequence, t.c.event_type,
        size, t.c.schema_version, t.c.retry_count, t.c.replays, t.c.occurred_at,
        t.c.correlation_id, t.c.causation_id, t.c.traceparent, seconds_since(t.c.created_at), t.c.former_entry_ids,
    )  # fmt: skip
    return select(fields, case((size <= inline_bytes, t.c.payload), else_=null()))


def to_outgoing(fields: str, data: bytes | None) -> OutgoingEvent:
    (
        id_, event_id, stream_key, channel, sequence, prev_sequence, event_type,
        size, schema_version, retry_count, replays, occurred_at, correlation_id, causation_id, traceparent, age,
        former,
    ) = orjson.loads(fields)  # fmt: skip
    event = Event(
        channel,
        event_type,
        sequence=sequence,
        schema_version=schema_version,
        event_id=uuid.UUID(int=int(event_id, 16)),
        occurred_at=datetime.fromisoformat(occurred_at + "Z"),
        correlation_id=correlation_id,
        causation_id=causation_id,
        traceparent=traceparent,
    )
    return OutgoingEvent(
        id=id_,
        event=event,
        data=data,
        stream_key=stream_key,
        prev_sequence=prev_sequence,
        retry_count=retry_count,
        replays=replays,
        size=size,
        # Negative if the database's clock was set back.
        age=max(0.0, float(age)),
        # The last id is cut off if they did not all fit.
        former_entry_ids=former.rpartition(" ")[0] if former else "",
    )

"""Claim due rows: lock them with ``SKIP LOCKED``, check their order, and mark them ``IN_PROGRESS``.

Start with ``ClaimQuery.claim``. No matter which rows ``_pick`` chooses, that method claims only rows that are pending,
due, and next in their channels.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence

from sqlalchemy import Connection, bindparam, case

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.event import Event
from zzol_relay.base.retry_policy import batch_limit
from zzol_relay.outbox.ordering import BatchPlan, ChannelPosition, DeadLetterPolicy, Mode, OutgoingEvent, plan_batch
from zzol_relay.outbox.sql.poller.failed_replays import link_replays
from zzol_relay.outbox.sql.poller.parking import Hold
from zzol_relay.outbox.sql.poller.predecessor_query import predecessors_of_locked, probably_sent
from zzol_relay.outbox.sql.poller.row_locks import RowLocks
from zzol_relay.outbox.sql.poller.scheduling.due_rows import DueRows
from zzol_relay.outbox.sql.poller.scheduling.new_rows import NewRows
from zzol_relay.outbox.sql.poller.scheduling.outage_backoff import OutageBackoff
from zzol_relay.outbox.sql.poller.scheduling.waiting_rows import Requeuer, postpone
from zzol_relay.outbox.sql.prepared import IDS, PreparedSql


@dataclasses.dataclass(frozen=True, slots=True)
class Claim:
    """A batch of claimed rows, which no other poller may publish while ``token`` is valid.

    - ``more``: whether the poller should claim again immediately because more rows may be due.
    - ``waiting``: IDs of the events that were postponed because their predecessors aren't published yet.
    - ``has_requeued``: whether any postponed rows were moved back to the front of the queue.
    - ``probably_sent``: event IDs of unconfirmed predecessors, keyed by channel and sequence number. The recording
      process has probably sent these events, but hasn't marked their rows yet. A successor may be published only if
      Redis has its predecessor.
    """

    token: bytes
    rows: Sequence[OutgoingEvent]
    more: bool
    waiting: tuple[uuid.UUID, ...] = ()
    has_requeued: bool = False
    probably_sent: Mapping[ChannelPosition, uuid.UUID] = dataclasses.field(default_factory=dict)


class ClaimQuery:
    """Runs the statements that make up a claim.

    ``current_shard_key`` takes an event and the shard key stored in its row, and returns the event's current shard key.
    The two can differ after resharding.
    """

    def __init__(self, tables: Tables, settings: Settings, current_shard_key: Callable[[Event, str], str]) -> None:
        t = self._t = tables.outbox
        self._tables = tables
        self._settings = settings
        self._current_shard_key = current_shard_key
        self._mark_claimed = PreparedSql(
            update_by_key(t)
            .where(t.c.id.in_(IDS), t.c.status == Status.PENDING.value)
            .values(
                status=Status.IN_PROGRESS.value,
                claim_token=bindparam("token", b""),
                due_at=from_now(settings.claim_lease),
            )
        )
        self._locks = RowLocks(tables, settings)
        self._new_rows = NewRows(tables, settings.batch_rows)
        self._requeuer = Requeuer(tables)
        self.due_rows = DueRows(tables, settings.batch_rows, self._locks)
        self.backoff = OutageBackoff(settings.batch_rows)

    def claim(
        self,
        connection: Connection,
        token: bytes,
        policy: DeadLetterPolicy,
        in_flight: Collection[ChannelPosition] = (),
        holds: Collection[Hold] = (),
    ) -> Claim:
        """Claim one batch, in the caller's transaction at READ COMMITTED. See ``plan_batch`` for ``in_flight``."""
        # Lock the candidates, skipping rows that are held or that another poller has locked.
        rows, are_new = self._pick(connection, policy, holds)

        # Check the order. Read the predecessors in a new statement, because the locking one may have seen stale data.
        predecessors = predecessors_of_locked(connection, self._t, rows, in_flight)
        if policy == "skip":
            predecessors |= link_replays(connection, self._tables, rows, predecessors)
        unmarked = {} if are_new else probably_sent(rows, predecessors)
        plan = plan_batch(
            rows,
            {id_: each.status for id_, each in predecessors.items()},
            policy,
            max_bytes=self._settings.batch_bytes,
            limit=lambda attempts: batch_limit(attempts, self._settings.batch_rows, self._settings.max_attempts),
            in_flight=in_flight,
            probably_sent=unmarked,
        )

        # Claim the rows that can be sent now. The rest stay PENDING.
        claimed = self._mark(connection, plan, token)
        if are_new:
            # New rows that can't be sent yet keep their place in the queue.
            self._new_rows.after_own_claim(plan)
            return Claim(token, claimed, more=True)

        # Make room for the next claim: bring the predecessors of waiting rows forward, or postpone the waiting rows.
        is_full = len(rows) == self._settings.batch_rows
        requeued = self._requeuer.requeue(connection, rows, plan, in_flight, policy) if is_full else set()
        postponed = [row for row in plan.wait if row.event.channel not in requeued]
        postpone(connection, self._t, postponed, predecessors, self._settings)
        more = is_full or bool(plan.leave) or self.due_rows.has_resumed_rows or self.backoff.end_stage()
        waiting = tuple(row.event_id for row in postponed)
        return Claim(token, claimed, more, waiting=waiting, has_requeued=bool(requeued), probably_sent=unmarked)

    def search_from_start(self) -> None:
        """Note that rows with old due times may now be ready to send. Thread-safe."""
        self.backoff.continue_stage()
        self.due_rows.needs_full_search = True

    def _pick(
        self, connection: Connection, policy: DeadLetterPolicy, holds: Collection[Hold]
    ) -> tuple[Sequence[OutgoingEvent], bool]:
        """Lock the oldest due rows, or occasionally new rows that overtake a backlog. Return True with the latter."""
        if self.backoff.update_holds():
            self.due_rows.needs_full_search = True
        if self._new_rows.is_due:
            ids = self._new_rows.search(connection, [*holds, *self.backoff.holds], policy)
            if rows := self._locks.by_id(connection, ids, holds):
                return rows, True
        rows = self.due_rows.lock(connection, holds, self.backoff.holds)
        self._new_rows.after_main_claim(connection, rows)
        return rows, False

    def _mark(self, connection: Connection, plan: BatchPlan, token: bytes) -> Sequence[OutgoingEvent]:
        replays = {row.position: row for row, mode in plan.send if mode is Mode.REPLAY and row.event.ordered}
        for row, mode in plan.send:
            row.mode = mode
            row.earlier_replay = replays.get(row.previous_position)
        rows = tuple(row for row, _ in plan.send)
        if rows:
            self._mark_claimed.execute(connection, {"ids": [row.id for row in rows], "token": token})
            self._reassign_shards(connection, rows)
        return rows

    def _reassign_shards(self, connection: Connection, rows: Sequence[OutgoingEvent]) -> None:
        """Update the shard key of rows that were recorded with a different shard count."""
        moved = {}
        for row in rows:
            key = self._current_shard_key(row.event, row.stream_key)
            if key != row.stream_key:
                # Entry IDs are only valid within a shard, so discard the former ones.
                moved[row.id] = key
                row.stream_key = key
                row.former_entry_ids = ""
        if moved:
            t = self._t
            values = {"stream_key": case(moved, value=t.c.id), "former_entry_ids": None}
            connection.execute(update_by_key(t).where(t.c.id.in_(moved)).values(values))

"""The base class of tasks and webhooks: decide whether a call may start, and run replays."""

from __future__ import annotations

import abc
import functools
import time
from collections.abc import Callable
from typing import Generic, TypeVar

from sqlalchemy import Connection

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import database_down_text, is_retryable, outage_text
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.calls.busy_lanes import BusyLanes
from zzol_relay.consumers.calls.inbox import CallInbox
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.failure_policy import FailurePolicy
from zzol_relay.consumers.failures.failure_recorder import FailureRecorder
from zzol_relay.consumers.failures.give_up import GiveUpCall
from zzol_relay.consumers.failures.replay_lanes import ReplayBatch
from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.failures.replay_scheduler import OutageError, ReplayScheduler
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.lanes import lane_of
from zzol_relay.consumers.scheduling.own_channels import OwnChannels
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay, Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.sql.replay_connection import ReplayConnection, is_resharded
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import entry_from_dead_letter

F = TypeVar("F")

_POSTPONE_SECONDS = 0.25


def postponed(batch: LaneBatch) -> LaneResult:
    """Return the result of a batch whose call may not start yet. It uses up no attempt."""
    counted = [one for one in batch.entries if one.needs_counting]
    return LaneResult(batch, alone=batch.alone, limit=batch.limit, retry_in=_POSTPONE_SECONDS, refunded=counted)


def unrecorded(batch: LaneBatch, error: Exception) -> LaneResult:
    """Return the result of a batch whose check or record has failed. It uses up no attempt."""
    reason = outage_text(error) or repr(error)
    outage = error if database_down_text(error) else None
    return LaneResult(batch, FailureKind.OUTAGE_FOR_ALL, reason, outage=outage, alone=batch.alone, limit=batch.limit)


class CallExecution(abc.ABC, Generic[F]):
    """Runs one task or webhook. ``F`` is the subclass's own description of a failed call."""

    def __init__(
        self,
        context: ConsumerContext,
        database: Database,
        stores: ConsumerStores,
        *,
        is_paused: Callable[[], bool],
        give_up: GiveUpCall | None = None,
    ) -> None:
        consumer = context.consumer
        connections = context.settings.consumer_concurrency
        self.inbox = CallInbox(context, database, stores)
        self.busy_lanes = BusyLanes(context.lanes)
        self.replays = ReplayQueue(stores.dead_letters)
        self._consumer = consumer
        self._settings = context.settings
        self._lanes = context.lanes
        self._lease_ends = context.lease_ends
        self._rate = context.rate
        self._is_paused = is_paused
        self._database = database
        self._stores = stores
        self._recorder = FailureRecorder(consumer, stores, connections)
        self._policy = FailurePolicy(
            context, self._recorder, self.inbox.run, is_sqlite=database.is_sqlite, callback=give_up
        )
        self._own_shards: list[int] = []
        self._replay_connections = [ReplayConnection(database) for _ in range(connections)]
        self._free_connections = self._replay_connections.copy()
        self._scheduler = ReplayScheduler(
            consumer.name,
            self.replays,
            concurrency=connections,
            read_page=self._read_replays,
            end_round=lambda: self.replays.end_round(self._recorder.due),
        )

    def start(self) -> None:
        self.inbox.start()

    async def stop(self) -> None:
        self.inbox.stop()
        for connection in self._replay_connections:
            connection.stop()
        self._rate.close()

    def may_call(self, received: Received) -> bool:
        """Return whether a call for this entry may start now. Ask just before the call, with no ``await`` between."""
        has_lease = time.monotonic() < self._lease_ends.get(received.key, 0.0)
        return (
            has_lease
            and self._lanes.buffer.holds(received.key, received.id)
            and not self._lanes.is_closed
            and not self._is_paused()
            and not self._stores.safeguards.is_suspect(received)
        )

    async def _after_invalid(self, batch: LaneBatch, error: Exception) -> LaneResult:
        if len(batch.entries) == 1:
            return await self._policy.after_failure(batch, error)
        return LaneResult(batch, alone=True)

    # Replays

    @abc.abstractmethod
    async def _call_replay(
        self, dead: Replay, event: InboundEvent, connection: ReplayConnection, own: OwnChannels
    ) -> F | None:
        """Make the call for a replay whose locks ``connection`` holds, and commit the replay if it succeeds."""

    async def replay_next(self, own: OwnChannels) -> bool:
        if own.shards != self._own_shards:
            self._own_shards = own.shards
            self.replays.request_scan()
        self.replays.is_ours = own.has
        replay = functools.partial(self._replay, own)
        if await self._scheduler.replay_next(replay, own.is_active):
            return True
        for connection in self._replay_connections:
            connection.close()
        return False

    async def _read_replays(self, last_id: int) -> list[PendingReplay]:
        if not self._own_shards:
            # The round must still end, so that this process forgets the failures of replays that are no longer its own.
            return []
        read = self._stores.dead_letters.pending_after
        return await self.inbox.run(lambda steps: read(steps.connection, self._consumer.name, last_id))

    async def _replay(self, own: OwnChannels, batch: ReplayBatch) -> bool:
        (pending,) = batch.replays
        lock_oldest = self._stores.dead_letters.lock_oldest
        dead = await self.inbox.run(lambda steps: lock_oldest(steps.connection, self._consumer.name, pending))
        if dead is None:
            is_held = await self.inbox.run(lambda steps: self.replays.is_held_elsewhere(steps.connection, pending))
            self._scheduler.lanes.remove(batch, pending)
            self.replays.miss(pending, is_held_elsewhere=is_held)
        elif (failure := await self._replay_in_turn(dead, own)) is not None:
            await self._after_failed_replay(batch, dead, failure)
        else:
            self._end_replay(batch, dead)
        return True

    async def _replay_in_turn(self, dead: Replay, own: OwnChannels) -> F | Exception | None:
        lane = lane_of(self._consumer.stream.name, entry_from_dead_letter(dead))
        if not (await self._take_replay_token(dead, own) and await self.busy_lanes.wait_for_turn(lane)):
            self.replays.skip(dead)
            return None
        connection = self._free_connections.pop()
        try:
            async with self.busy_lanes.reserve(lane):
                event = await self._lock_replay(dead, own, connection)
                failure: F | Exception | None = (
                    await self._call_replay(dead, event, connection, own) if isinstance(event, InboundEvent) else event
                )
                await connection.rollback()
        except BaseException:
            connection.close()
            raise
        finally:
            self._free_connections.append(connection)
        return failure

    async def _take_replay_token(self, dead: Replay, own: OwnChannels) -> bool:
        return await self._rate.take(lambda: own.is_active() and own.has(dead.channel))

    async def _lock_replay(
        self, dead: Replay, own: OwnChannels, connection: ReplayConnection
    ) -> InboundEvent | Exception | None:
        event = await connection.run(functools.partial(self._begin_replay, dead, own.shard_count))
        # Confirm the lease after locking the lane, so that any process that takes over later finds the lane locked.
        if isinstance(event, InboundEvent) and not await own.confirm(dead.channel):
            self.replays.skip(dead)
            return None
        return event

    def _begin_replay(self, dead: Replay, shards: int, connection: Connection) -> InboundEvent | Exception | None:
        """Lock the dead letter and its lane, and return its event, or the error that keeps it from being delivered.

        Return None if the replay is skipped, or if it needs no call, in which case it is committed here.
        """
        steps = self.inbox.steps(connection)
        if self._stores.dead_letters.lock_oldest(connection, dead.consumer, dead.pending) != dead:
            self.replays.skip(dead)
            return None
        try:
            steps.replay(dead)
        except LaneHeldError:
            self.replays.skip(dead)
        except Exception as error:
            if steps.failure is None:
                raise
            return error
        if not steps.handlers.events:
            steps.finish()
            connection.commit()
            return None
        if is_resharded(connection, self._database.tables, self._consumer.stream.name, shards):
            # Another process may read the channel on its new shard already.
            self.replays.skip(dead)
            return None
        if self._database.is_sqlite:
            # Release SQLite's database-wide lock, which would block all writers while we wait for Redis, the event loop
            # and the call.
            connection.rollback()
        return steps.handlers.events[0]

    async def _commit_replay(self, dead: Replay, connection: ReplayConnection, rejected: str | None = None) -> None:
        """Record and commit a replay whose call has succeeded, or has ``rejected`` the event.

        This rereads the inbox, because an operator may have discarded the retry, or the original transaction may have
        been rolled back.
        """

        def commit(connection: Connection) -> None:
            steps = self.inbox.steps(connection)
            steps.replay(dead, rejected)
            steps.finish()
            connection.commit()

        await connection.run(commit)
        if rejected is None:
            self._policy.count_applied_replay()

    async def _after_failed_replay(self, batch: ReplayBatch, dead: Replay, failure: F | Exception) -> None:
        """Postpone the replay, or make it a dead letter again. A subclass must handle failures of its own type."""
        assert isinstance(failure, Exception)
        is_conflict = is_retryable(failure) and self._policy.allow_conflict_retry(dead.channel)
        if is_conflict or isinstance(failure, LaneHeldError):
            self.replays.delay(dead, _POSTPONE_SECONDS)
        elif not await self._policy.let_replay_wait(dead, failure, self.replays, has_begun=True):
            if is_unavailable(failure):
                raise OutageError(repr(failure))
            await self._policy.fail_replay(dead, failure)
            self.replays.end(dead.pending)
        self._scheduler.lanes.remove(batch, dead.pending)

    def _end_replay(self, batch: ReplayBatch, dead: Replay) -> None:
        self._scheduler.lanes.remove(batch, dead.pending)
        self.replays.end(dead.pending)

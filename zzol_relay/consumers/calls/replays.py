"""Attempt a task's or webhook's replay: take the lane's turn, lock the dead letter, and then call."""

from __future__ import annotations

import abc
import dataclasses
import functools

from sqlalchemy import Connection

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.calls.busy_lanes import BusyLanes
from zzol_relay.consumers.calls.inbox import CallInbox, Steps
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.replay_attempts import Attempt, Turn
from zzol_relay.consumers.failures.unfinished_calls import SuspectsError
from zzol_relay.consumers.scheduling.lanes import lane_of
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay, Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.sql.replay_connection import ReplayConnection, is_resharded
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import entry_from_dead_letter


@dataclasses.dataclass(slots=True)
class ReplayCall:
    """A replay that has its lane's turn. ``connection`` holds its locks, and ``attempt`` gets its outcome."""

    dead: Replay
    turn: Turn
    attempt: Attempt
    connection: ReplayConnection

    def is_needed(self) -> bool:
        return self.turn.own.is_active() and self.turn.own.has(self.dead.channel)


class Caller(abc.ABC):
    """A task's or webhook's part in a replay. An exception that these methods raise uses no attempt."""

    inbox: CallInbox
    busy_lanes: BusyLanes

    def admits(self, dead: Replay) -> bool:
        """Return False if the replay must wait, because calls are throttled."""
        return True

    async def replay_without_call(self, replay: ReplayCall) -> bool:
        """Settle the replay if it must not make a call, and return whether it did."""
        return False

    @abc.abstractmethod
    async def call_replay(self, replay: ReplayCall, event: InboundEvent) -> None:
        """Make the call, whose token is spent, and commit the replay if it succeeds."""


class CallReplays:
    """Implements ``ReplayAttempts``, with a connection for each running replay."""

    batch_size = 1

    def __init__(self, context: ConsumerContext, database: Database, stores: ConsumerStores, caller: Caller) -> None:
        self.max_concurrency = context.settings.consumer_concurrency
        self._consumer = context.consumer
        self._rate = context.rate
        self._database = database
        self._stores = stores
        self._caller = caller
        self._inbox = caller.inbox
        self._connections = [ReplayConnection(database) for _ in range(self.max_concurrency)]
        self._free_connections = self._connections.copy()

    def rest(self) -> None:
        for connection in self._connections:
            connection.close()

    def stop(self) -> None:
        for connection in self._connections:
            connection.stop()

    async def read_page(self, last_id: int) -> list[PendingReplay]:
        read = self._stores.dead_letters.pending_after
        return await self._inbox.run(lambda steps: read(steps.connection, self._consumer.name, last_id))

    async def attempt(self, turn: Turn) -> Attempt:
        attempt = Attempt(turn.wanted)
        connection = self._free_connections.pop()
        try:
            is_rejected = await self._inbox.run(functools.partial(self._find, turn, attempt))
            if is_rejected:
                attempt.committed = attempt.locked
                turn.after_stored_failure()
            elif attempt.locked and attempt.failed is None:
                await self._replay(ReplayCall(attempt.locked[0], turn, attempt, connection))
        except LaneHeldError as error:
            attempt.fail(attempt.locked[0], error)
        except Exception as error:
            attempt.error = error
        finally:
            self._free_connections.append(connection)
        if attempt.committed:
            turn.after_commit(attempt)
        return attempt

    async def lock(self, replay: ReplayCall) -> InboundEvent | None:
        """Lock the dead letter and its lane, and return its event if the replay isn't settled by that.

        Raise ``LaneHeldError`` if it has to be skipped.
        """
        event = await replay.connection.run(functools.partial(self._lock, replay))
        # Confirm the lease after locking the lane, so that any process that takes over later finds the lane locked.
        if event is not None and not await replay.turn.own.confirm(replay.dead.channel):
            raise skipped(replay.dead)
        return event

    async def commit(self, replay: ReplayCall) -> None:
        """Record and commit a replay whose call has succeeded.

        This rereads the inbox, because an operator may have discarded the retry, or the original transaction may have
        been rolled back.
        """

        def commit(connection: Connection) -> None:
            steps = self._inbox.steps(connection)
            steps.replay(replay.dead)
            steps.finish()
            connection.commit()

        await replay.connection.run(commit)
        replay.attempt.committed = [replay.dead]
        replay.attempt.applied = 1

    def _find(self, turn: Turn, attempt: Attempt, steps: Steps) -> bool:
        """Find the lane's next replay. If it was rejected, record that and return True."""
        (pending,) = turn.wanted
        dead = self._stores.dead_letters.lock_oldest(steps.connection, self._consumer.name, pending)
        attempt.locked = [] if dead is None else [dead]
        if dead is None:
            attempt.is_held_elsewhere = turn.queue.is_held_elsewhere(steps.connection, pending)
        elif dead.id in turn.rejected:
            return _passes(steps, attempt, dead, turn.rejected[dead.id])
        return False

    async def _replay(self, replay: ReplayCall) -> None:
        if not self._caller.admits(replay.dead):
            replay.attempt.is_throttled = True
            return
        try:
            await self._stores.unfinished_replays.mark([replay.dead], is_alone=replay.turn.batch.is_alone)
        except (SuspectsError, RelayError) as crashes:
            replay.attempt.fail(replay.dead, crashes)
            return
        # Only a replay that needs a call spends a token. It waits for that without its locks and its lane's turn.
        if await self._replay_in_turn(replay, self._rate.free_token):
            return
        if not (token := await self._rate.take(replay.is_needed)):
            raise skipped(replay.dead)
        await self._replay_in_turn(replay, token)

    async def _replay_in_turn(self, replay: ReplayCall, token: float) -> bool:
        """Return False if the replay needs a call, and has no token for it."""
        lane = lane_of(self._consumer.stream.name, entry_from_dead_letter(replay.dead))
        connection = replay.connection
        async with self._caller.busy_lanes.reserve(lane, keeps_claim=not token):
            try:
                event = await self.lock(replay)
                needs_call = event is not None and not await self._caller.replay_without_call(replay)
                if needs_call and token:
                    assert event is not None
                    await connection.hold_during(lambda: self._call(replay, event, token))
                await connection.rollback()
            except BaseException:
                connection.close()
                raise
        return bool(token) or not needs_call

    async def _call(self, replay: ReplayCall, event: InboundEvent, token: float) -> None:
        if not await self._rate.renew(token, replay.is_needed):
            raise skipped(replay.dead)
        await self._caller.call_replay(replay, event)

    def _lock(self, replay: ReplayCall, connection: Connection) -> InboundEvent | None:
        dead = replay.dead
        steps = self._inbox.steps(connection)
        if self._stores.dead_letters.lock_oldest(connection, dead.consumer, dead.pending) != dead:
            raise skipped(dead)
        # A refund that has begun must be finished, even if the channel has moved on.
        is_refund = self._has_given_up(connection, dead)
        if not _passes(steps, replay.attempt, dead._replace(out_of_order=True) if is_refund else dead):
            return None
        if not steps.handlers.events:
            steps.finish()
            connection.commit()
            replay.attempt.committed = [dead]
            return None
        if is_resharded(connection, self._database.tables, self._consumer.stream.name, replay.turn.own.shard_count):
            # Another process may read the channel on its new shard already.
            raise skipped(dead)
        if self._database.is_sqlite:
            # Release SQLite's database-wide lock, which would block all writers while we wait for Redis, the event loop
            # and the call.
            connection.rollback()
        return steps.handlers.events[0]

    def _has_given_up(self, connection: Connection, dead: Replay) -> bool:
        if not self._consumer.refunds_calls or dead.event_id is None:
            return False
        return bool(self._stores.failures.giving_up(connection, dead.consumer, [dead.event_id]))


def _passes(steps: Steps, attempt: Attempt, dead: Replay, rejected: str | None = None) -> bool:
    """Run ``steps.replay``. If the event is at fault, fail the attempt and return False."""
    try:
        steps.replay(dead, rejected)
    except Exception as error:
        if steps.failure is None:
            raise
        attempt.fail(dead, error)
        return False
    return True


def skipped(dead: Replay) -> LaneHeldError:
    """Build the error that leaves a replay to the next round."""
    return LaneHeldError(dead.channel, ends_transaction=False)

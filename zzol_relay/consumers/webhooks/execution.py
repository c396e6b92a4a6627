"""Run a consumer that sends its events to a URL.

A *live* request (as opposed to a replay) has three steps: check the inbox to see which events are new, send them, and
record them in the inbox. Because recording comes last, a crash can repeat a request but never lose one. No database
connection or thread is held while the request is in flight.

A replay never runs concurrently with a live request in the same channel: it is sent by the process that reads the
channel, where the two take turns. The replay also locks its dead letter so that it can't be discarded, and its lane
(the channel's queue) in case the shard moves to another process. Each running replay therefore has a connection.

If a request fails, each of its lanes is retried separately with half as many entries, until the bad event is isolated.
The limit doubles again after every accepted request.

If the relay crashes, the events it had read use up an attempt, but an event becomes a dead letter only when its own
request fails.

``Retry-After`` pauses all requests if it comes with failing health probes, or with a 429 response that may apply to
more than one channel (see ``rate_limits``). Otherwise it delays only the lanes in that request, and it never delays a
refused input. After a 502, 503 or 504 response, the request's lanes back off.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time
import uuid
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

from sqlalchemy import Connection

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import database_down_text, outage_text
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.base.retry_policy import is_last_attempt
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.failure_policy import FailurePolicy
from zzol_relay.consumers.failures.failure_recorder import FailureRecorder
from zzol_relay.consumers.failures.replay_lanes import ReplayBatch
from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.failures.replay_scheduler import ReplayScheduler
from zzol_relay.consumers.failures.replays import OutageError
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.batching import BatchSize, TakenBatch
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.lanes import lane_of
from zzol_relay.consumers.scheduling.own_channels import OwnChannels
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay, Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError, LaneProgress
from zzol_relay.consumers.sql.replay_connection import ReplayConnection, is_resharded
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import (
    Transaction,
    UndeclaredEventError,
    decode_or_none,
    entry_from_dead_letter,
)
from zzol_relay.consumers.webhooks.busy_lanes import BusyLanes
from zzol_relay.consumers.webhooks.inputs import RefusedInputs, player_of
from zzol_relay.consumers.webhooks.requests import WebhookClient, WebhookError
from zzol_relay.consumers.webhooks.sender import Cause, Failure, Penalty, WebhookSender

T = TypeVar("T")

_log = get_logger("zzol_relay.consumer")

_MAX_REQUEST_BYTES = 64 * 1024
"""The size limit for a request with more than one event. Express rejects bodies over 100 KB by default."""
_DATABASE_THREADS = 2
"""Each thread uses one connection from the relay's pool at a time."""
_BLOCKED_RETRY_SECONDS = 2.0


class _Part(NamedTuple):
    """One lane's part of a request. ``result`` and ``progress`` are valid only if the backend accepts ``events``."""

    result: LaneResult
    progress: LaneProgress | None
    events: list[InboundEvent]
    invalid: Exception | None


class _EventCollector:
    """A stand-in for a handler that only collects the ``events`` passed to it."""

    can_continue = True

    def __init__(self) -> None:
        self.events: list[InboundEvent] = []

    def apply(self, event: InboundEvent, progress: LaneProgress) -> None:
        self.events.append(event)


_Steps = Transaction[_EventCollector]


class WebhookExecution:
    """Sends the requests of one webhook. Its transactions run on the relay's own ``database``."""

    def __init__(self, context: ConsumerContext, database: Database, stores: ConsumerStores) -> None:
        consumer = context.consumer
        assert consumer.webhook is not None
        self.batch_size = BatchSize(context.settings.consumer_batch, shares=True)
        self.replays = ReplayQueue(stores.dead_letters)
        self._consumer = consumer
        self._settings = context.settings
        self._lanes = context.lanes
        self._stores = stores
        self._recorder = FailureRecorder(consumer, stores, self.concurrency)
        self._policy = FailurePolicy(context, self._recorder, self._in_transaction, is_sqlite=database.is_sqlite)
        self._threads: ResilientExecutor | None = None
        self._database = database
        # Live requests and replays each have their own connections.
        self._client = WebhookClient(consumer.name, consumer.webhook, 2 * self.concurrency)
        self._sender = WebhookSender(self._client, consumer.webhook.timeout)
        self._refused = RefusedInputs()
        self._own_shards: list[int] = []
        self._busy_lanes = BusyLanes(context.lanes)
        self._replay_connections = [ReplayConnection(database) for _ in range(self.concurrency)]
        self._free_connections = self._replay_connections.copy()
        self._scheduler = ReplayScheduler(
            consumer.name,
            self.replays,
            concurrency=self.concurrency,
            read_page=self._read_replays,
            end_round=lambda: self.replays.end_round(self._recorder.due),
        )
        self._has_write_failed = False

    @property
    def concurrency(self) -> int:
        return self._settings.consumer_concurrency

    def start(self) -> None:
        self._threads = ResilientExecutor(f"webhook-{self._consumer.name}", _DATABASE_THREADS)

    async def stop(self) -> None:
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
        for connection in self._replay_connections:
            connection.stop()
        await self._client.close()

    async def run(self, taken: TakenBatch) -> list[LaneResult]:
        # The runner passes a single lane: a webhook's batch size never grows, because requests have their own limits.
        (first,) = taken.lane_batches
        gathered = self._gather(first)
        batches = [batch for batch in gathered if batch.lane not in self._busy_lanes.reserved]
        results = [self._busy_lanes.hold(batch) for batch in gathered if batch.lane in self._busy_lanes.reserved]
        if not batches:
            return results
        try:
            with self._busy_lanes.live([batch.lane for batch in batches]):
                return results + await self._deliver(batches)
        except Exception as error:
            # Return results instead of raising: the runner knows only the first lane, and couldn't release the others.
            outage = error if database_down_text(error) else None
            return results + [_unsent(batch, outage_text(error) or repr(error), outage) for batch in batches]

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
        return await self._on_pool(lambda connection: read(connection, self._consumer.name, last_id))

    async def _replay(self, own: OwnChannels, batch: ReplayBatch) -> bool:
        (pending,) = batch.replays
        lock_oldest = self._stores.dead_letters.lock_oldest
        dead = await self._on_pool(lambda connection: lock_oldest(connection, self._consumer.name, pending))
        if dead is None:
            is_held = await self._on_pool(lambda connection: self.replays.is_held_elsewhere(connection, pending))
            self._scheduler.lanes.remove(batch, pending)
            self.replays.miss(pending, is_held_elsewhere=is_held)
        elif failure := await self._send_in_turn(dead, own):
            await self._after_failed_replay(batch, dead, failure)
        else:
            self._end_replay(batch, dead)
        return True

    async def _send_in_turn(self, dead: Replay, own: OwnChannels) -> Failure | None:
        lane = lane_of(self._consumer.stream.name, entry_from_dead_letter(dead))
        if not (own.has(dead.channel) and await self._busy_lanes.wait_for_turn(lane)):
            self.replays.skip(dead)
            return None
        connection = self._free_connections.pop()
        try:
            async with self._busy_lanes.reserve(lane):
                failure = await self._send_replay(dead, own, connection)
                await connection.rollback()
        except BaseException:
            connection.close()
            raise
        finally:
            self._free_connections.append(connection)
        return failure

    async def _send_replay(self, dead: Replay, own: OwnChannels, connection: ReplayConnection) -> Failure | None:
        event = await connection.run(functools.partial(self._begin_replay, dead, own.shard_count))
        if event is None:
            return None
        # Confirm the lease after locking the lane, so that any process that takes over later finds the lane locked.
        if not await own.confirm(dead.channel):
            self.replays.skip(dead)
            return None
        failure = await connection.hold_during(lambda: self._sender.send([event], Penalty.LAST_ATTEMPT))
        if failure is None:
            await connection.run(functools.partial(self._commit_replay, dead))
            self._policy.count_applied_replay()
        return failure

    def _end_replay(self, batch: ReplayBatch, dead: Replay) -> None:
        self._scheduler.lanes.remove(batch, dead.pending)
        self.replays.end(dead.pending)

    async def _after_failed_replay(self, batch: ReplayBatch, dead: Replay, failure: Failure) -> None:
        if failure.cause is Cause.EVENTS:
            await self._policy.fail_replay(dead, failure.error)
            self._end_replay(batch, dead)
            return
        delay = max(failure.error.retry_after, self._settings.reconnect_delay_max)
        is_outage = failure.cause is not Cause.TRANSIENT
        await self._recorder.record(entry_from_dead_letter(dead), failure.error, delay, is_backend_outage=is_outage)
        self.replays.count_failure(dead, str(failure.error))
        if failure.cause in (Cause.TRANSIENT, Cause.LIMITED) or _may_crash_backend(failure):
            self._scheduler.lanes.remove(batch, dead.pending)
            self.replays.delay(dead, delay)
        if is_outage:
            raise OutageError(str(failure.error))

    async def _in_transaction(self, work: Callable[[_Steps], T]) -> T:
        def run(connection: Connection) -> T:
            steps = self._steps(connection)
            result = work(steps)
            steps.finish()
            return result

        return await self._on_pool(run)

    async def _on_pool(self, work: Callable[[Connection], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._database.run, "webhook", work)

    def _steps(self, connection: Connection) -> _Steps:
        return Transaction(self._consumer, self._stores, connection, _EventCollector())

    def _gather(self, first: LaneBatch) -> list[LaneBatch]:
        """Take lanes until the request is full. A lane that is likely to fail gets a request to itself."""
        is_shared = not (first.alone or first.limit or self._refused.has(first.lane))
        batches: list[LaneBatch] = []
        count = 0
        size = 0
        batch: LaneBatch | None = first
        while batch is not None:
            fitting: list[Received] = []
            for received in batch.entries:
                size += _size(received)
                is_full = count == self._settings.consumer_batch or size > _MAX_REQUEST_BYTES
                # Always include the first entry, however large it is.
                if count and is_full:
                    if not fitting:
                        self._lanes.release_batch(LaneResult(batch))
                        return batches
                    return [*batches, dataclasses.replace(batch, entries=tuple(fitting))]
                fitting.append(received)
                count += 1
            batches.append(batch)
            batch = self._take_joining() if is_shared else None
        return batches

    def _take_joining(self) -> LaneBatch | None:
        while True:
            batch = self._lanes.take(joining=True)
            if batch is None or not self._refused.has(batch.lane):
                return batch
            self._lanes.release_batch(LaneResult(batch, limit=self._settings.consumer_batch))

    async def _deliver(self, batches: list[LaneBatch]) -> list[LaneResult]:
        began = time.monotonic()
        try:
            parts = await self._on_pool(functools.partial(self._select, batches))
        except LaneHeldError:
            # The server rolled back the transaction, and we don't know which lane is locked. Setting a limit makes each
            # lane retry separately.
            kind = FailureKind.HELD if len(batches) == 1 else None
            limit = self._settings.consumer_batch
            return [LaneResult(batch, kind, alone=batch.alone, limit=batch.limit or limit) for batch in batches]
        results = [await self._after_invalid(part.result.batch, part.invalid) for part in parts if part.invalid]
        parts = [part for part in parts if not part.invalid]
        sent = [part for part in parts if part.events]
        if sent:
            events = [event for part in sent for event in part.events]
            failure = await self._sender.send(events, self._penalty(sent))
            if failure is not None:
                results += await self._after_refusal(sent, failure, began)
                parts = [part for part in parts if not part.events]
        done = [part.progress for part in parts if part.progress is not None and part.result.handled]
        if done:
            await self._write_inbox(done)
        for part in parts:
            part.result.limit = self._wider_limit(part.result.batch)
        return results + [part.result for part in parts]

    async def _write_inbox(self, done: list[LaneProgress]) -> None:
        def write(steps: _Steps) -> None:
            self._stores.inbox.write(steps.connection, done)
            self._stores.retries.store_outcomes(steps.connection, done)

        try:
            await self._in_transaction(write)
        except Exception:
            self._has_write_failed = True
            raise
        self._has_write_failed = False

    def _penalty(self, sent: list[_Part]) -> Penalty:
        entry = _only_entry(sent)
        if entry is None:
            return Penalty.INPUT if self._flood_in(sent) else Penalty.NOTHING
        if is_last_attempt(entry.deliveries, self._settings.max_attempts):
            return Penalty.LAST_ATTEMPT
        return Penalty.ATTEMPT if player_of(entry) is None else Penalty.INPUT

    def _flood_in(self, sent: list[_Part]) -> list[Received]:
        """Return the inputs in this request that came from players who are flooding its lane."""
        # With "block", don't dead-letter in bulk: the first dead letter stops the lane, and later inputs must wait.
        if len(sent) > 1 or self._consumer.on_dead_letter == "block":
            return []
        batch = sent[0].result.batch
        players = self._refused.flooding(batch)
        sent_ids = {event.entry_id for event in sent[0].events}
        return [one for one in batch.entries if players and one.id in sent_ids and player_of(one) in players]

    def _wider_limit(self, batch: LaneBatch) -> int | None:
        """Return the lane's new batch limit after this batch has succeeded.

        For example, a limit of 4 doubles to 8 if the lane has 20 entries, and is removed if the lane has 8 or fewer.
        """
        if batch.limit is None or self._refused.flooding(batch):
            return None
        doubled = 2 * batch.limit
        without_limit = min(batch.backlog, self._settings.consumer_batch)
        return doubled if doubled < without_limit else None

    def _event_ids(self, entries: Iterable[Received]) -> list[uuid.UUID]:
        events = (decode_or_none(self._consumer, received) for received in entries)
        return [event.event_id for event in events if event is not None and event.event_id is not None]

    def _select(self, batches: list[LaneBatch], connection: Connection) -> list[_Part]:
        steps = self._steps(connection)
        lane_batches = steps.decode(batches, steps.screen(batches))
        # After a failed inbox write, always use ``lock``, which is itself a write. As long as the database rejects
        # writes, retries then fail here instead of sending the request again.
        if self._has_write_failed or not steps.peek_if_free(lane_batches):
            # This skips any lane in which another process is sending a replay.
            steps.lock(lane_batches)
        parts = []
        for decoded in lane_batches:
            steps.handlers.events = []
            steps.failure = None
            result = steps.follow_plan(decoded, _BLOCKED_RETRY_SECONDS, lambda: False)
            invalid = None if steps.failure is None else steps.failure[1]
            parts.append(_Part(result, decoded.progress, steps.handlers.events, invalid))
        connection.rollback()
        return parts

    async def _after_invalid(self, batch: LaneBatch, error: Exception) -> LaneResult:
        if len(batch.entries) == 1:
            return await self._policy.after_failure(batch, error)
        return LaneResult(batch, alone=True)

    async def _after_refusal(self, sent: list[_Part], failure: Failure, began: float) -> list[LaneResult]:
        """Decide how each lane continues after a failed request.

        An event uses up an attempt only if it was alone in the request and the backend is otherwise working. However,
        a flooding player's inputs can become dead letters together (see ``inputs``).
        """
        batches = [part.result.batch for part in sent]
        error = failure.error
        entry = _only_entry(sent)
        if failure.cause is Cause.UNREACHED:
            return [_unsent(batch, str(error)) for batch in batches]
        if failure.cause is Cause.DOWN:
            if entry is not None and _may_crash_backend(failure):
                await self._recorder.record(entry, error, self._settings.reconnect_delay_max, is_backend_outage=True)
            return [LaneResult(batch, FailureKind.OUTAGE_FOR_ALL, str(error), limit=_half(batch)) for batch in batches]
        if failure.cause is Cause.LIMITED:
            return await self._after_rate_limit(batches, entry, error)
        delay = 0.0 if error.refuses_content else error.retry_after
        if entry is not None and failure.cause is Cause.TRANSIENT:
            # This failure uses up no attempt and could repeat forever, so record it for operators to see.
            await self._recorder.record(entry, error, max(delay, self._settings.reconnect_delay_max))
            return [LaneResult(batches[0], FailureKind.OUTAGE, str(error), limit=1, retry_in=delay)]
        if entry is not None:
            return [await self._after_event_failure(batches[0], error, began)]
        flood = self._flood_in(sent)
        if flood and failure.cause is Cause.EVENTS and error.refuses_content:
            return await self._end_flood(batches[0], flood, error)
        throttle = self._settings.reconnect_delay if error.is_overload else 0.0
        return [LaneResult(batch, limit=_half(batch), retry_in=max(throttle, delay)) for batch in batches]

    async def _after_rate_limit(
        self, batches: list[LaneBatch], entry: Received | None, error: WebhookError
    ) -> list[LaneResult]:
        """Retry each lane separately. The worker backs off, so that more lanes don't lead to more requests."""
        # Delay a lane that was refused on its own, or a few such lanes would keep every worker in backoff.
        delay = max(error.retry_after, self._settings.reconnect_delay_max) if len(batches) == 1 else 0.0
        if entry is not None:
            await self._recorder.record(entry, error, delay)
        kind = FailureKind.OUTAGE_FOR_ALL
        return [LaneResult(batch, kind, str(error), limit=_half(batch), retry_in=delay) for batch in batches]

    async def _after_event_failure(self, batch: LaneBatch, error: WebhookError, began: float) -> LaneResult:
        """Handle a failure caused by the batch's only entry."""
        player = player_of(batch.entries[0])
        if player is None or not error.refuses_content:
            return await self._policy.after_failure(batch, error, min_delay=error.retry_after)
        # Don't retry a refused input, or a player could stall a room's events for minutes with each bad input.
        result = await self._policy.after_failure(batch, error, is_permanent=True)
        self._refused.add(batch.lane, player, time.monotonic() - began)
        # The next input is probably bad too, so send it alone, unless it will be handled as part of a flood.
        result.limit = None if self._refused.flooding(batch) else 1
        return result

    async def _end_flood(self, batch: LaneBatch, inputs: list[Received], error: WebhookError) -> list[LaneResult]:
        """Turn these inputs into dead letters. The lane's next request contains only the batch's other entries."""
        text = f"{error} to a request with this input and others, after it had refused several inputs of this sender"

        def record(steps: _Steps) -> list[LaneResult]:
            # Lock the lane and write the inbox once for all of them.
            steps.lock_lane(batch.lane, self._event_ids(inputs))
            return [steps.dead_letter(LaneBatch(batch.lane, (one,), alone=True), text) for one in inputs]

        results = await self._in_transaction(record)
        log_fields = {
            "consumer": self._consumer.name,
            "channel": batch.lane,
            "inputs": len(inputs),
            "error": str(error),
        }
        _log.error(
            "a client is flooding its channel with inputs that the webhook refuses; they became dead letters",
            extra=log_fields,
        )
        for result in results:
            result.keeps_lane = True
        others = len(batch.entries) - len(inputs)
        return [*results, LaneResult(batch, limit=others or None)]

    def _begin_replay(self, dead: Replay, shards: int, connection: Connection) -> InboundEvent | None:
        """Lock the dead letter and its lane, and return the event to send.

        Return None if the replay is skipped, or if it needs no request, in which case it is committed here.
        """
        steps = self._steps(connection)
        if self._stores.dead_letters.lock_oldest(connection, dead.consumer, dead.pending) != dead:
            self.replays.skip(dead)
            return None
        try:
            steps.replay(dead)
        except LaneHeldError:
            self.replays.skip(dead)
        except (InvalidEventError, UndeclaredEventError) as error:
            self._stores.dead_letters.put_back(
                steps.connection, dead, self._recorder.text(entry_from_dead_letter(dead), error)
            )
            if dead.event_id is not None:
                self._stores.failures.end(steps.connection, dead.consumer, dead.event_id)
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
            # and the backend.
            connection.rollback()
        return steps.handlers.events[0]

    def _commit_replay(self, dead: Replay, connection: Connection) -> None:
        """Record and commit a replay that the backend has accepted.

        This rereads the inbox, because an operator may have discarded the retry, or the original transaction may have
        been rolled back.
        """
        steps = self._steps(connection)
        steps.replay(dead)
        steps.finish()
        connection.commit()


def _may_crash_backend(failure: Failure) -> bool:
    """Return whether the event itself might be causing this outage each time it is sent.

    Such failures are recorded so that operators can discard the event by its ID.
    """
    return failure.cause is Cause.DOWN and failure.error.status in (None, 502)


def _only_entry(sent: list[_Part]) -> Received | None:
    entries = [entry for part in sent for entry in part.result.batch.entries]
    return entries[0] if len(entries) == 1 else None


def _half(batch: LaneBatch) -> int:
    return (len(batch.entries) + 1) // 2


def _unsent(batch: LaneBatch, reason: str, outage: Exception | None = None) -> LaneResult:
    return LaneResult(batch, FailureKind.OUTAGE_FOR_ALL, reason, outage=outage, alone=batch.alone, limit=batch.limit)


def _size(received: Received) -> int:
    """Return an upper bound on the entry's size as JSON, allowing for Base64 expanding binary data by a third."""
    if received.entry is None:
        return 0
    raw_bytes = sum(map(len, received.entry.fields.values()))
    return 100 + raw_bytes * 4 // 3

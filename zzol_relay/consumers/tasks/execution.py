"""Take one of a task's events through its check, call and record.

``runner`` combines the same steps for many first deliveries. ``TaskExecution.run`` handles everything else.
"""

from __future__ import annotations

import dataclasses
import itertools
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from zzol_relay.base.background.user_code import run_owned
from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_retryable
from zzol_relay.base.errors import RejectedError, RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.consumers.calls.execution import CallExecution, postponed, unrecorded
from zzol_relay.consumers.calls.inbox import Part
from zzol_relay.consumers.combiner import Combiner
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.failures.unfinished_calls import MAX_UNFINISHED_CALLS
from zzol_relay.consumers.monitoring.handler_span import SpanOf
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.batching import BatchSize, TakenBatch
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.own_channels import OwnChannels
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.sql.replay_connection import ReplayConnection
from zzol_relay.consumers.tasks.callbacks import Callbacks
from zzol_relay.consumers.tasks.function import TaskFunction
from zzol_relay.consumers.transactions.plan import id_of
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import entry_from_dead_letter

_MIN_PRUNED_RESULTS = 1000


class TaskExecution(CallExecution[Exception]):
    """Runs one task. ``callbacks`` is None if it has neither ``on_success`` nor ``on_give_up``."""

    def __init__(
        self,
        context: ConsumerContext,
        database: Database,
        stores: ConsumerStores,
        callbacks: Callbacks | None,
        *,
        is_paused: Callable[[], bool],
        span_of: SpanOf,
    ) -> None:
        consumer = context.consumer
        assert consumer.task is not None
        assert consumer.concurrency is not None
        give_up = None if callbacks is None else callbacks.give_up
        super().__init__(context, database, stores, is_paused=is_paused, give_up=give_up)
        self.concurrency = consumer.concurrency
        self.batch_size = BatchSize(1, shares=False)
        self.on_success = callbacks if consumer.task.on_success else None
        self._callbacks = callbacks
        self._function = TaskFunction(consumer.name, consumer.task, span_of)
        self._unrecorded: dict[uuid.UUID, tuple[Received, Any]] = {}
        """The results of the calls that have succeeded but could not be recorded."""
        self._prune_at = _MIN_PRUNED_RESULTS
        self._checks = {has_key: Combiner(self.inbox.check) for has_key in (False, True)}
        """Events without a key are checked apart, or they would need the locks that callbacks often hold."""
        self._records = Combiner(self._record_together)

    def start(self) -> None:
        super().start()
        self._function.start(self.concurrency + len(self._replay_connections))
        if self._callbacks is not None:
            self._callbacks.start()

    async def stop(self) -> None:
        self._function.stop()
        await super().stop()
        if self._callbacks is not None:
            await self._callbacks.stop()

    def needs_token(self, batch: LaneBatch) -> bool:
        """Return whether the runner must spend a token before ``run``, which gives it back if no call is due."""
        return not self._consumer.ignores(self._split(batch)[0].entries[0].entry)

    async def run(self, taken: TakenBatch) -> list[LaneResult]:
        """Handle the first event of a lane. Several lanes come together only if the task ignores all their events."""
        while taken.unstarted:
            taken.begin_next()
        batches = [self._split(batch)[0] for batch in taken.begun]
        if len(batches) == 1 and batches[0].lane in self.busy_lanes.reserved:
            self._give_token_back(batches[0])
            return [self.busy_lanes.hold(batches[0])]
        try:
            with self.busy_lanes.live([batch.lane for batch in batches]):
                results = [await self._deliver(part) for part in await self._check(batches)]
        except LaneHeldError:
            results = [LaneResult(batch, FailureKind.HELD, alone=batch.alone) for batch in batches]
        except Exception as error:
            results = [unrecorded(batch, error) for batch in batches]
        for batch, result in zip(taken.begun, results, strict=True):
            result.refund_rest(batch)
        return results

    async def check_ahead(self, batches: Sequence[LaneBatch]) -> list[list[Part]]:
        """Return each lane's next parts that need at most a call and a record. If a lane has none, it needs ``run``."""
        lanes = await self.inbox.check_series([self._split(batch) for batch in batches])
        return [parts if parts[-1].is_complete else parts[:-1] for parts in lanes]

    async def call(self, part: Part) -> Exception | None:
        """Make the part's call, unless it has succeeded before, and return its error.

        Pass the error to ``after_failure``. If there is none, the part must go to ``record`` or ``run_on_success``.
        """
        part.is_value_remembered = id_of(part.events[0]) in self._unrecorded
        try:
            part.value = await self._result_for(part.events[0])
        except Exception as error:
            return error
        self._policy.reset_conflicts(part.batch.lane)
        return None

    async def after_failure(self, part: Part, error: Exception) -> LaneResult:
        return await self._policy.after_failure(part.batch, error)

    async def record(self, parts: Sequence[Part]) -> list[LaneResult]:
        """Commit the outcomes of parts whose calls have succeeded, or that needed none."""
        is_recorded = False
        try:
            is_recorded = await self.inbox.record(parts)
        finally:
            for part in () if is_recorded else parts:
                self._remember(part)
        return [part.result if is_recorded else postponed(part.batch) for part in parts]

    async def run_on_success(self, part: Part) -> LaneResult:
        assert self.on_success is not None
        result = LaneResult(part.batch)
        try:
            result = await self.on_success.commit(part)
        finally:
            if not result.handled:
                self._remember(part)
        return result

    def _split(self, batch: LaneBatch) -> list[LaneBatch]:
        """Give each event its own batch, except that consecutive ignored events stay together."""
        if len(batch.entries) == 1:
            return [batch]
        entries: Sequence[Received] = batch.entries
        if batch.timed_out_ids:
            # These have stopped waiting for a missing event, and may have arrived in any order.
            entries = sorted(entries, key=lambda one: (one.entry and one.entry.sequence) or 0)
        pieces: list[Sequence[Received]] = []
        for is_ignored, run in itertools.groupby(entries, lambda one: self._consumer.ignores(one.entry)):
            pieces += batched(tuple(run), len(entries) if is_ignored else 1)
        return [dataclasses.replace(batch, entries=tuple(piece)) for piece in pieces]

    async def _check(self, batches: Sequence[LaneBatch]) -> list[Part]:
        if len(batches) > 1:
            return await self.inbox.check(batches)
        return [await self._checks[":" in batches[0].lane].run(batches[0])]

    async def _deliver(self, part: Part) -> LaneResult:
        batch = part.batch
        if not part.events:
            self._give_token_back(batch)
        if part.invalid is not None:
            return await self._after_invalid(batch, part.invalid)
        if part.events:
            if not self.may_call(batch.entries[0]):
                return postponed(batch)
            if self._policy.has_crashed_too_often(batch) and id_of(part.events[0]) not in self._unrecorded:
                return await self._policy.give_up(batch)
            if (error := await self.call(part)) is not None:
                return await self.after_failure(part, error)
            if self.on_success is not None:
                return await self.run_on_success(part)
        return await self._records.run(part)

    async def _record_together(self, parts: Sequence[Part]) -> list[LaneResult]:
        results = await self.record(parts)
        for part, result in zip(parts, results, strict=True):
            if part.events and result.handled:
                # A shared record that failed before this one has remembered the result.
                self._unrecorded.pop(id_of(part.events[0]), None)
        # The runner ends these lanes one by one, but the watermark must count them as one commit.
        self._stores.safeguards.committed([result.handled for result in results])
        return results

    def _give_token_back(self, batch: LaneBatch) -> None:
        """Keep channels that are blocked, or that wait for a replay, from using up the rate."""
        if self.needs_token(batch):
            self._rate.give_back()

    async def _result_for(self, event: InboundEvent) -> Any:
        if self._unrecorded and id_of(event) in self._unrecorded:
            received, value = self._unrecorded.pop(id_of(event))
            # A rewind repeats the earlier calls, so repeat this one after them. A replay has no generation.
            if not (received.generation and self._stores.safeguards.is_suspect(received)):
                return value
        return await self._function.call(event)

    def _remember(self, part: Part) -> None:
        if part.events:
            self._remember_result(part.batch.entries[0], part.events[0], part.value)

    def _remember_result(self, received: Received, event: InboundEvent, value: Any) -> None:
        if len(self._unrecorded) >= self._prune_at:
            # Forget the events that another process has taken over.
            holds = self._lanes.buffer.holds
            self._unrecorded = {id_: kept for id_, kept in self._unrecorded.items() if holds(kept[0].key, kept[0].id)}
            self._prune_at = max(_MIN_PRUNED_RESULTS, 2 * len(self._unrecorded))
        self._unrecorded[id_of(event)] = received, value

    async def _call_replay(
        self, dead: Replay, event: InboundEvent, connection: ReplayConnection, own: OwnChannels
    ) -> Exception | None:
        received = entry_from_dead_letter(dead)
        marker = f"task-{dead.id}-{dead.replays}"
        if (unfinished := await self._stores.unfinished_calls.begin(marker)) >= MAX_UNFINISHED_CALLS:
            return RelayError(f"replayed {unfinished} times and never finished: does its call end the process?")
        failure: Exception | None
        try:
            value = await connection.hold_during(lambda: run_owned(lambda: self._result_for(event)))
        except Exception as error:
            failure = error
        else:
            failure = await self._record_replay(dead, event, value, connection)
        if isinstance(failure, RejectedError):
            await self._commit_replay(dead, connection, self._recorder.reason(received, failure))
            failure = None
        await self._stores.unfinished_calls.end(marker)
        return failure

    async def _record_replay(
        self, dead: Replay, event: InboundEvent, value: Any, connection: ReplayConnection
    ) -> Exception | None:
        try:
            if self.on_success is None:
                await self._commit_replay(dead, connection)
            else:
                # The callback's transaction is on the application's engine, and needs these locks.
                await connection.rollback()
                await self.on_success.commit_replay(dead, event, value)
                self._policy.count_applied_replay()
        except Exception as error:
            if isinstance(error, RetryLater | LaneHeldError) or is_retryable(error) or is_unavailable(error):
                self._remember_result(entry_from_dead_letter(dead), event, value)
            return error
        return None

"""The steps of a task's event: check, call and record. ``runner`` combines them for live events."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

from zzol_relay.base.background.user_code import run_owned
from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_retryable
from zzol_relay.base.errors import GiveUp
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.consumers.calls.execution import CallExecution, unrecorded
from zzol_relay.consumers.calls.inbox import Part, while_held
from zzol_relay.consumers.calls.replays import ReplayCall
from zzol_relay.consumers.combiner import Combiner
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.give_up import CallbackFailure, GiveUpCall
from zzol_relay.consumers.failures.refunds import UnclearRefundError
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.monitoring.handler_span import SpanOf
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.batching import BatchSize, TakenBatch
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError
from zzol_relay.consumers.targets import Task
from zzol_relay.consumers.tasks.callbacks import Callbacks
from zzol_relay.consumers.tasks.function import TaskFunction
from zzol_relay.consumers.tasks.overdue import OverdueCalls
from zzol_relay.consumers.tasks.results import UnrecordedResults
from zzol_relay.consumers.transactions.adapter import TransactionAdapter
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import entry_from_dead_letter

_log = get_logger("zzol_relay.consumer")

_LAST_WRITES_SECONDS = 0.5
"""How long a stop waits for each of its writes about the last calls."""


class TaskExecution(CallExecution):
    """Runs one task. ``adapter`` and ``traced`` are for the transactions of its callbacks, if it has any."""

    def __init__(
        self,
        context: ConsumerContext,
        database: Database,
        stores: ConsumerStores,
        adapter: TransactionAdapter | None,
        *,
        is_paused: Callable[[], bool],
        span_of: SpanOf,
        traced: SpanOf | None,
    ) -> None:
        consumer = context.consumer
        task = consumer.target
        assert isinstance(task, Task)
        assert consumer.concurrency is not None
        give_up = None
        if adapter is not None and consumer.on_give_up is not None:
            give_up = GiveUpCall(consumer.on_give_up, adapter, stores.unfinished_calls, traced)
        super().__init__(context, database, stores, is_paused=is_paused, give_up=give_up)
        self.concurrency = consumer.concurrency
        self.batch_size = BatchSize(1, shares=False)
        self.results = UnrecordedResults(context.lanes.buffer.holds)
        self.overdue = OverdueCalls(context, self.policy)
        self.on_success = None
        if adapter is not None and task.on_success is not None:
            self.on_success = Callbacks(context, adapter, stores, self.policy, task.on_success, span_of=traced)
        self._adapter = adapter
        self._function = TaskFunction(consumer.name, task, span_of)
        self._checks = {has_key: Combiner(self.inbox.check) for has_key in (False, True)}
        """Events without a key are checked apart, or they would need the locks that callbacks often hold."""

    def start(self) -> None:
        super().start()
        self._function.start(self.concurrency)
        if self._adapter is not None:
            self._adapter.start()

    async def stop(self) -> None:
        self._function.stop()
        # The successes come first, because they keep events from being both paid and refunded.
        for write in (self._recorder.store_successes, self.overdue.fail_all):
            try:
                async with asyncio.timeout(_LAST_WRITES_SECONDS):
                    await write()
            except Exception as error:
                log_fields = {"consumer": self._consumer.name, "error": type(error).__name__}
                log_fields["unprotected_events"] = " ".join(self._recorder.unstored_successes)
                _log.warning("could not store the outcome of a task's last calls", extra=log_fields)
        await super().stop()
        if self._adapter is not None:
            await self._adapter.stop()

    # Checks

    def needs_token(self, batch: LaneBatch) -> bool:
        """Return whether a batch that isn't checked yet may need a call."""
        first = self._split(batch)[0].entries[0]
        return not self._consumer.ignores(first.entry) and self.results.get(first) is None

    async def check_ahead(self, batches: Sequence[LaneBatch]) -> list[list[Part]]:
        """Return each lane's next parts that need at most a call and a record. A lane with none needs ``check``."""
        lanes = await self.inbox.check_series([self._split(batch) for batch in batches])
        return [parts if parts[-1].is_complete else parts[:-1] for parts in lanes]

    async def check(self, batch: LaneBatch) -> Part | LaneResult:
        """Check a lane's first event, and return its part, or else the lane's result."""
        batch = self._split(batch)[0]
        try:
            part = await self._checks[":" in batch.lane].run(batch)
        except LaneHeldError:
            return LaneResult(batch, FailureKind.HELD, alone=batch.alone)
        except Exception as error:
            return unrecorded(batch, error)
        if part.invalid is not None:
            return await self._after_invalid(batch, part.invalid)
        is_due = part.events and self.results.get(batch.entries[0]) is None and self.may_call(batch.entries[0])
        if is_due and await self.policy.has_used_attempts(batch):
            return await self.policy.give_up(batch)
        return part

    async def run(self, taken: TakenBatch) -> list[LaneResult]:
        """Finish lanes whose events the task ignores. All others go through the runner's stages."""
        while taken.unstarted:
            taken.begin_next()
        try:
            return await self.inbox.record(await self.inbox.check(taken.begun))
        except Exception as error:
            return [unrecorded(batch, error) for batch in taken.begun]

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

    # Calls

    async def call(self, part: Part) -> LaneResult | None:
        """Make the part's call, unless its outcome is remembered, and return the lane's result if it fails.

        Otherwise the part must go to ``record`` or ``run_on_success``.
        """
        received = part.batch.entries[0]
        remembered = self.results.get(received)
        part.is_value_remembered = remembered is not None and remembered.error is None
        try:
            part.value = await self._result_for(part.batch, received, part.events[0])
        except Exception as error:
            return await self._after_failed_call(part.batch, error)
        return None

    async def _after_failed_call(self, batch: LaneBatch, error: Exception) -> LaneResult:
        result = await self.policy.after_failure(batch, error, is_from_call=True)
        is_settled = result.handled or result.failure_kind in (FailureKind.FAILED, FailureKind.ASKED_TO_WAIT)
        if not is_settled:
            self.results.remember_error(batch.entries[0], error)
        if result.failure_kind is FailureKind.OUTAGE_FOR_ALL:
            self.inbox.has_write_failed = True
        return result

    async def _result_for(self, job: LaneBatch | Replay, received: Received, event: InboundEvent) -> Any:
        if (remembered := self.results.get(received)) is not None:
            # A rewind repeats the earlier calls, so repeat this one after them.
            is_valid = remembered.received.is_replay or not self._stores.safeguards.is_suspect(remembered.received)
            if is_valid and remembered.error is None:
                return remembered.value
            self.results.forget(received)
            if is_valid and remembered.is_attempt_of(received) and remembered.error is not None:
                raise remembered.error
        self.results.call_begins(received)
        try:
            result = await self._function.call(event, functools.partial(self.overdue.add, job))
        except Exception:
            self.overdue.discard(job)
            self.results.call_failed(received)
            raise
        except asyncio.CancelledError:
            # A stop can't end a thread, so the call remains overdue, and may still succeed.
            if self._function.runs_on_threads:
                self._recorder.store_success_soon(received)
            raise
        self.overdue.discard(job)
        return result

    # Records

    async def record(self, parts: Sequence[Part]) -> list[LaneResult]:
        """Commit the outcomes of parts whose calls have succeeded, or that needed none."""
        results: list[LaneResult] = []
        try:
            results = await self.inbox.record(parts)
        except Exception as error:
            # Each lane tries again by itself, without a second call.
            results = [unrecorded(dataclasses.replace(part.batch, alone=True), error) for part in parts]
        finally:
            for part, result in itertools.zip_longest(parts, results):
                self.after_record(part, result)
        return results

    async def run_on_success(self, part: Part) -> LaneResult:
        assert self.on_success is not None
        result = None
        try:
            result = await self.on_success.commit(part)
        finally:
            self.after_record(part, result)
        return result

    async def keep_call(self, part: Part, result: LaneResult) -> LaneResult:
        """Protect a successful call whose record has this result, before its lane is released.

        A stop or a handover waits for the lane, so the next process knows that the event must not be refunded.
        """

        async def record_again() -> LaneResult:
            return await self.run_on_success(part) if self.on_success else (await self.record([part]))[0]

        if not part.is_value_remembered:
            result = await while_held(result, record_again)
        await self._recorder.wait_until_stored(part.batch.entries[0])
        return result

    def after_record(self, part: Part, result: LaneResult | None) -> None:
        """Remember the result of the part's call unless it is recorded. ``result`` is None after an interruption."""
        received = part.batch.entries[0]
        if result is not None and result.handled and result.failure_kind is None:
            if part.events:
                self.results.recorded()
                self.inbox.has_write_failed = False
        elif part.events:
            self._remember(received, part.value)
        if result is not None and result.handled:
            self.results.forget(received)

    def _remember(self, received: Received, value: Any) -> None:
        if self.results.get(received) is None:
            self._recorder.store_success_soon(received)
        self.results.remember(received, value)

    # Replays

    def admits(self, dead: Replay) -> bool:
        return self.results.admits(entry_from_dead_letter(dead))

    async def replay_without_call(self, replay: ReplayCall) -> bool:
        try:
            replay.attempt.gave_up = await self.policy.begun_refund(replay.dead)
        except UnclearRefundError as error:
            replay.attempt.fail(replay.dead, error)
            return True
        if replay.attempt.gave_up is not None:
            await self._refund(replay, replay.attempt.gave_up)
            return True
        return False

    async def call_replay(self, replay: ReplayCall, event: InboundEvent) -> None:
        dead = replay.dead
        attempt = replay.attempt
        received = entry_from_dead_letter(dead)
        attempt.has_begun = True
        try:
            value = await run_owned(lambda: self._result_for(dead, received, event))
        except Exception as error:
            # Store the decision while the locks are held, so that no other process can begin a call before it.
            attempt.gave_up = await self.policy.give_up_replay(dead, error) if isinstance(error, GiveUp) else None
            if attempt.gave_up is not None:
                await self._refund(replay, attempt.gave_up)
            else:
                attempt.fail(dead, error)
                attempt.is_from_call = True
                self.results.remember_error(received, error)
                replay.turn.after_stored_failure = functools.partial(self.results.forget, received)
            return
        try:
            await self._record_replay(replay, event, value)
        except Exception as error:
            # The relay's own record has failed, which uses no attempt.
            attempt.error = error
            attempt.failed = dead if isinstance(error, LaneHeldError) else None
        finally:
            self._after_replay_record(replay, received, value)
        await self._recorder.wait_until_stored(received)

    async def _record_replay(self, replay: ReplayCall, event: InboundEvent, value: Any) -> None:
        if self.on_success is None:
            await self.replays.commit(replay)
            return
        # The callback's transaction is on the application's engine, and needs these locks.
        await replay.connection.rollback()
        try:
            await self.on_success.commit_replay(replay.dead, event, value)
        except Exception as error:
            replay.attempt.fail(replay.dead, error)
        else:
            replay.attempt.committed = [replay.dead]
            replay.attempt.applied = 1

    def _after_replay_record(self, replay: ReplayCall, received: Received, value: Any) -> None:
        error = replay.attempt.error
        if replay.attempt.committed:
            self.results.recorded()
            self.results.forget(received)
            return
        self._remember(received, value)
        if error is None or replay.attempt.failed is None or isinstance(error, RetryLater | LaneHeldError):
            return
        if not (is_retryable(error) or is_unavailable(error)):
            self.results.forget(received)

    async def _refund(self, replay: ReplayCall, gave_up: str) -> None:
        # The callback's transaction needs the locks. From now on, the stored decision keeps calls out.
        await replay.connection.rollback()
        failure = await self.policy.refund_replay(replay.dead, gave_up)
        if isinstance(failure, CallbackFailure):
            replay.attempt.fail(replay.dead, failure.error)
            replay.attempt.has_begun = failure.has_begun
        else:
            replay.attempt.committed = [replay.dead]

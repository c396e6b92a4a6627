"""Run a task's ``on_success`` as the handler of an ordinary consumer, on the application's engine.

That transaction checks the inbox again under the lane's lock, so the callback commits at most once.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import uuid
from collections.abc import Callable, Iterator
from typing import Any

from zzol_relay.base.errors import GiveUp, RejectedError, RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.calls.inbox import Part
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.execution import Execution
from zzol_relay.consumers.failures.failure_policy import FailurePolicy
from zzol_relay.consumers.monitoring.handler_span import HandlerSpan, SpanOf
from zzol_relay.consumers.scheduling.batching import TakenBatch
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch, LaneResult
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.transactions.adapter import TransactionAdapter
from zzol_relay.consumers.transactions.plan import id_of
from zzol_relay.consumers.transactions.stores import ConsumerStores

_Outcome = asyncio.Future[LaneResult | None]
"""A part's result, or None if the transaction that took it has ended before its turn."""


class _CalledBatch(TakenBatch):
    def put_back(self) -> None:
        # These calls have been made, so their lanes stay taken, and wait for the next transaction.
        self.unstarted.clear()


class Callbacks(Execution):
    """Runs ``on_success`` in up to ``consumer_concurrency`` live transactions at a time."""

    def __init__(
        self,
        context: ConsumerContext,
        adapter: TransactionAdapter,
        stores: ConsumerStores,
        policy: FailurePolicy,
        on_success: Callable[[Any, InboundEvent, Any], Any],
        *,
        span_of: SpanOf | None,
    ) -> None:
        super().__init__(context, adapter, policy, span_of=span_of)
        self._on_success = on_success
        self._handler = self._call
        self._safeguards = stores.safeguards
        self._slots = asyncio.Semaphore(self.concurrency)
        self._values: dict[tuple[str, uuid.UUID], Any] = {}
        self._waiting: dict[_Outcome, Part] = {}

    async def commit(self, part: Part) -> LaneResult:
        """Record a successful call together with the callback's changes, or else handle the failure."""
        with self._passing(part.events[0], part.value):
            return await self._try_commit(part)

    async def _try_commit(self, part: Part) -> LaneResult:
        result = None
        while result is None:
            outcome: _Outcome = asyncio.get_running_loop().create_future()
            self._waiting[outcome] = part
            try:
                async with self._slots:
                    if outcome in self._waiting:
                        await self._commit_together(self._take_group(outcome))
            finally:
                self._waiting.pop(outcome, None)
            result = await outcome
        return result

    def _take_group(self, first: _Outcome) -> dict[_Outcome, Part]:
        """Take this part and, with ``own_transaction=False``, as many others as may share its transaction."""
        group = {first: self._waiting.pop(first)}
        if self._adapter.shares and not group[first].batch.alone:
            self.batch_size.observe_backlog(len(self._waiting))
            lanes = {group[first].batch.lane}
            for outcome, part in list(itertools.islice(self._waiting.items(), self.batch_size.lanes - 1)):
                if not part.batch.alone and part.batch.lane not in lanes:
                    lanes.add(part.batch.lane)
                    group[outcome] = self._waiting.pop(outcome)
        return group

    async def _commit_together(self, group: dict[_Outcome, Part]) -> None:
        results: list[LaneResult] = []
        try:
            results = await self.run(_CalledBatch(self._lanes, [part.batch for part in group.values()]))
            # The runner ends these lanes one by one, but the watermark must count them as one commit.
            self._safeguards.committed([result.handled for result in results])
        finally:
            for outcome, result in itertools.zip_longest(group, results):
                if not outcome.done():
                    outcome.set_result(result)

    async def commit_replay(self, dead: Replay, event: InboundEvent, value: Any) -> None:
        """Like ``commit``, but for a replay. Errors propagate."""

        def transact() -> None:
            with self._adapter.begin(HandlerSpan(self._span_of), self._call, is_replay=True) as transaction:
                transaction.replay_after_call(dead)
                transaction.finish()

        # Take none of the live events' slots, because this may have to wait for other consumers' replays.
        with self._passing(event, value):
            try:
                await self._adapter.run(transact)
            except (RejectedError, GiveUp) as error:
                raise _keeping_success(error) from error

    async def _after_failure(self, batch: LaneBatch, error: Exception, **how: Any) -> LaneResult:
        with self.policy.recorder.after_success(batch.entries[0]):
            return await super()._after_failure(batch, _keeping_success(error), **how)

    def _must_stop(self, taken: TakenBatch) -> bool:
        # The call has been made, so record it even during a pause or a shutdown.
        return False

    async def _has_used_attempts(self, batch: LaneBatch) -> bool:
        # The task decides this before the call.
        return False

    @contextlib.contextmanager
    def _passing(self, event: InboundEvent, value: Any) -> Iterator[None]:
        self._values[event.channel, id_of(event)] = value
        try:
            yield
        finally:
            del self._values[event.channel, id_of(event)]

    def _call(self, session: Any, event: InboundEvent) -> Any:
        return self._on_success(session, event, self._values[event.channel, id_of(event)])


def _keeping_success(error: Exception) -> Exception:
    """Keep the callback, or its session's listeners, from rejecting or compensating a call that has taken effect."""
    if not isinstance(error, RejectedError | GiveUp):
        return error
    failure = RelayError(f"the call succeeded, but on_success raised {type(error).__name__}: {error}")
    failure.__cause__ = error
    return failure.with_traceback(error.__traceback__)

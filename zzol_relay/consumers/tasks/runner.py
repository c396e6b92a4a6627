"""Move a task's events through three stages that overlap: check a page of lanes, call, and record a group.

A lane stays taken through all three, but it occupies one of the ``concurrency`` slots only during its call. Under load,
the number of transactions therefore depends on time, not on the number of events.

Only plain first deliveries are checked ahead. A retry, a redelivery or anything unusual first takes a slot, and then
counts, marks and checks itself. From there on, all take the same call and the same record.
"""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import functools
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any

from zzol_relay.base.background.tasks import TaskSet, start_task, wait_for_event
from zzol_relay.base.background.user_code import owned
from zzol_relay.consumers.calls.execution import unrecorded
from zzol_relay.consumers.calls.inbox import Part, postponed
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.replay_attempts import ReplayAttempts
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.runner import BatchExecutor, ConsumerRunner
from zzol_relay.consumers.scheduling.call_slots import CallSlots
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.shard_reader import ConsumerShard
from zzol_relay.consumers.tasks.execution import TaskExecution

_AHEAD_SECONDS = 0.1
"""Check as many events ahead as have recently started in this time. Slow calls thus get no lookahead."""
_MIN_AHEAD = 4
_FRESH_SECONDS = 0.25
"""No call starts on an older check. This is below the time that a handover waits for taken lanes."""
_GATHER_SECONDS = 0.05
"""The interval between records, unless a slot is idle only because a lane waits for one."""
_MIN_SHARED_CALLBACKS = 64
"""How many calls may wait for an ``on_success`` that shares transactions. Fewer wouldn't fill them."""
_MAX_PAGE = 400
"""The most events in a check or record. MariaDB turns ``IN`` with 1,000 values into a join, which locks other rows."""
_ADMISSION_SECONDS = 1.0


@dataclasses.dataclass(slots=True)
class _Unit:
    """A unit of work: a taken lane. ``parts`` are its checked events, in order. Without any, it checks itself."""

    batch: LaneBatch
    claim: str = ""
    """The ID of an event without a key. No lane keeps two copies of such an event apart."""
    parts: list[Part] = dataclasses.field(default_factory=list)
    expires_at: float = 0.0
    is_live: bool = False
    waits_ended: int = 0
    token: float = 0.0
    """The token of the ``rate`` that was spent for its call, until that is made."""
    recorded: asyncio.Future[LaneResult] | None = None
    """Set by a unit that ends its lane by itself. It gets the result of the record."""


class _Slot:
    """One of the ``concurrency`` slots, which can be released early."""

    def __init__(self, slots: CallSlots) -> None:
        slots.take()
        self._slots: CallSlots | None = slots

    def release(self) -> None:
        slots = self._slots
        self._slots = None
        if slots is not None:
            slots.release()


class _Pace:
    """Estimates how many calls start in ``_AHEAD_SECONDS``, with exponential decay."""

    def __init__(self) -> None:
        self.started = 0.0
        self._decayed_at = 0.0

    def lookahead(self) -> int:
        now = time.monotonic()
        self.started *= math.exp(min(0.0, self._decayed_at - now) / _AHEAD_SECONDS)
        self._decayed_at = now
        return min(int(self.started), _MAX_PAGE) if self.started >= _MIN_AHEAD else 0


class TaskRunner(ConsumerRunner):
    """Runs one task. Each call has its own asyncio task, which isolates its context variables and cancellations."""

    _execution: TaskExecution

    def __init__(
        self,
        context: ConsumerContext,
        shards: Sequence[ConsumerShard],
        execution: BatchExecutor,
        replays: ReplayAttempts,
        **others: Any,
    ) -> None:
        super().__init__(context, shards, execution, replays, **others)
        self._slots.on_free = self._start_calls
        self._slots.is_wanted = lambda: bool(self._is_checking or self._ready or self._lanes.ready_count)
        self._results = self._execution.results
        self._lanes.admits = self._results.admits
        self._context = contextvars.Context()
        self._calls = TaskSet(on_error=self._outages.failed)
        self._owner: asyncio.Task[Any] | None = None
        self._pace = _Pace()
        self._ahead = 0
        self._is_checking = False
        self._taken = 0
        self._claimed: set[str] = set()
        self._ready: deque[_Unit] = deque()
        """The units that wait for a slot."""
        self._called: list[_Unit] = []
        """The units that wait for their record."""
        self._in_callbacks = 0
        self._max_callbacks = max(execution.concurrency, _MIN_SHARED_CALLBACKS if context.consumer.shares else 0)
        self._has_backlog = False
        """Whether a unit in ``_called`` has more events in its lane."""
        self._has_room = asyncio.Event()
        self._has_ready = asyncio.Event()
        self._has_called = asyncio.Event()
        self._is_record_urgent = asyncio.Event()

    def throttling_failures(self) -> int:
        return self._results.throttling_failures

    def stuck_call(self) -> str | None:
        return self._execution.overdue.stuck_call()

    def _workers(self) -> Iterable[Callable[[], Awaitable[None]]]:
        self._context = contextvars.copy_context()
        return (
            self._own_calls,
            self._keep_checking,
            self._keep_admitting,
            self._keep_expiring,
            self._keep_drawing,
            self._keep_recording,
            self._execution.policy.recorder.keep_storing_successes,
        )

    async def _own_calls(self) -> None:
        """Act as the owner of the calls (see ``user_code``): they may end only when this loop is canceled."""
        self._owner = asyncio.current_task()
        try:
            await asyncio.Event().wait()
        finally:
            await self._calls.end()
            for unit in self._called:
                self._execution.after_record(unit.parts[0], None)

    def _is_ending(self) -> bool:
        return self._owner is None or self._owner.cancelling() > 0

    # Checks

    async def _keep_checking(self) -> None:
        while True:
            self._has_room.clear()
            if not self._page_size():
                await self._has_room.wait()
                continue
            self._lanes.ready.clear()
            if (delay := self._lanes.next_in()) != 0:
                await wait_for_event(self._lanes.ready, delay)
            await self._wait_while_paused()
            units = self._take_page(self._page_size())
            self._request_refills()
            if units:
                self._is_checking = True
                try:
                    await self._check(units)
                finally:
                    self._is_checking = False
            else:
                await asyncio.sleep(0)

    async def _keep_admitting(self) -> None:
        """Queue the lanes again that were passed over while calls were throttled."""
        while True:
            await self._results.has_refused.wait()
            await asyncio.sleep(_ADMISSION_SECONDS)
            self._results.has_refused.clear()
            self._lanes.requeue()

    def _page_size(self) -> int:
        """Return how many events to check now: enough for the free slots and the lookahead, once half of it is used."""
        self._ahead = self._pace.lookahead()
        spare = len(self._ready) - self._slots.free
        is_behind = len(self._called) >= _MAX_PAGE or self._in_callbacks >= self._max_callbacks
        waits_for_token = self._rate.is_wanted.is_set() and (self._ready or self._rate.outlasts_check)
        if is_behind or waits_for_token or spare > self._ahead // 2:
            return 0
        return min(self._ahead - min(spare, 0), _MAX_PAGE)

    def _take_page(self, size: int) -> list[_Unit]:
        # With few channels, check several events of each.
        depth = max(1, self._ahead // max(1, self._taken + self._lanes.ready_count))
        units = []
        for batch in self._lanes.take_page(size, max_entries=depth):
            first = batch.entries[0]
            claim = first.entry.event_id if first.has_own_lane and first.entry is not None else ""
            if claim in self._claimed or not self._execution.may_call(first):
                self._lanes.release_batch(postponed(batch))
                continue
            if claim:
                self._claimed.add(claim)
            units.append(_Unit(batch, claim))
        self._taken += len(units)
        return units

    async def _check(self, units: Sequence[_Unit]) -> None:
        plain = [unit for unit in units if self._is_plain(unit.batch)]
        for unit in plain:
            self._enter(unit)
        try:
            checked = await self._execution.check_ahead([unit.batch for unit in plain]) if plain else []
        except Exception as error:
            if is_unavailable(error, has_begun=False):
                await self._back_off(units, error)
                return
            # Let each lane check for itself, which finds the one at fault.
            checked = [[] for _ in plain]
        for unit, parts in zip(plain, checked, strict=True):
            unit.parts = parts
        # Count from the end of the check, or a slow database would make every check too old to use.
        expires_at = time.monotonic() + _FRESH_SECONDS
        for unit in units:
            unit.expires_at = expires_at
            self._queue(unit)
        self._start_calls()

    def _is_plain(self, batch: LaneBatch) -> bool:
        if batch.alone or batch.timed_out_ids or self._execution.busy_lanes.is_reserved(batch.lane):
            return False
        return not any(one.needs_counting for one in batch.entries)

    async def _back_off(self, units: Sequence[_Unit], outage: Exception) -> None:
        first, *others = units
        self._put_back(others)
        self._begin(first)
        await self._end_alone(first, unrecorded(first.batch, outage))
        await asyncio.sleep(self._outages.failed(outage))

    def _queue(self, unit: _Unit) -> None:
        if unit.parts and not unit.parts[0].events:
            # Duplicates and ignored events need no slot.
            self._begin(unit)
            self._add_called(unit)
            self._is_record_urgent.set()
        elif unit.batch.alone and not self._rate.is_limiting:
            # Few retries are taken at a time, so they would lose their share behind the lookahead.
            self._ready.appendleft(unit)
        else:
            self._ready.append(unit)

    async def _keep_expiring(self) -> None:
        """Give back the lanes that wait for a slot behind slow calls, since a handover or a replay may need them."""
        while True:
            await self._has_ready.wait()
            await asyncio.sleep(_FRESH_SECONDS / 2)
            self._has_ready.clear()
            now = time.monotonic()
            expired = [unit for unit in self._ready if unit.expires_at <= now]
            self._ready = deque(unit for unit in self._ready if unit.expires_at > now)
            self._put_back(expired)
            self._start_calls()

    # Calls

    def _start_calls(self) -> None:
        while self._ready and self._slots.free and not self._is_ending():
            unit = self._ready[0]
            first = unit.batch.entries[0]
            if self._stopping or time.monotonic() >= unit.expires_at or not self._results.admits(first):
                self._put_back([self._ready.popleft()])
                continue
            if unit.parts or self._execution.needs_token(unit.batch):
                unit.token = self._rate.spend()
                if not unit.token:
                    break
            self._ready.popleft()
            self._pace.started += 1
            self._start(self._run(unit, _Slot(self._slots)))
        if self._ready:
            self._has_ready.set()
        if len(self._ready) - self._slots.free <= self._ahead // 2:
            self._has_room.set()
        if self._has_backlog and self._is_starved():
            self._is_record_urgent.set()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._calls.add(start_task(work, name=f"zzol-relay-task {self.name}", context=self._context.copy()))

    def _is_starved(self) -> bool:
        return self._slots.free > len(self._ready) and not self._lanes.ready_count

    async def _keep_drawing(self) -> None:
        while True:
            await self._rate.is_wanted.wait()
            await self._rate.refill(max(1, min(len(self._ready), self._slots.free + self._ahead)))
            self._start_calls()

    async def _run(self, unit: _Unit, slot: _Slot) -> None:
        """Take a unit that has a slot through its call, and end its lane unless that is left to a record."""
        self._begin(unit)
        try:
            try:
                with owned(self._is_ending):
                    if unit.parts:
                        result = await self._call(unit, slot)
                    else:
                        attempt = functools.partial(self._check_and_call, unit, slot)
                        (result,) = await self._execute([unit.batch], attempt)
            except BaseException:
                self._end([unit], [LaneResult(unit.batch, alone=True, retry_in=1.0)])
                raise
            if result is None:
                self._add_called(unit)
            else:
                self._give_token_back(unit)
                await self._end_alone(unit, result)
                await self._back_off_after([result])
        finally:
            slot.release()

    async def _check_and_call(self, unit: _Unit, slot: _Slot) -> list[LaneResult]:
        busy_lanes = self._execution.busy_lanes
        if busy_lanes.is_reserved(unit.batch.lane):
            return [busy_lanes.hold(unit.batch)]
        self._enter(unit)
        part = await self._execution.check(unit.batch)
        if isinstance(part, LaneResult):
            return [part]
        unit.parts.append(part)
        result = await self._call(unit, slot) if part.events else None
        if result is None:
            self._give_token_back(unit)
            # Wait here, because a retry's mark must outlast its record.
            unit.recorded = asyncio.get_running_loop().create_future()
            self._add_called(unit)
            self._is_record_urgent.set()
            result = await unit.recorded
        return [result]

    async def _call(self, unit: _Unit, slot: _Slot) -> LaneResult | None:
        """Make the call, and return the lane's result, or None if the call only has to be recorded."""
        part = unit.parts[0]
        received = part.batch.entries[0]
        may_call = functools.partial(self._execution.may_call, received)
        token = unit.token if self._results.get(received) is None else math.inf
        if not (await self._rate.renew(token, may_call) and self._results.admits(received)):
            return postponed(part.batch)
        unit.token = 0.0
        # A failure keeps the slot, or calls would fail faster than their failures can be stored.
        if (failure := await self._execution.call(part)) is not None:
            return failure
        if not part.is_value_remembered:
            slot.release()
        if self._execution.on_success is None:
            return None
        self._in_callbacks += 1
        try:
            return await self._execution.keep_call(part, await self._execution.run_on_success(part))
        finally:
            self._in_callbacks -= 1

    def _give_token_back(self, unit: _Unit) -> None:
        """Keep channels that are blocked, or that wait for a replay, from using up the rate."""
        self._rate.give_back(unit.token)
        unit.token = 0.0

    # Records

    def _add_called(self, unit: _Unit) -> None:
        self._called.append(unit)
        self._has_called.set()
        self._has_backlog |= unit.batch.backlog > 1
        if len(self._called) >= _MAX_PAGE or (self._has_backlog and self._is_starved()):
            self._is_record_urgent.set()

    async def _keep_recording(self) -> None:
        recorded_at = -math.inf
        while True:
            await self._has_called.wait()
            elapsed = time.monotonic() - recorded_at
            # Skip the wait if no time has elapsed: a test may have frozen the clock, and the timer would never fire.
            if 0 < elapsed < _GATHER_SECONDS and not self._is_record_urgent.is_set():
                await wait_for_event(self._is_record_urgent, _GATHER_SECONDS - elapsed)
            recorded_at = time.monotonic()
            units = self._called[:_MAX_PAGE]
            del self._called[:_MAX_PAGE]
            if not self._called:
                self._has_backlog = False
                self._has_called.clear()
                self._is_record_urgent.clear()
            await self._record(units)

    async def _record(self, units: Sequence[_Unit]) -> None:
        results = await self._execution.record([unit.parts[0] for unit in units])
        if outage := next((each for each in results if each.failure_kind is FailureKind.OUTAGE_FOR_ALL), None):
            self._outages.failed(outage.outage or outage.reason)
        ended = []
        for unit, result in zip(units, results, strict=True):
            part = unit.parts[0]
            if not result.handled and part.events and not part.is_value_remembered:
                self._start(self._after_failed_record(unit, result))
            else:
                ended.append((unit, result))
        self._after_record(ended)

    async def _after_failed_record(self, unit: _Unit, result: LaneResult) -> None:
        try:
            result = await self._execution.keep_call(unit.parts[0], result)
        finally:
            self._after_record([(unit, result)])

    def _after_record(self, ended: Sequence[tuple[_Unit, LaneResult]]) -> None:
        # The watermark must count a shared record as one commit, even if its lanes end one by one.
        self._safeguards.committed([result.handled for _, result in ended])
        for unit, result in ended:
            if unit.recorded is not None and not unit.recorded.done():
                unit.recorded.set_result(result)
        others = [(unit, result) for unit, result in ended if unit.recorded is None]
        self._end([unit for unit, _ in others], [result for _, result in others])

    # Taken lanes

    def _enter(self, unit: _Unit) -> None:
        if not unit.is_live:
            unit.is_live = True
            self._execution.busy_lanes.enter(unit.batch.lane)

    def _begin(self, unit: _Unit) -> None:
        self._lanes.begin(unit.batch)
        self._busy += 1
        self._progress.begin()
        unit.waits_ended = self._waits_ended

    async def _end_alone(self, unit: _Unit, result: LaneResult) -> None:
        result.refund_rest(unit.batch)
        self._safeguards.committed([result.handled])
        try:
            await self._refund([result])
        finally:
            self._skip_ended_wait(result, unit.waits_ended)
            self._end([unit], [result])

    def _end(self, units: Sequence[_Unit], results: Sequence[LaneResult]) -> None:
        """Finish one transaction's results. A lane that has more checked events stays taken, and queues again."""
        self._busy -= len(units)
        for unit, result in zip(units, results, strict=True):
            self._progress.end(has_progressed=not result.is_stuck)
            # After any other outcome, the check of the later events no longer holds.
            result.keeps_lane = len(unit.parts) > 1 and result.counts == unit.parts[0].result.counts
        self._finish(*results)
        for unit, result in zip(units, results, strict=True):
            if result.keeps_lane:
                del unit.parts[0]
                unit.batch = dataclasses.replace(unit.batch, entries=unit.batch.entries[len(result.handled) :])
                self._lanes.mark_unstarted(unit.batch)
                self._queue(unit)
            else:
                self._forget(unit)
        if any(result.handled for result in results):
            self._outages.recovered()
        self._start_calls()

    def _put_back(self, units: Sequence[_Unit]) -> None:
        self._lanes.put_back([unit.batch for unit in units])
        for unit in units:
            self._forget(unit)

    def _forget(self, unit: _Unit) -> None:
        self._taken -= 1
        self._claimed.discard(unit.claim)
        if unit.is_live:
            self._execution.busy_lanes.leave(unit.batch.lane)
        self._has_room.set()

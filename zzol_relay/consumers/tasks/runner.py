"""Move a task's events through three stages that overlap: check a page of lanes, call, and record a group.

A lane stays taken through all three, but it occupies one of the ``concurrency`` slots only during its call. Under load,
the number of transactions therefore depends on time, not on the number of events.

Only plain first deliveries are checked ahead. Retries, redeliveries and anything unusual go through
``ConsumerRunner._handle`` and ``TaskExecution.run``, which count the delivery and check the inbox once a slot is free.
Those that reach the same step together share its transaction (see ``combiner``).
"""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from zzol_relay.base.background.tasks import TaskSet, start_task, wait_for_event
from zzol_relay.base.background.user_code import owned
from zzol_relay.consumers.calls.execution import postponed, unrecorded
from zzol_relay.consumers.calls.inbox import Part
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.transient_errors import is_unavailable
from zzol_relay.consumers.runner import BatchExecutor, ConsumerRunner
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch, LaneResult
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


@dataclasses.dataclass(slots=True)
class _Unit:
    """A unit of work: a taken lane. ``parts`` are its checked events, in order. Without any, it needs ``_handle``."""

    batch: LaneBatch
    claim: str = ""
    """The ID of an event without a key. No lane keeps two copies of such an event apart."""
    parts: deque[Part] = dataclasses.field(default_factory=deque)
    expires_at: float = 0.0
    is_live: bool = False
    waits_ended: int = 0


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
        self, context: ConsumerContext, shards: Sequence[ConsumerShard], execution: BatchExecutor, **others: Any
    ) -> None:
        super().__init__(context, shards, execution, **others)
        self._context = contextvars.Context()
        self._calls = TaskSet(on_error=self._outages.failed)
        self._owner: asyncio.Task[Any] | None = None
        self._free_slots = execution.concurrency
        self._pace = _Pace()
        self._ahead = 0
        self._taken = 0
        self._claimed: set[str] = set()
        self._ready: deque[_Unit] = deque()
        """The units that wait for a slot."""
        self._called: list[_Unit] = []
        """The units that wait for their record."""
        self._in_callbacks = 0
        self._max_callbacks = max(self._free_slots, _MIN_SHARED_CALLBACKS if context.consumer.shares else 0)
        self._has_backlog = False
        """Whether a unit in ``_called`` has more events in its lane."""
        self._has_room = asyncio.Event()
        self._has_ready = asyncio.Event()
        self._has_called = asyncio.Event()
        self._is_record_urgent = asyncio.Event()

    def _workers(self) -> Iterable[Callable[[], Awaitable[None]]]:
        self._context = contextvars.copy_context()
        return self._own_calls, self._keep_checking, self._keep_expiring, self._keep_drawing, self._keep_recording

    async def _own_calls(self) -> None:
        """Act as the owner of the calls (see ``user_code``): they may end only when this loop is canceled."""
        self._owner = asyncio.current_task()
        try:
            await asyncio.Event().wait()
        finally:
            await self._calls.end()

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
                await self._check(units)
            else:
                await asyncio.sleep(0)

    def _page_size(self) -> int:
        """Return how many events to check now: enough for the free slots and the lookahead, once half of it is used."""
        self._ahead = self._pace.lookahead()
        spare = len(self._ready) - self._free_slots
        is_behind = len(self._called) >= _MAX_PAGE or self._in_callbacks >= self._max_callbacks
        if is_behind or self._rate.is_wanted.is_set() or spare > self._ahead // 2:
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
                self._postpone(batch)
                continue
            if claim:
                self._claimed.add(claim)
            units.append(_Unit(batch, claim))
        self._taken += len(units)
        return units

    async def _check(self, units: Sequence[_Unit]) -> None:
        plain = [unit for unit in units if self._is_plain(unit.batch)]
        for unit in plain:
            unit.is_live = True
            self._execution.busy_lanes.enter(unit.batch.lane)
        try:
            checked = await self._execution.check_ahead([unit.batch for unit in plain]) if plain else []
        except Exception as error:
            if is_unavailable(error, has_begun=False):
                await self._back_off(units, error)
                return
            # Let each lane check for itself, which finds the one at fault.
            checked = [[] for _ in plain]
        for unit, parts in zip(plain, checked, strict=True):
            unit.parts.extend(parts)
        # Count from the end of the check, or a slow database would make every check too old to use.
        expires_at = time.monotonic() + _FRESH_SECONDS
        for unit in units:
            unit.expires_at = expires_at
            self._queue(unit)
        self._start_calls()

    def _is_plain(self, batch: LaneBatch) -> bool:
        if batch.alone or batch.timed_out_ids or batch.lane in self._execution.busy_lanes.reserved:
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
        while self._ready and self._free_slots and not self._is_ending():
            unit = self._ready[0]
            if self._stopping or time.monotonic() >= unit.expires_at:
                self._put_back([self._ready.popleft()])
                continue
            needs_token = unit.parts or self._execution.needs_token(unit.batch)
            if needs_token and not self._rate.spend():
                break
            self._ready.popleft()
            self._free_slots -= 1
            self._pace.started += 1
            call = self._call(unit) if unit.parts else self._handle_alone(unit)
            self._calls.add(start_task(call, name=f"zzol-relay-task {self.name}", context=self._context.copy()))
        if self._ready:
            self._has_ready.set()
        if len(self._ready) - self._free_slots <= self._ahead // 2:
            self._has_room.set()
        if self._has_backlog and self._is_starved():
            self._is_record_urgent.set()

    def _is_starved(self) -> bool:
        return self._free_slots > len(self._ready) and not self._lanes.ready_count

    async def _keep_drawing(self) -> None:
        while True:
            await self._rate.is_wanted.wait()
            await self._rate.refill(max(1, min(len(self._ready), self._free_slots + self._ahead)))
            self._start_calls()

    async def _handle_alone(self, unit: _Unit) -> None:
        try:
            with owned(self._is_ending):
                await self._back_off_after(await self._handle([unit.batch]))
        finally:
            self._forget(unit)
            self._free_slot()

    async def _call(self, unit: _Unit) -> None:
        part = unit.parts[0]
        if not self._execution.may_call(part.batch.entries[0]):
            self._postpone(part.batch)
            self._forget(unit)
            self._free_slot()
            return
        self._begin(unit)
        try:
            with owned(self._is_ending):
                result = await self._call_in_slot(part)
        except BaseException:
            self._end([unit], [LaneResult(part.batch, alone=True, retry_in=1.0)])
            raise
        if result is None:
            self._add_called(unit)
        else:
            await self._end_alone(unit, result)

    async def _call_in_slot(self, part: Part) -> LaneResult | None:
        """Make the call, and return the lane's result, or None if the call only has to be recorded."""
        try:
            if (error := await self._execution.call(part)) is not None:
                # Keep the slot, or calls would fail faster than their failures can be stored.
                return await self._execution.after_failure(part, error)
        finally:
            self._free_slot()
        if self._execution.on_success is None:
            return None
        self._in_callbacks += 1
        try:
            return await self._execution.run_on_success(part)
        finally:
            self._in_callbacks -= 1

    def _free_slot(self) -> None:
        self._free_slots += 1
        self._start_calls()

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
        parts = [unit.parts[0] for unit in units]
        try:
            results = await self._execution.record(parts)
        except Exception as error:
            # Each lane tries again by itself, without a second call.
            self._end(units, [unrecorded(dataclasses.replace(part.batch, alone=True), error) for part in parts])
            self._outages.failed(error)
        else:
            self._end(units, results)

    # Taken lanes

    def _begin(self, unit: _Unit) -> None:
        self._lanes.begin(unit.batch)
        self._busy += 1
        self._progress.begin()
        unit.waits_ended = self._waits_ended

    async def _end_alone(self, unit: _Unit, result: LaneResult) -> None:
        result.refund_rest(unit.batch)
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
        self._safeguards.committed([result.handled for result in results])
        self._finish(*results)
        for unit, result in zip(units, results, strict=True):
            if result.keeps_lane:
                unit.parts.popleft()
                unit.batch = dataclasses.replace(unit.batch, entries=unit.batch.entries[len(result.handled) :])
                self._lanes.mark_unstarted(unit.batch)
                self._queue(unit)
            else:
                self._forget(unit)
        if any(result.handled for result in results):
            self._outages.recovered()
        self._start_calls()

    def _postpone(self, batch: LaneBatch) -> None:
        self._lanes.release_batch(postponed(batch))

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

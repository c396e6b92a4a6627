"""Simulate the passage of time for scheduled events, recurring events and backoff.

Neither the database's clock nor the host's can be set, so each relay has a test clock, and this module shifts the
stored due times by what has passed on it. That clock stands still while consumers run, so a self-renewing 10-second
timer fires exactly three times in 30 seconds on any machine.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
import uuid
from collections import ChainMap
from collections.abc import Collection, Hashable, Mapping
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from typing import TypeVar
from unittest import mock

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.parsing.times import Duration, Moment, to_seconds, to_timeout, to_timestamp
from zzol_relay.testing import sql
from zzol_relay.testing.clock import clock_of, running_clock
from zzol_relay.testing.consuming import Progress, check_consumers, tracking_progress
from zzol_relay.testing.publishing import run_relay_once

K = TypeVar("K", bound=Hashable)

_POLL_INTERVAL_SECONDS = 0.01


def set_time(relay: Relay, moment: Moment) -> None:
    """Set the test clock, which ``relay.now()`` reads. It otherwise starts on Tuesday, 1 January 2030, at 12:00 UTC.

    Recurring events occur at their times after ``moment``. Nothing fires during this call. Retries and scheduled events
    keep the time that they have left, except that an event scheduled for a time on the test clock keeps that time.
    """
    clock_of(relay).set(datetime.fromtimestamp(to_timestamp("moment", moment), UTC))


async def pass_time(relay: Relay, seconds: Duration, *, allow_failures: bool = False, timeout: Duration = 10.0) -> None:
    """Advance time by ``seconds`` for scheduled events, recurring events and retries, without actually waiting.

    They happen in the order of their times. After each one, the relay's consumers handle what there is, so an event
    that a handler schedules also fires if it is due within ``seconds``. The next call continues where this one ended.

    ``relay.now()`` advances too, unlike ``datetime.now()`` and the database's clock. Once the test has called it,
    ``at`` and ``occurred_at`` are times on the test clock. Until then, they are relative to ``datetime.now()``.

    Args:
        relay: The relay, whether or not it has been started.
        seconds: How much time passes.
        allow_failures: Let handlers fail, so that their events are retried after their backoff, and are finally given
            up on.
        timeout: How many seconds a single step may take.

    Raises:
        AssertionError: A handler has failed, or a step has timed out.
        ConfigurationError: The relay belongs to a Django project with consumers. Use ``zzol_relay.django.testing``.
    """
    seconds = to_seconds("seconds", seconds)
    timeout = to_timeout("timeout", timeout)
    check_consumers(relay)
    process = process_of(relay)
    process.reopen()
    async with AsyncExitStack() as stack:
        stack.enter_context(running_clock())
        stack.enter_context(sql.holding_timers(process.scheduled, process.database))
        stack.enter_context(mock.patch.object(process.declared_schedules, "are_enabled", False))
        stack.enter_context(mock.patch.object(process.consumers, "holds_backoffs", True))
        timeline = _Timeline(relay, timeout)
        stack.callback(clock_of(relay).release)
        await timeline.begin()
        if process.consumers.declared:
            tracking = tracking_progress(relay, waits_for_backoff=False, allow_failures=allow_failures)
            timeline.progress = await stack.enter_async_context(tracking)
            await stack.enter_async_context(process.consumers.running())
        stack.push_async_callback(timeline.end)
        await timeline.advance(timedelta(seconds=seconds))


class _Timeline:
    """One call of ``pass_time``. All its times are on the test clock."""

    def __init__(self, relay: Relay, timeout: float) -> None:
        self._relay = relay
        self._process = process_of(relay)
        self._database = self._process.database
        self._timeout = timeout
        self.progress: Progress | None = None
        self._clock = clock_of(relay)
        self._timers: dict[bytes, datetime] = {}
        self._retries: dict[sql.Retry, datetime] = {}
        self._ended_retries: set[sql.Retry] = set()
        """A retry whose entry is gone from Redis keeps its row, and must not come up again."""
        schedules = self._process.declared_schedules.schedules
        self._occurrences = [each.cron.next_after(self._clock.recurred_until) for each in schedules]

    @property
    def _now(self) -> datetime:
        return self._clock.moment

    async def begin(self) -> None:
        """Take over the time that timers and retries have left, and keep real time from ending the retries."""
        timers, retries = await self._read()
        # Stop the clock only after reading, so that no timer seems due before its time.
        self._clock.hold_at(self._now)
        self._timers = {id_: self._clock.due_times.get(id_, self._now + timer.left) for id_, timer in timers.items()}
        self._retries = {retry: self._now + timer.left for retry, timer in retries.items()}
        await self._reschedule(dict.fromkeys(retries))

    async def advance(self, duration: timedelta) -> None:
        end = self._now + duration
        while True:
            # Handle outstanding events first, because their handlers may schedule timers or fail.
            await self._settle()
            await self._refresh()
            earliest = min([*self._timers.values(), *self._retries.values(), *self._occurrences], default=None)
            if earliest is None or earliest > end:
                break
            # Something overdue must not move the clock backward.
            self._clock.hold_at(max(self._now, earliest))
            await self._end_backoffs([retry for retry, due in self._retries.items() if due == earliest])
            firing = [id_ for id_, due in self._timers.items() if due == earliest]
            await asyncio.to_thread(sql.make_timers_due, self._database, firing)
            await self._fire([*firing, *await asyncio.to_thread(self._schedule_occurrences, earliest)])
        self._clock.hold_at(end)
        self._clock.recurred_until = end

    async def end(self) -> None:
        """Hand the timers and retries back to real time, with the time that they have left."""
        await self._refresh()
        timers = {id_: due - self._now for id_, due in self._timers.items()}
        retries = {retry: due - self._now for retry, due in self._retries.items()}
        # Restart the clock first, so that it isn't behind the database when a timer fires between calls.
        self._clock.release()
        await asyncio.to_thread(sql.move_timers, self._database, timers)
        await asyncio.to_thread(sql.move_retries, self._database, retries)
        await self._reschedule({retry: left.total_seconds() for retry, left in retries.items()})

    async def _read(self) -> tuple[dict[bytes, sql.Timer], dict[sql.Retry, sql.Timer]]:
        consumers = self._process.consumers.declared
        timers = await asyncio.to_thread(sql.read_timers, self._database)
        retries = await asyncio.to_thread(sql.read_retries, self._database, consumers)
        return timers, {retry: timer for retry, timer in retries.items() if retry not in self._ended_retries}

    async def _refresh(self) -> None:
        timers, retries = await self._read()
        self._timers = self._with_due_times(timers, ChainMap(self._clock.due_times, self._timers))
        self._retries = self._with_due_times(retries, self._retries)

    def _with_due_times(self, waiting: Mapping[K, sql.Timer], known: Mapping[K, datetime]) -> dict[K, datetime]:
        return {key: known.get(key, self._now + timer.delay) for key, timer in waiting.items()}

    async def _end_backoffs(self, retries: Collection[sql.Retry]) -> None:
        self._ended_retries.update(retries)
        await self._reschedule(dict.fromkeys(retries, 0.0))

    async def _reschedule(self, delays: Mapping[sql.Retry, float | None]) -> None:
        for runner in self._process.consumers.runners:
            own = {str(retry.event_id): delay for retry, delay in delays.items() if retry.consumer == runner.name}
            if own:
                await asyncio.wait_for(runner.reschedule_backoffs(own), self._timeout)

    def _schedule_occurrences(self, planned: datetime) -> list[bytes]:
        """Add a timer without a delay for each recurring event that occurs at this time. Return their event IDs."""
        ids = []
        for index, schedule in enumerate(self._process.declared_schedules.schedules):
            if self._occurrences[index] == planned:
                self._clock.recurred_until = planned
                self._occurrences[index] = schedule.cron.next_after(planned)
                # The usual ID depends on the time, and would be a duplicate if another test has passed the same day.
                event = dataclasses.replace(schedule.event_at(planned), event_id=uuid.uuid4())
                row = self._process.outbox.recorder.dry_run(event)
                sql.add_due_timer(self._database, row)
                ids.append(row.event_id.bytes)
        return ids

    async def _fire(self, firing: Collection[bytes]) -> None:
        """Run the scheduler until these timers have fired. It skips a timer while its channel is locked."""
        deadline = time.monotonic() + self._timeout
        while firing:
            await asyncio.to_thread(self._process.scheduled.run_once, always=True)
            waiting = await asyncio.to_thread(sql.read_timers, self._database)
            if waiting.keys().isdisjoint(firing):
                return
            if time.monotonic() >= deadline:
                raise AssertionError(
                    f"a scheduled event is not recorded after {self._timeout:g} s: an open transaction holds its"
                    " channel, or the log says why"
                )
            await asyncio.sleep(_POLL_INTERVAL_SECONDS)

    async def _settle(self) -> None:
        if self.progress is None:
            await asyncio.to_thread(run_relay_once, self._relay, timeout=self._timeout)
        else:
            await self.progress.wait(self._timeout)

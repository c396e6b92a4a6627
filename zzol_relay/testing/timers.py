"""Simulate the passage of time for scheduled events.

The database's clock can't be set, so this module shifts the events' due times instead. Its virtual clock stands still
while consumers run, so a self-renewing 10-second timer fires exactly three times in 30 seconds on any machine.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from contextlib import nullcontext
from datetime import timedelta
from unittest import mock

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.parsing.times import Duration, to_seconds, to_timeout
from zzol_relay.testing.clock import running_clock
from zzol_relay.testing.consuming import run_consumers
from zzol_relay.testing.publishing import run_relay_once
from zzol_relay.testing.sql import holding_timers, make_timers_due, move_timers, read_timers

_POLL_INTERVAL_SECONDS = 0.01


async def pass_time(relay: Relay, seconds: Duration, *, timeout: Duration = 10.0) -> None:
    """Advance time by ``seconds`` for scheduled events, without actually waiting.

    Events that become due are published in due-time order. After each one, the relay's consumers run as in
    ``run_consumers``, so an event that a handler schedules also fires if it is due within ``seconds``. Neither
    ``datetime.now()`` nor the database's clock is affected, and recurring events don't occur.

    Raises ``AssertionError`` if a handler fails, or if a single step takes longer than ``timeout`` seconds.
    """
    seconds = to_seconds("seconds", seconds)
    timeout = to_timeout("timeout", timeout)
    process = process_of(relay)
    process.reopen()
    consumers = process.consumers
    without_recurring_events = mock.patch.object(process.declared_schedules, "are_enabled", False)
    with running_clock(), holding_timers(process.scheduled, process.database), without_recurring_events:
        timers = await asyncio.to_thread(read_timers, process.database)
        due = {id_: timer.left for id_, timer in timers.items()}
        # Handle outstanding events first, because their handlers may schedule timers.
        await _deliver_and_handle(relay, timeout)
        async with consumers.running() if consumers.declared else nullcontext():
            await _step_through(relay, due, timedelta(seconds=seconds), timeout)


async def _step_through(relay: Relay, due: dict[bytes, timedelta], end: timedelta, timeout: float) -> None:
    """Fire the timers in order. ``now``, ``end`` and the ``due`` times are relative to the start of ``pass_time``."""
    database = process_of(relay).database
    now = timedelta(0)
    while True:
        timers = await asyncio.to_thread(read_timers, database)
        due = {id_: due.get(id_, now + timer.delay) for id_, timer in timers.items()}
        earliest = min(due.values(), default=timedelta.max)
        if earliest > end:
            break
        # An overdue timer must not move the virtual clock backward.
        now = max(now, earliest)
        firing = [id_ for id_, at in due.items() if at == earliest]
        await asyncio.to_thread(make_timers_due, database, firing)
        await _fire(relay, firing, timeout)
    await asyncio.to_thread(move_timers, database, {id_: at - end for id_, at in due.items()})


async def _fire(relay: Relay, firing: Collection[bytes], timeout: float) -> None:
    """Run the scheduler until these timers have fired, then deliver their events.

    This may take several passes, because the relay skips a scheduled event while its channel is locked.
    """
    process = process_of(relay)
    deadline = time.monotonic() + timeout
    while True:
        await asyncio.to_thread(process.scheduled.run_once, always=True)
        waiting = await asyncio.to_thread(read_timers, process.database)
        if waiting.keys().isdisjoint(firing):
            return await _deliver_and_handle(relay, timeout)
        if time.monotonic() >= deadline:
            raise AssertionError(
                f"a scheduled event is not recorded after {timeout:g} s: an open transaction holds its channel, or the"
                " log says why"
            )
        await asyncio.sleep(_POLL_INTERVAL_SECONDS)


async def _deliver_and_handle(relay: Relay, timeout: float) -> None:
    if process_of(relay).consumers.declared:
        await run_consumers(relay, timeout=timeout)
    else:
        await asyncio.to_thread(run_relay_once, relay, timeout=timeout)

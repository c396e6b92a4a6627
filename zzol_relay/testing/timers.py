"""Lets time pass for scheduled events.

The database's clock cannot be set, so this moves the events instead. It keeps a virtual clock, which stands still
while the consumers work. So a timer of 10 s that renews itself fires exactly three times in 30 s, on any machine.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection
from contextlib import nullcontext
from datetime import timedelta

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.testing.clock import running_clock
from zzol_relay.testing.consuming import run_consumers
from zzol_relay.testing.publishing import run_relay_once
from zzol_relay.testing.sql import holding_timers, make_timers_due, move_timers, read_timers

_POLL_INTERVAL_SECONDS = 0.01


async def pass_time(relay: Relay, seconds: float, *, timeout: float = 10.0) -> None:
    """Advance time by ``seconds`` for scheduled events, without waiting for them.

    The events that become due are published in order of due time. After each, the relay's consumers run as in
    ``run_consumers``. So an event that a handler schedules fires too, if its time is within ``seconds``. No clock
    changes: not ``datetime.now()``, and not that of the database.

    Raises ``AssertionError`` if a handler fails, or if one step takes longer than ``timeout`` seconds.
    """
    if not 0 <= seconds < math.inf:
        raise ValueError(f"seconds must be 0 or more, not {seconds!r}")
    process = process_of(relay)
    process.reopen()
    consumers = process.consumers
    with running_clock(), holding_timers(process.scheduled, process.database):
        timers = await asyncio.to_thread(read_timers, process.database)
        due = {id_: timer.left for id_, timer in timers.items()}
        # What has happened until now may still start a timer.
        await _deliver_and_handle(relay, timeout)
        async with consumers.running() if consumers.declared else nullcontext():
            await _step_through(relay, due, timedelta(seconds=seconds), timeout)


async def _step_through(relay: Relay, due: dict[int, timedelta], end: timedelta, timeout: float) -> None:
    """Fire the timers in order. ``now``, ``end`` and the times in ``due`` count from the beginning of the call."""
    database = process_of(relay).database
    now = timedelta(0)
    while True:
        timers = await asyncio.to_thread(read_timers, database)
        due = {id_: due.get(id_, now + timer.delay) for id_, timer in timers.items()}
        earliest = min(due.values(), default=timedelta.max)
        if earliest > end:
            break
        # An overdue timer does not turn the time back.
        now = max(now, earliest)
        firing = [id_ for id_, at in due.items() if at == earliest]
        await asyncio.to_thread(make_timers_due, database, firing)
        await _fire(relay, firing, timeout)
    await asyncio.to_thread(move_timers, database, {id_: at - end for id_, at in due.items()})


async def _fire(relay: Relay, firing: Collection[int], timeout: float) -> None:
    """Run the scheduler until these timers have fired.

    The relay skips a scheduled event while its channel is locked.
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

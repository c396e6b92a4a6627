"""Runs the rooms in several processes, and adds up what their clients have logged."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import resource
import time
from array import array
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from typing import Any

from loadtest.harness.hub_processes import hub_server
from loadtest.harness.measuring import percentile
from loadtest.hub.plan import Plan
from loadtest.hub.subscriber import Subscriber
from zzol_relay.embedded import RedisServer, sqlite_url
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.processes import Processes
from zzol_relay.loadtest.tally import FLAWS, tally

__all__ = ["run"]

_COUNTS = ("published", "unacknowledged", "expected", *FLAWS, "recovered", "not_recovered")
_AT_ONCE = 50
"""Connections that a process opens at the same time, and its HTTP requests."""
_SLACK = 120.0
"""Seconds for a process to start, and to count."""


@dataclasses.dataclass(slots=True)
class _Share:
    """What one process has found. ``cpu`` is the share of a core that it used."""

    cpu: float
    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    errors: Counter[str] = dataclasses.field(default_factory=Counter)
    latencies: array[float] = dataclasses.field(default_factory=lambda: array("f"))


def run(plan: Plan) -> dict[str, Any]:
    """The result, as JSON. Without targets, starts a hub. Raises ``PlanError`` if a client cannot enter its room."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most_files != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with contextlib.ExitStack() as exits:
        if not plan.targets:
            redis, server = exits.enter_context(RedisServer()), exits.enter_context(Processes())
            server.start(1, hub_server, sqlite_url(redis.directory), redis.url)
            plan = dataclasses.replace(plan, targets=(f"ws://127.0.0.1:{server.receive(_SLACK)[0]}/",))
        clients = exits.enter_context(Processes())
        clients.start(plan.processes, _process, plan)
        for problem in clients.receive(_SLACK + plan.patience * (1 + plan.rooms * plan.subscribers // _AT_ONCE)):
            if problem:
                raise PlanError(f"A client could not subscribe ({problem}). Check --target, --stream and --secret.")
        shares: list[_Share] = clients.ask("go", plan.seconds + plan.patience + _SLACK)
    counts = {name: sum(share.counts[name] for share in shares) for name in _COUNTS}
    latencies = sorted(latency for share in shares for latency in share.latencies)
    return {
        "exact": counts["published"] > 0 and not any(counts[flaw] for flaw in FLAWS),
        "clients": plan.rooms * plan.subscribers,
        "planned": round(plan.rooms * plan.publishers * plan.rate * plan.seconds),
        **counts,
        "deliveries_per_s": round(len(latencies) / plan.seconds),
        **{
            f"{name}_ms": round(percentile(latencies, share), 2) if latencies else None
            for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
        },
        "client_cpu": round(max(share.cpu for share in shares), 2),
        "errors": dict(sum((share.errors for share in shares), Counter[str]()).most_common(10)),
    }


def _process(pipe: Connection, number: int, plan: Plan) -> None:
    with contextlib.suppress(EOFError, KeyboardInterrupt):
        asyncio.run(_drive(pipe, number, plan))


async def _drive(pipe: Connection, number: int, plan: Plan) -> None:
    """Sends why its clients could not enter, or an empty text. At "go" they act, and it sends the ``_Share``."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_AT_ONCE))
    rooms = [
        [Subscriber(plan, room, seat) for seat in range(plan.subscribers)]
        for room in range(number, plan.rooms, plan.processes)
    ]
    everybody = [subscriber for room in rooms for subscriber in room]
    try:
        pipe.send(await _enter(everybody))
        # Otherwise the collector's pauses would count as latency.
        gc.freeze()
        await asyncio.to_thread(pipe.recv)
        cpu = time.process_time()
        await asyncio.gather(*(subscriber.act() for subscriber in everybody))
        share = _Share((time.process_time() - cpu) / plan.seconds)
        deadline = time.monotonic() + plan.patience
        while True:
            await asyncio.sleep(0.5)
            if time.monotonic() > deadline or all(_has_caught_up(room) for room in rooms):
                break
        for room in rooms:
            for subscriber in room:
                share.counts.update(subscriber.counts, published=len(subscriber.acknowledged))
                share.errors.update(subscriber.errors)
                share.latencies.extend(subscriber.latencies)
                for publisher, received in zip(room, subscriber.received, strict=False):
                    share.counts.update(tally(publisher.acknowledged, received))
        pipe.send(share)
    finally:
        await asyncio.gather(*(subscriber.client.disconnect() for subscriber in everybody))


async def _enter(everybody: list[Subscriber]) -> str:
    for start in range(0, len(everybody), _AT_ONCE):
        some = everybody[start : start + _AT_ONCE]
        try:
            await asyncio.gather(*(subscriber.enter() for subscriber in some))
        except TimeoutError:
            return next((error for subscriber in some for error in subscriber.errors), "no answer")
    return ""


def _has_caught_up(room: list[Subscriber]) -> bool:
    return all(
        publisher.acknowledged[-1] in reversed(received)
        for subscriber in room
        for publisher, received in zip(room, subscriber.received, strict=False)
        if publisher.acknowledged
    )

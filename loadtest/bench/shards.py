"""Measure how the CPU cost of reading grows with the number of shards, for both the reader and Redis."""

from __future__ import annotations

import asyncio
import functools
import statistics
import threading
import time
from collections.abc import Sequence
from typing import Any

import redis

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.servers import Services
from zzol_relay import Entry, Settings, Stream, Subscription
from zzol_relay.subscriptions.subscription import Feed

__all__ = ["BENCHMARK"]

_SHARDS = (1, 4, 16, 64, 256, 1024)
_AT_ONCE = {"single": 1, "burst": 50}


def _redis_seconds(client: redis.Redis) -> float:
    used: Any = client.info("cpu")
    return float(used["used_cpu_sys"] + used["used_cpu_user"])


async def _measure(url: str, shards: int, writes: int) -> dict[str, float]:
    """Return the CPU microseconds per event. The Redis figures include writing the event."""
    feed = Feed(Settings.load({}, redis_url=url, redis_timeout=10), Stream(name="room", shards=shards), lambda _: None)
    arrived = threading.Semaphore(0)
    awaited = 0

    def listen(stream: str, entries: Sequence[Entry]) -> None:
        nonlocal awaited
        awaited -= len(entries)
        if not awaited:
            arrived.release()

    def write(client: redis.Redis, at_once: int) -> None:
        nonlocal awaited
        for first in range(0, writes * at_once, at_once):
            awaited = at_once
            with client.pipeline(transaction=False) as pipeline:
                for number in range(first, first + at_once):
                    pipeline.xadd(feed.keys[number % shards], {"id": number, "type": "tap", "data": "x" * 200})
                pipeline.execute()
            if not arrived.acquire(timeout=30):
                raise RuntimeError(f"{awaited} events did not arrive")

    figures = {}
    with redis.Redis.from_url(url) as client:
        client.flushall()
        async with Subscription(feed, [listen], batch=True):
            for name, at_once in _AT_ONCE.items():
                server, reader = _redis_seconds(client), time.thread_time()
                await asyncio.to_thread(write, client, at_once)
                figures[f"{name}.reader_us"] = (time.thread_time() - reader) * 1e6 / writes / at_once
                figures[f"{name}.redis_us"] = (_redis_seconds(client) - server) * 1e6 / writes / at_once
    return figures


def _run(services: Services, options: Options) -> Results:
    rounds, writes = options.rounds or options.choose(1, 5), options.choose(5, 200)

    def measure(shards: int) -> dict[str, float]:
        return asyncio.run(_measure(services.redis_url, shards, writes))

    variants = {str(shards): functools.partial(measure, shards) for shards in _SHARDS}
    found = interleave(variants, rounds=rounds, warmup=options.choose(0, 1))
    many, one = ([each["single.reader_us"] for each in found[name]] for name in ("64", "1"))
    return Results(
        settings={"rounds": rounds, "writes_per_round": writes, "at_once": _AT_ONCE},
        variants={
            name: {figure: statistics.median(each[figure] for each in results) for figure in results[0]}
            for name, results in found.items()
        },
        targets={"growth": Target(median_ratio(many, one), "at most", 2.5)},
    )


BENCHMARK = Benchmark(
    "shards",
    "what reading costs, by the number of shards",
    _run,
    {str(shards): f"a subscription reads {shards} shard(s)" for shards in _SHARDS},
)

"""The cost of publishing direct events (no outbox), compared with plain ("bare") redis-py pipelines."""

from __future__ import annotations

import asyncio
import statistics
import time
import uuid
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

import orjson
import redis.asyncio

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.servers import Services
from zzol_relay import Event, Relay, Settings, Stream

__all__ = ["BENCHMARK"]

_PIPELINE = 100
_SINGLE_CALLS = 500


def _data(number: int) -> dict[str, Any]:
    return {"player": "ann", "taps": 3, "number": number}


def _entry(number: int) -> dict[Any, Any]:
    """Build an entry by hand, with the same fields as the relay's entries."""
    return {
        "specversion": "1.0",
        "id": str(uuid.uuid4()),
        "type": "tap",
        "source": "bench",
        "time": datetime.now(UTC).isoformat(),
        "datacontenttype": "application/json",
        "schemaversion": "1",
        "subject": f"room:r{number % 50}",
        "data": orjson.dumps(_data(number)),
    }


def _event(number: int, once: bool = False) -> Event:
    return Event(f"room:r{number % 50}", "tap", _data(number), event_id=uuid.uuid4() if once else None)


async def _bare(client: redis.asyncio.Redis, count: int, ready: bool) -> None:
    """The baseline: pipelined XADDs. With ``ready``, it reuses one prebuilt entry."""
    entry = _entry(0)
    for start in range(0, count, _PIPELINE):
        pipeline = client.pipeline(transaction=False)
        for number in range(start, start + _PIPELINE):
            pipeline.xadd("bench:bare", entry if ready else _entry(number))
        await pipeline.execute()


async def _publish(relay: Relay, count: int, once: bool) -> None:
    for start in range(0, count, _PIPELINE):
        await asyncio.gather(
            *(relay.publish(_event(number, once), once=once) for number in range(start, start + _PIPELINE))
        )


async def _publish_soon(relay: Relay, count: int) -> None:
    for start in range(0, count, _PIPELINE):
        for number in range(start, start + _PIPELINE - 1):
            relay.publish_soon(_event(number))
        await relay.publish(_event(start))


async def _one_by_one(publish: Callable[[int], Awaitable[object]]) -> list[float]:
    """Call ``publish`` sequentially, and return each call's duration in milliseconds."""
    times = []
    for number in range(_SINGLE_CALLS):
        started = time.perf_counter()
        await publish(number)
        times.append((time.perf_counter() - started) * 1000)
    return times


def _run(services: Services, options: Options) -> Results:
    """Measure publishing to one shard from a single event loop."""
    rounds = options.rounds or options.choose(1, 15)
    count = options.choose(400, 20_000)
    # The relay is never started, because direct events don't involve the database.
    settings = Settings.load({}, redis_url=services.redis_url, source="bench")
    relay = Relay(services.engine, [Stream(name="room")], settings=settings, worker=False)
    client = redis.asyncio.Redis.from_url(services.redis_url)
    with asyncio.Runner() as runner:

        def rate(work: Callable[[], Awaitable[None]]) -> Callable[[], float]:
            async def measure() -> float:
                # Begin with empty streams, so that trimming costs all variants the same.
                await client.delete("bench:bare", "zzol:{room:0}")
                started = time.perf_counter()
                await work()
                return count / (time.perf_counter() - started)

            return lambda: runner.run(measure())

        rates = interleave(
            {
                "bare": rate(lambda: _bare(client, count, ready=False)),
                "ready": rate(lambda: _bare(client, count, ready=True)),
                "publish": rate(lambda: _publish(relay, count, once=False)),
                "soon": rate(lambda: _publish_soon(relay, count)),
                "once": rate(lambda: _publish(relay, count, once=True)),
            },
            rounds=rounds,
        )
        bare_singles = runner.run(_one_by_one(lambda n: client.xadd("bench:bare", _entry(n))))
        singles = runner.run(_one_by_one(lambda n: relay.publish(_event(n))))
        runner.run(relay._process.realtime.close())
        runner.run(client.aclose())
    relay.stop()
    return Results(
        settings={"rounds": rounds, "events_per_round": count, "pipeline": _PIPELINE},
        variants={name: {"per_s": statistics.median(each), "best_per_s": max(each)} for name, each in rates.items()},
        targets={
            "ratio_to_bare": Target(median_ratio(rates["publish"], rates["bare"]), "at least", 0.6),
            "soon_ratio_to_bare": Target(median_ratio(rates["soon"], rates["bare"]), "at least", 0.8),
        },
        figures={
            "per_s": statistics.median(rates["publish"]),
            "bare_per_s": statistics.median(rates["bare"]),
            "ratio_to_ready": median_ratio(rates["publish"], rates["ready"]),
            "once_per_s": statistics.median(rates["once"]),
            "single_p50_ms": percentile(singles, 0.5),
            "single_p99_ms": percentile(singles, 0.99),
            "bare_single_p50_ms": percentile(bare_singles, 0.5),
        },
    )


BENCHMARK = Benchmark(
    "publish",
    "what publishing without a database change costs, beside a plain pipeline",
    _run,
    {
        "bare": f"redis-py pipelines of {_PIPELINE} XADDs, each entry's id, time and JSON made by hand",
        "ready": "the same of one entry made beforehand: no id, no time, no JSON",
        "publish": f"{_PIPELINE} publish() at once, each awaited by a task of its own",
        "soon": f"{_PIPELINE - 1} publish_soon() and one publish(), which is answered last",
        "once": f"as publish, with once=True: {_PIPELINE} runs of the script a pipeline",
    },
)

"""Measure how clients that never read affect the server's memory and other clients' latency."""

from __future__ import annotations

import threading
import time

import redis

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.hub_processes import clients, hub_server, publish, receive_all, require_exactly_once, server_usage
from loadtest.harness.servers import Services
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_NON_READERS = 10
_MESSAGE_BYTES = 2000
_RATE = 1000.0


def _run(services: Services, options: Options) -> Results:
    """Publish 2 MB/s to one room, with and without clients that never read."""
    seconds = options.seconds or options.choose(2.0, 60.0)
    readers = options.choose(10, 90)
    with redis.Redis.from_url(services.redis_url) as admin:
        variants = {
            # This variant is only the baseline, so half the time is enough.
            "calm": _measure(services, admin, readers, 0, seconds / 2, options.quick),
            "slow": _measure(services, admin, readers, _NON_READERS, seconds, options.quick),
        }
    calm, slow = variants["calm"], variants["slow"]
    return Results(
        settings={
            "rounds": 1, "seconds": seconds, "bytes_per_s": _RATE * _MESSAGE_BYTES, "message_bytes": _MESSAGE_BYTES,
            "clients": readers + _NON_READERS, "deaf": _NON_READERS,
        },
        variants=variants,
        targets={
            "rss_growth_mib": Target(slow["rss_growth_mib"], "at most", 30.0),
            "p99_ratio": Target(slow["p99_ms"] / calm["p99_ms"], "at most", 2.0),
            "not_gone": Target(_NON_READERS - slow["gone"], "at most", 0.0),
        },
        figures={"p99_ms": slow["p99_ms"]},
    )  # fmt: skip


def _measure(
    services: Services, admin: redis.Redis, readers: int, deaf: int, seconds: float, quick: bool
) -> dict[str, float]:
    admin.flushall()
    with Processes() as server, Processes() as reading, Processes() as ignoring:
        server.start(1, hub_server, services.database_url, services.redis_url)
        port = server.receive(30.0)[0]
        reading.start(1, clients, port, readers, 1, 0)
        reading.receive(60.0)
        if deaf:
            ignoring.start(1, clients, port, deaf, 1, deaf)
            ignoring.receive(60.0)
        time.sleep(0.5)
        messages = int(_RATE * seconds)
        usages = [server_usage(server)]
        # In a quick run, wait for the readers between batches. Otherwise, on a busy machine, the hub would disconnect
        # them as slow clients too.
        step = 250 if quick else messages
        for sent in range(0, messages, step):
            deadline = time.monotonic() + 30.0
            while sum(reading.ask("count")) < sent * readers and time.monotonic() < deadline:
                time.sleep(0.01)
            publisher = threading.Thread(
                target=publish, args=(admin, min(step, messages - sent), 1, _RATE, _MESSAGE_BYTES)
            )
            publisher.start()
            while publisher.is_alive():
                publisher.join(0.1)
                usages.append(server_usage(server))
        received = receive_all(reading, messages * readers, 30.0)
        # Take a final sample, because the server may have been lagging behind the publisher.
        usages.append(server_usage(server))
        require_exactly_once(reading, received, messages * readers)
    return {
        "rss_growth_mib": (max(usage.resident_kib for usage in usages) - usages[0].resident_kib) / 1024,
        "p50_ms": received.percentile(0.5),
        "p99_ms": received.percentile(0.99),
        "gone": float(usages[-1].dropped),
    }


BENCHMARK = Benchmark(
    "slow",
    "clients that never read: the server's growth, the others' latency",
    _run,
    {"calm": "clients of one room, all of which read", "slow": f"the same, and {_NON_READERS} clients that never read"},
)

"""What it costs to deliver a message to a client: CPU, latency, and memory per connection."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import redis

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.big_rooms import beside_a_big_room, with_hidden_hands
from loadtest.harness.hub_processes import (
    EVENTS,
    HTTP_STREAM,
    JSON,
    PLAIN,
    PROTOBUF,
    SSE,
    Dialect,
    broadcast_server,
    clients,
    http_server,
    hub_server,
    loop_name,
    publish,
    receive_all,
    require_exactly_once,
    server_usage,
)
from loadtest.harness.measuring import median_ratio
from loadtest.harness.servers import Services
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK", "measure"]

_MESSAGE_BYTES = 130
_PACED_DELIVERIES_PER_SECOND = 5000
"""Rate of the paced phase, which follows a phase at full speed."""
_SERVERS: dict[str, tuple[Callable[..., None], Dialect]] = {
    "hub": (hub_server, JSON),
    "protobuf": (hub_server, PROTOBUF),
    "broadcast": (broadcast_server, PLAIN),
    "http_stream": (http_server, HTTP_STREAM),
    "sse": (http_server, SSE),
    "events": (http_server, EVENTS),
}
_OVER_HTTP = ("http_stream", "sse", "events")


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    seconds = options.seconds or options.choose(0.1, 10.0)
    count, rooms, messages = options.choose((20, 5, 200), (500, 50, 10_000))
    found: dict[str, list[dict[str, float]]] = {name: [] for name in _SERVERS}
    with redis.Redis.from_url(services.redis_url) as admin:
        for _ in range(rounds):
            for name, server in _SERVERS.items():
                admin.flushall()
                found[name].append(measure(services, admin, *server, count, rooms, messages, seconds))
        found |= with_hidden_hands(services, admin, options)
        found |= beside_a_big_room(services, admin, options)
    variants = {
        name: {key: statistics.median(one[key] for one in each) for key in each[0]} for name, each in found.items()
    }
    hub = variants["hub"]

    def ratio(key: str, name: str, baseline: str) -> float:
        return median_ratio([one[key] for one in found[name]], [one[key] for one in found[baseline]])

    def to_broadcast(key: str) -> float:
        return ratio(key, "hub", "broadcast")

    def http_to_websocket(key: str) -> float:
        """Return the cost of the most expensive HTTP transport relative to WebSockets."""
        return max(ratio(key, name, "hub") for name in _OVER_HTTP)

    return Results(
        settings={
            "rounds": rounds, "clients": count, "rooms": rooms, "messages": messages, "message_bytes": _MESSAGE_BYTES,
            "loop": loop_name(), "paced_deliveries_per_s": _PACED_DELIVERIES_PER_SECOND, "paced_seconds": seconds,
        },
        variants=variants,
        targets={
            "cpu_us_per_delivery_ratio_to_broadcast": Target(to_broadcast("cpu_us_per_delivery"), "at most", 0.7),
            "paced.cpu_us_per_delivery_ratio_to_broadcast": Target(
                to_broadcast("paced.cpu_us_per_delivery"), "at most", 1.8
            ),
            "cpu_us_per_delivery": Target(hub["cpu_us_per_delivery"], "at most", 15.0),
            "paced.cpu_us_per_delivery": Target(hub["paced.cpu_us_per_delivery"], "at most", 120.0),
            "paced.p99_ms": Target(hub["paced.p99_ms"], "at most", 12.0),
            "kib_per_conn": Target(hub["kib_per_conn"], "at most", 21.0),
            "http.cpu_ratio_to_websocket": Target(http_to_websocket("cpu_us_per_delivery"), "at most", 1.5),
            "http.paced_cpu_ratio_to_websocket": Target(http_to_websocket("paced.cpu_us_per_delivery"), "at most", 1.5),
            "http.memory_ratio_to_websocket": Target(http_to_websocket("kib_per_conn"), "at most", 2.0),
            "per_user.cpu_ratio_to_no_rule": Target(
                ratio("cpu_us_per_delivery", "per_user", "no_rule"), "at most", 1.2
            ),
            "big_room.small_p95_ratio_to_at_once": Target(ratio("small.p95_ms", "in_turns", "at_once"), "at most", 0.2),
        },
        figures={
            "deliveries_per_s": hub["deliveries_per_s"],
            "big_room.cpu_ratio_to_at_once": ratio("cpu_us_per_delivery", "in_turns", "at_once"),
            "paced.p50_ms": hub["paced.p50_ms"],
            "protobuf.cpu_us_per_delivery": variants["protobuf"]["cpu_us_per_delivery"],
        },
    )  # fmt: skip


def measure(
    services: Services,
    admin: redis.Redis,
    target: Callable[..., None],
    dialect: Dialect,
    count: int,
    rooms: int,
    messages: int,
    seconds: float,
) -> dict[str, float]:
    """Measure the server ``target`` with ``count`` clients.

    First send ``messages`` messages at full speed, then send at a fixed rate for ``seconds``.
    """
    with Processes() as server, Processes() as players:
        server.start(1, target, services.database_url, services.redis_url)
        port = server.receive(30.0)[0]
        before = server_usage(server)
        players.start(1, clients, port, count, rooms, 0, dialect)
        players.receive(60.0)
        # Give handshake objects time to be freed, so that we measure the memory of idle connections.
        time.sleep(min(seconds, 1.0))
        after = server_usage(server)

        def deliver(messages: int, rate: float) -> dict[str, float]:
            wanted = messages * count // rooms
            cpu, started = server_usage(server).cpu, time.perf_counter()
            publish(admin, messages, rooms, rate, _MESSAGE_BYTES, dialect)
            received = receive_all(players, wanted, 60.0)
            require_exactly_once(players, received, wanted)
            return {
                "cpu_us_per_delivery": (server_usage(server).cpu - cpu) / wanted * 1e6,
                "deliveries_per_s": wanted / (received.finished - started),
                "p50_ms": received.percentile(0.5),
                "p99_ms": received.percentile(0.99),
            }

        deliver(4 * rooms, 200.0)
        fast = deliver(messages, 0.0)
        rate = _PACED_DELIVERIES_PER_SECOND * rooms / count
        paced = deliver(int(rate * seconds), rate)
    del paced["deliveries_per_s"]
    return {
        **fast,
        **{f"paced.{name}": value for name, value in paced.items()},
        "kib_per_conn": (after.resident_kib - before.resident_kib) / count,
    }


BENCHMARK = Benchmark(
    "fanout",
    "what a delivery costs: CPU, latency, memory a connection",
    _run,
    {
        "hub": "the hub with JSON clients; websockets' asyncio server",
        "protobuf": "the same with Protobuf clients",
        "broadcast": "XREAD by hand, websockets.broadcast of the bare data; the same server",
        "http_stream": "the hub with clients of /connection/http_stream; the listener of serve",
        "sse": "the same with /connection/sse",
        "events": "the same with /connection/events",
        "per_user": "four players with hidden hands, and 1,000 spectators",
        "no_rule": "the same events without the rule per_user",
        "in_turns": "a small room beside one with 5,000 spectators",
        "at_once": "the same, if the hub wrote to all spectators at once",
    },
)

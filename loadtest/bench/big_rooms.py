"""The big-room scenarios of ``bench fanout``. Each returns per-round figures for its two variants."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import redis

from loadtest.bench.benchmark import Options
from loadtest.harness.hub_processes import (
    JSON,
    Dialect,
    Received,
    big_room_server,
    clients,
    publish,
    receive_all,
    require_exactly_once,
    server_usage,
)
from loadtest.harness.servers import Services
from zzol_relay.loadtest.player_group import allow_open_files
from zzol_relay.loadtest.processes import Processes

__all__ = ["beside_a_big_room", "with_hidden_hands"]

Rounds = dict[str, list[dict[str, float]]]

_MESSAGE_BYTES = 130
_PLAYERS = 4
_HANDS = b',"hands":{"p0":[7,9,11],"p1":[2,3,4],"p2":[5,6,8],"p3":[1,10,12]}}'
_RATE = 100
_BIG_EVERY = 50
"""One in this many events goes to the big room: two per second."""


def with_hidden_hands(services: Services, admin: redis.Redis, options: Options) -> Rounds:
    """Measure the CPU cost of the ``per_user`` rule.

    Two hubs, one with the rule and one without, receive the same events simultaneously, so noise affects both equally.
    """
    spectators, events, rounds = options.choose((20, 4, 1), (1000, 10, 5))
    members = _PLAYERS + spectators
    found: Rounds = {"per_user": [], "no_rule": []}
    admin.flushall()
    with ExitStack() as stack:
        servers = {}
        audiences = {}
        for name, field in (("per_user", "hands"), ("no_rule", None)):
            servers[name], port = _start_server(stack, services, field, in_turns=True)
            audiences[name] = _connect(stack, port, members, JSON)
        for _ in range(rounds):
            before = {name: server_usage(server).cpu for name, server in servers.items()}
            publish(admin, events, 1, 10.0, _MESSAGE_BYTES, JSON._replace(entry=_entry_with_hands))
            for name, server in servers.items():
                _receive(audiences[name], events * members)
                cpu = server_usage(server).cpu - before[name]
                found[name].append({"cpu_us_per_delivery": cpu / (events * members) * 1e6})
    return found


def beside_a_big_room(services: Services, admin: redis.Redis, options: Options) -> Rounds:
    """Measure the latency in a small room while the same hub serves a big one."""
    spectators, big_events, rounds = options.choose((250, 1, 1), (5000, 4, 3))
    small_events = big_events * (_BIG_EVERY - 1)
    deliveries = big_events * spectators + small_events * _PLAYERS
    found: Rounds = {"in_turns": [], "at_once": []}
    for name, figures in found.items():
        admin.flushall()
        with ExitStack() as stack:
            server, port = _start_server(stack, services, None, in_turns=name == "in_turns")
            players = _connect(stack, port, _PLAYERS, JSON._replace(hello=_enter_small_room))
            big_room_clients = _connect(stack, port, spectators, JSON)
            for _ in range(rounds):
                before = server_usage(server).cpu
                publish(
                    admin,
                    big_events * _BIG_EVERY,
                    1,
                    _RATE,
                    _MESSAGE_BYTES,
                    JSON._replace(entry=_entry_for_either_room),
                )
                small = _receive(players, small_events * _PLAYERS)
                big = _receive(big_room_clients, big_events * spectators)
                figures.append({
                    "cpu_us_per_delivery": (server_usage(server).cpu - before) / deliveries * 1e6,
                    "small.p95_ms": small.percentile(0.95),
                    "big.p95_ms": big.percentile(0.95),
                })  # fmt: skip
    return found


def _start_server(stack: ExitStack, services: Services, field: str | None, *, in_turns: bool) -> tuple[Processes, int]:
    # The usual limit of 1,024 open files is too low. The server and client processes inherit the raised limit.
    allow_open_files()
    server = stack.enter_context(Processes())
    server.start(1, big_room_server, services.database_url, services.redis_url, field, in_turns)
    return server, server.receive(30.0)[0]


def _connect(stack: ExitStack, port: int, count: int, dialect: Dialect) -> Processes:
    audience = stack.enter_context(Processes())
    audience.start(1, clients, port, count, 1, 0, dialect)
    audience.receive(120.0)
    return audience


def _receive(audience: Processes, wanted: int) -> Received:
    received = receive_all(audience, wanted, 60.0)
    require_exactly_once(audience, received, wanted)
    return received


def _entry_with_hands(room: str, number: int, data: bytes) -> dict[Any, Any]:
    return JSON.entry(room, number, data.removesuffix(b"}") + _HANDS)


def _entry_for_either_room(room: str, number: int, data: bytes) -> dict[Any, Any]:
    return JSON.entry("small" if number % _BIG_EVERY else room, number, data)


def _enter_small_room(channel: bytes) -> bytes:
    assert JSON.hello is not None
    return JSON.hello(b"room:small")

"""In the benchmarks' delivery checks, a duplicate doesn't make up for a loss."""

import uuid
from types import SimpleNamespace

import pytest
import redis
from sqlalchemy import select

from loadtest.bench.adapters_process import _Deliveries
from loadtest.bench.end_to_end_deployment import _mismatches
from loadtest.bench.outbox_rows import require_published_once
from loadtest.harness.hub_processes import Received, require_exactly_once
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.outbox import record
from tests.support.requirements import require_module


def test_handler_rows_are_compared_by_id():
    committed = [("r0", 1), ("r1", 1)]
    assert _mismatches(committed, reversed(committed)) == 0
    assert _mismatches(committed, [("r1", 1), ("r1", 1)]) == 2


def test_a_client_of_the_hub_gets_no_message_twice():
    clients = SimpleNamespace(ask=lambda *_: [[("r0", [1, 2]), ("r0", [1, 1])]])
    with pytest.raises(RuntimeError, match="duplicates: 1"):
        require_exactly_once(clients, Received(4, []), 4)


async def test_the_adapters_deliveries_are_counted_for_each_socket():
    deliveries = _Deliveries(sockets=2)
    for _ in range(2):
        deliveries.add(0, {"number": 0, "at": 0.0})
    assert (await deliveries.take(1)).lost_or_repeated == 2


def test_taps_are_counted_for_each_player():
    require_module("picows")
    require_module("uvloop")
    from loadtest.bench.tap_players import ROOM, Taps, _count_duplicates

    received = [[1.0, 1.0], [], *[[1.0]] * (ROOM - 2)]
    players = [SimpleNamespace(channel="room:a", tapped=[], received=each) for each in received]
    players[0].tapped = [1.0000001]
    taps = Taps(sent=[1.0], seen=[(1.0, 0.0)] * ROOM, duplicates=_count_duplicates(players))
    assert (taps.missing, taps.surplus) == (1, 1)


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_stream_entries_are_compared_with_the_outbox(producer, engine, redis_server):
    record(producer, engine, count=2)
    with engine.connect() as connection:
        first, second = (str(uuid.UUID(bytes=id)) for id in connection.scalars(select(TABLES.outbox.c.event_id)))
    with redis.Redis.from_url(redis_server.url) as client:
        for key, id in (("right", first), ("right", second), ("wrong", first), ("wrong", first)):
            client.xadd(key, {"id": id})
        require_published_once(engine, TABLES, client, ["right"])
        with pytest.raises(RuntimeError, match="missing events: 1, extra entries: 1"):
            require_published_once(engine, TABLES, client, ["wrong"])

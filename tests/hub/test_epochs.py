"""A position holds only while Redis has lost nothing. Offset 0 without an epoch is the start of the stream."""

import asyncio

import pytest

from tests.support.hub import add, key
from tests.support.outbox import execute
from tests.support.restorable_redis import restorable_redis
from tests.support.timeouts import relaxed_settings
from zzol_relay import Stream
from zzol_relay.hub.redis.history import HistoryReader

FROM_THE_START = {"recover": True, "flag": 2}
"""What ``getState`` sends for offset 0 and an empty epoch."""


@pytest.fixture
def older():
    with restorable_redis() as older:
        yield older


@pytest.mark.parametrize("crashes", [1, 2])
async def test_redis_returns_with_a_copy_that_has_the_epoch_of_the_client(crashes, older, serve):
    def publish(*data):
        with older.client() as client:
            add(client, "A", *data)

    settings = {"redis_url": older.server.url}
    server = await serve(settings=settings)
    away, stays = await server.peer("A"), await server.peer("A")
    publish("in the copy")
    await away.has("in the copy")
    await away.cut()
    older.save()
    publish(1, 2, 3, 4, 5)
    await stays.has("in the copy", 1, 2, 3, 4, 5)
    if crashes == 2:
        await asyncio.to_thread(older.come_back)
        await stays.push()
    # No running process knows what the copy lacks.
    await server.hub.stop()
    await asyncio.to_thread(older.come_back)
    publish(6)
    back = await (await serve(settings=settings)).peer(like=away)
    assert ((await back.subscribe_retrying())["recovered"], back.data) == (False, [])


async def test_the_history_of_a_restarted_redis_is_in_a_new_epoch_before_anybody_else_asks(older):
    settings = relaxed_settings(redis_url=older.server.url)
    reader = HistoryReader(settings, key("A"), lambda entry: entry)
    epoch = await reader.epoch()
    older.save()
    reader.disconnect()
    await asyncio.to_thread(older.come_back)
    history = await reader.read("A", "0-0")
    await reader.close()
    assert history.epoch != epoch


async def test_a_stream_that_was_deleted_while_no_server_ran_is_a_loss(serve, redis_client):
    server = await serve()
    peer = await server.peer("A")
    add(redis_client, "A", 1)
    await peer.has(1)
    await server.hub.stop()
    last = add(redis_client, "A", 2)[0]
    redis_client.delete(key("A"))
    redis_client.xadd(key("A"), {"subject": "room:A", "data": 3}, f"{int(last.partition('-')[0]) + 1}-0")
    back = await (await serve()).peer(like=peer)
    assert not (await back.subscribe())["recovered"]


@pytest.fixture
def worker(sqlite_engine, make_relay):
    return make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False)


@pytest.mark.extended
@pytest.mark.parametrize("worker_has_run", [False, True])
@pytest.mark.parametrize("before", [(), (1, 2)])
async def test_offset_0_without_an_epoch_is_the_start_of_the_stream(
    before, worker_has_run, worker, serve, redis_client
):
    if worker_has_run:
        worker.run_once()
    add(redis_client, "A", *before)
    server = await serve()
    peer = await server.peer()
    assert (await peer.subscribe(**FROM_THE_START)).get("recovered")
    add(redis_client, "A", 3)
    await peer.has(*before, 3)
    assert (await (await server.peer(like=peer)).subscribe())["recovered"]
    for wrong in ({"epoch": "_"}, {"offset": 1}):
        assert (await (await server.peer()).subscribe(**FROM_THE_START, **wrong))["code"] == 112


@pytest.mark.extended
@pytest.mark.parametrize("why", ["trimmed", "restarted", "emptied", "emptied, and the worker has noticed"])
async def test_a_stream_that_is_not_complete_is_not_recovered_from_the_start(
    why, older, sqlite_engine, make_relay, serve
):
    settings = {"redis_url": older.server.url}
    worker = make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False, **settings)
    worker.run_once()
    with older.client() as client:
        older.save()
        add(client, "A", 1, 2)
        if why == "trimmed":
            client.xtrim(key("A"), maxlen=1, approximate=False)
        elif why == "restarted":
            await asyncio.to_thread(older.come_back)
        else:
            client.flushall()
    if why.endswith("noticed"):
        worker.run_once()
    server = await serve(settings=settings)
    peer = await server.peer()
    assert (await peer.subscribe(**FROM_THE_START)).get("recovered") is False
    await peer.has(*([2] if why == "trimmed" else []))
    await peer.leave()
    position = await server.hub.history("room:A")
    assert (await peer.subscribe(**FROM_THE_START, offset=position["offset"], epoch=position["epoch"]))["recovered"]


async def test_while_the_database_fails_a_client_from_the_start_tries_again(serve, sqlite_engine):
    peer = await (await serve()).peer()
    execute(sqlite_engine, "ALTER TABLE zzol_relay_shard RENAME COLUMN epoch TO away")
    assert (await peer.subscribe(**FROM_THE_START)).get("temporary")
    execute(sqlite_engine, "ALTER TABLE zzol_relay_shard RENAME COLUMN away TO epoch")
    assert (await peer.subscribe(**FROM_THE_START)).get("recovered")

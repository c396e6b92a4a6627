"""A snapshot is not saved if Redis has changed since its writer looked."""

from contextlib import closing

import pytest

from tests.support.timeouts import relaxed_settings
from zzol_relay import stream_keys
from zzol_relay.projections.redis.store import Header, ProjectionStore

(KEY,) = stream_keys("zzol", "room", 1)


@pytest.fixture
async def store(redis_server):
    with closing(ProjectionStore(relaxed_settings(redis_url=redis_server.url), "logs", 1)) as store:
        yield store


async def save_first_snapshot(store, epoch, states):
    return await store.save(KEY, Header(epoch), b'{"header": {}}', states, replaces=Header(), whole=True)


async def test_a_slow_writer_does_not_overwrite_the_snapshot_of_a_faster_one(store):
    epoch = (await store.entries(KEY, "0-0")).epoch
    assert await save_first_snapshot(store, epoch, {"A": b"2"})
    assert not await save_first_snapshot(store, epoch, {"A": b"1"})
    assert await store.read_some(KEY, ["A"]) == [b"2"]


async def test_a_writer_that_has_not_noticed_a_data_loss_saves_nothing(store, redis_client):
    epoch = (await store.entries(KEY, "0-0")).epoch
    redis_client.flushall()
    assert not await save_first_snapshot(store, epoch, {"A": b"1"})
    assert await store.read_some(KEY, ["A"]) == [None]

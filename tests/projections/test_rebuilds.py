"""A projection counts each recorded event once, after a republish or with a new version."""

import asyncio
import contextlib
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from zzol_relay import ConfigurationError, Event, Stream, stream_keys
from zzol_relay.projections import shard
from zzol_relay.subscriptions import seen_events
from zzol_relay.testing.publishing import count_unpublished

pytestmark = ON_ONE_DATABASE

(KEY,) = stream_keys("zzol", "room", 1)


@pytest.fixture
async def relay(engine, relay_tables, make_relay, monkeypatch):
    monkeypatch.setattr(shard, "_GAP_WAIT_SECONDS", 0.0)
    async with make_relay(engine, [Stream("room")], start=False, worker=False) as relay:
        yield relay


@pytest.fixture
def record(relay, engine):
    def write(numbers):
        with relay.begin(engine) as connection:
            relay.record_all(connection, [Event("room:A", "scored", number) for number in numbers])

    async def record(*numbers):
        await asyncio.to_thread(write, numbers)
        await until(lambda: not count_unpublished(relay))

    return record


def scores(relay, **options):
    def apply(state, entry):
        return [*(state or ()), entry.json()], "added"

    return relay.projection("scores", stream="room", state=list[int], apply=apply, **options)


async def republish_all(relay, client):
    for key in client.scan_iter(f"{KEY}:seen:*"):
        client.delete(key)
    since = datetime.now(UTC) - timedelta(hours=1)
    return (await asyncio.to_thread(relay.republish, since, include_trimmed=True)).restored


@pytest.mark.parametrize("remembered", [2, 2048])
async def test_a_republish_adds_only_the_events_that_were_missing(remembered, relay, record, redis_client, monkeypatch):
    monkeypatch.setattr(seen_events, "_EVENTS_PER_GENERATION", remembered)
    await record(1, 2)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    await record(*range(3, 10))
    expected = [*range(3, 10)]
    async with scores(relay, incomplete_start="2026-01-01T00:00Z") as projection:
        assert projection["A"] == expected

    expected += [1, 2]
    for last in (10, 11):
        redis_client.xtrim(KEY, maxlen=0, approximate=False)
        assert await republish_all(relay, redis_client) == last - 1
        await record(last)
        expected.append(last)
        async with scores(relay) as projection:
            assert projection["A"] == expected


async def test_a_new_version_reads_trimmed_events_from_the_outbox(relay, record, redis_client):
    await record(1, 2, 3)
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    async with scores(relay, version=2) as projection:
        assert projection["A"] == [1, 2, 3]


@pytest.mark.parametrize("confirmed", [None, 2, 3])
async def test_a_new_version_forgets_events_only_if_asked(confirmed, relay, record, redis_client):
    await relay.publish("room:A", "scored", 1)
    await record(2, 3)
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    refusal = pytest.raises(ConfigurationError, match="incomplete_version=3")
    with contextlib.nullcontext() if confirmed == 3 else refusal:
        async with scores(relay, version=3, incomplete_version=confirmed) as projection:
            assert projection["A"] == [3]


@pytest.mark.extended
async def test_resharding_does_not_hide_that_a_new_version_lacks_events(relay, record, redis_client):
    await record(1)
    await relay.publish("room:A", "scored", 2)
    await record(3)
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    await asyncio.to_thread(relay.reshard, "room", 2)
    await asyncio.to_thread(relay.reshard, "room", 1)
    with pytest.raises(ConfigurationError, match="incomplete_version=2"):
        async with scores(relay, version=2):
            pass

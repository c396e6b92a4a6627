"""A projection refuses to start from nothing after Redis has lost its states, and only then."""

import asyncio
import time

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import BrokerUnavailableError, ConfigurationError, Event, Stream, stream_keys
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.projections import lost_states, shard
from zzol_relay.projections.shard import ProjectionShard
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.testing.publishing import count_unpublished

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

(KEY,) = stream_keys("zzol", "room", 1)
REFUSAL = "lost its states.*incomplete_version=1"
BIRTH = ProjectionHistory.birth


def totals(relay, name="totals", **options):
    def add(total, entry):
        return (total or 0) + entry.json(), "added"

    return relay.projection(name, stream="room", state=int, apply=add, **options)


class Game:
    """Relays without a worker, so that nothing is repaired unless the test says so."""

    def __init__(self, engine, make_relay):
        self.engine = engine
        self.relay = lambda **options: make_relay(engine, [Stream("room")], start=False, worker=False, **options)

    async def score(self, relay):
        def write():
            with relay.begin(self.engine) as connection:
                relay.record_all(connection, [Event("room:A", "scored", 10)])

        await asyncio.to_thread(write)
        await until(lambda: not count_unpublished(relay))

    async def play(self):
        async with self.relay() as relay, totals(relay) as projection:
            await self.score(relay)
            assert await projection.load("A", until=bool) == 10

    def pass_retention(self):
        """Date the outbox rows back by an hour."""
        entry_id = f"CONCAT({round((time.time() - 3600) * 1000)}, '-', id)"
        values = f"stream_entry_id = {entry_id}, due_at = due_at - INTERVAL 1 HOUR"
        execute(self.engine, f"UPDATE zzol_outbox_event SET {values}")

    async def total(self, settings=None, **options):
        async with self.relay(**settings or {}) as relay, totals(relay, **options) as projection:
            return projection.get("A")


@pytest.fixture
def game(engine, make_relay, monkeypatch):
    monkeypatch.setattr(lost_states, "_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(lost_states, "_OPTIONAL_QUERY_SECONDS", 30.0)
    monkeypatch.setattr(shard, "_GAP_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(shard, "_ROUND_SECONDS", 0.1)
    return Game(engine, make_relay)


@pytest.fixture
async def played(game):
    await game.play()
    game.pass_retention()
    return game


async def test_an_emptied_redis_is_refused_each_time_until_the_loss_is_accepted(played, redis_client):
    redis_client.flushall()
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=REFUSAL):
            await played.total()
    for _ in range(2):
        assert await played.total(incomplete_version=1) is None
        redis_client.flushall()


async def test_another_redis_is_refused_and_the_right_one_still_works(played, own_redis):
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await played.total({"redis_url": own_redis.url})
    assert await played.total() == 10


async def test_a_shard_that_is_loaded_on_demand_gives_no_total_either(played, redis_client):
    redis_client.flushall()
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await played.total(in_use=lambda key: True)


async def test_a_new_version_does_not_get_around_the_refusal(played, redis_client):
    redis_client.flushall()
    with pytest.raises(ConfigurationError, match=r"lost its states.*incomplete_version=2"):
        await played.total(version=2)
    assert await played.total(version=2, incomplete_version=2) is None


async def test_a_new_projection_starts_and_restarts_after_a_loss(played, redis_client):
    redis_client.flushall()
    for _ in range(2):
        assert await played.total(name="other") is None
        # An operator may delete a snapshot.
        redis_client.delete(*redis_client.keys("*:projection:*"))


async def test_it_starts_if_the_outbox_has_no_earlier_events(played, redis_client):
    execute(played.engine, "DELETE FROM zzol_outbox_event")
    redis_client.flushall()
    assert await played.total() is None


async def test_it_starts_if_a_repair_will_resend_every_event(game, redis_client):
    await game.play()
    await asyncio.to_thread(game.relay().run_once)
    redis_client.flushall()
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await game.total({"restore": "manual"})
    async with game.relay() as relay, totals(relay) as projection:
        while "A" not in projection:
            await asyncio.to_thread(relay.run_once)
        assert await projection.load("A", until=bool) == 10


async def test_it_waits_for_a_running_process_that_has_the_states(game, redis_client, monkeypatch, caplog):
    save = ProjectionShard._save

    async def save_late(self, lease, interval):
        return await save(self, lease, interval) if "waiting for a process" in caplog.text else True

    async with game.relay() as relay, totals(relay) as projection:
        await game.score(relay)
        await projection.load("A", until=bool)
        await until(lambda: column(game.engine, "SELECT name FROM zzol_relay_duty WHERE name LIKE 'projection:%'"))
        game.pass_retention()
        monkeypatch.setattr(ProjectionShard, "_save", save_late)
        monkeypatch.setattr(lost_states, "_WAIT_SECONDS", MAX_WAIT)
        # A process may load its projections before its first heartbeat.
        monkeypatch.setattr(InstanceStore, "beat", lambda *arguments: None)
        redis_client.flushall()
        assert await game.total() == 10


def fail(history, key):
    raise OperationalError("", (), Exception(2003, "Can't connect"))


async def test_it_waits_for_the_database_however_long_that_takes(played, redis_client, monkeypatch):
    monkeypatch.setattr(shard, "_LOAD_TIMEOUT_SECONDS", 0.0)
    redis_client.flushall()
    async with played.relay() as relay:
        monkeypatch.setattr(ProjectionHistory, "birth", fail)
        async with totals(relay) as projection:
            with pytest.raises(BrokerUnavailableError, match=r"not loaded.*Can't connect"):
                await projection.load("A", timeout=0.3)
            assert not projection.available
            monkeypatch.setattr(ProjectionHistory, "birth", BIRTH)
            await until(lambda: isinstance(projection._shards[KEY].error, ConfigurationError))
            assert not projection.position("A")


async def test_it_needs_no_database_if_it_has_a_snapshot_or_accepts_the_loss(played, redis_client, monkeypatch):
    monkeypatch.setattr(ProjectionHistory, "birth", fail)
    assert await played.total() == 10
    redis_client.flushall()
    async with played.relay() as relay, totals(relay, incomplete_version=1) as projection:
        assert projection.position("A")


async def test_it_starts_if_the_database_user_may_not_read_the_tables(game, monkeypatch):
    def deny(history, key):
        raise OperationalError("", (), Exception(1142, "SELECT command denied"))

    monkeypatch.setattr(ProjectionHistory, "birth", deny)
    async with game.relay() as relay, totals(relay) as projection:
        assert projection.position("A")


async def test_it_starts_on_a_relay_whose_database_is_in_memory(make_relay):
    relay = make_relay(create_engine("sqlite://"), [Stream("room")], start=False)
    async with totals(relay) as projection:
        assert projection.position("A")

"""Two databases, east and west, feed one Redis. Each has its own ``source``."""

import asyncio

import msgspec
import pytest
from sqlalchemy import create_engine

from loadtest.harness.replication import ReplicatedDatabase
from tests.support.backups import undone
from tests.support.cli import run_cli
from tests.support.consumers import Effects, record, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.hub import serving
from tests.support.losses import wait_until_seen
from tests.support.outbox import KEY
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until
from zzol_relay import Event, Stream
from zzol_relay.base.deployment.redis.deployments import Deployment, announce, read_deployments
from zzol_relay.base.errors import ReshardError
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.sql.store import TimelineStore
from zzol_relay.recovery.failover.timeline import OriginCounter
from zzol_relay.recovery.partners import recent_deployments

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

WITH_GROUPS = [Stream(name="room", groups=True)]


def send(relay, engine, room, *numbers):
    record(relay, engine, [Event(f"room:{room}", "t", number) for number in numbers])


def wait_until_listed(relay):
    """Call it before the second deployment starts, whose writes could otherwise replace this entry for a moment."""
    wait_until(lambda: read_deployments(relay._process.redis, "zzol")[1])


def wait_for_both(relay):
    """Until Redis lists both deployments, and has a counter of each."""
    servers = relay._process.redis
    wait_until(lambda: len(read_deployments(servers, "zzol")[1]) == len(OriginCounters(servers, "zzol").read()[1]) == 2)


@pytest.fixture
def west_engine(sqlite_engine, monkeypatch):
    # Of two entries that are written at the same moment, one comes with the next announcement.
    monkeypatch.setattr("zzol_relay.operations.diagnosis.neighbours.ANNOUNCE_INTERVAL_SECONDS", 0.0)
    return sqlite_engine


@pytest.fixture
def west_servers(_relays):
    with ReplicatedDatabase("mariadb") as servers:
        set_up = create_engine(servers.url)
        TABLES.metadata.create_all(set_up)
        set_up.dispose()
        yield servers
        _relays.close()


@pytest.mark.slow
@pytest.mark.extended
async def test_a_hub_and_a_consumer_get_both_through_a_loss_and_a_failover(
    engine, west_servers, make_engine, make_relay, redis_client
):
    west_engine = make_engine(west_servers.url, pool_pre_ping=True)
    effects = Effects(engine)
    east = make_relay(engine, WITH_GROUPS, source="east", start=False)
    east.consumer("billing", stream="room", on_replay="decline")(write)
    east.start()
    west = make_relay(west_engine, WITH_GROUPS, source="west", poller_lease=1.0)

    def send_in_both(number):
        send(east, engine, "A", number)
        send(west, west_engine, "B", number)

    async def are_handled(of_east, of_west):
        await until(lambda: effects.count() >= len(of_east) + len(of_west), 60)
        assert (effects.of("A"), effects.of("B")) == (of_east, of_west)
        await until(lambda: statuses(engine).keys() == statuses(west_engine).keys() == {"PUBLISHED"})

    async with serving(east) as served:
        peer = await served.peer("A", "B")
        send_in_both(1)
        await peer.has(1, 1)
        await are_handled([1], [1])
        for each in (engine, west_engine):
            wait_until_seen(each, groups=["billing"])

        # Redis loses events of both that the consumer has not handled. Each worker sends its own again.
        east.pauses.pause("consumer", "billing", reason="a test", force=True)
        await until(lambda: east.paused)
        send_in_both(2)
        await peer.has(1, 1, 2, 2)
        await until(lambda: statuses(engine) == statuses(west_engine) == {"PUBLISHED": 2})
        redis_client.flushall()
        east.pauses.resume("consumer", "billing")
        send_in_both(3)
        await are_handled([1, 2, 3], [1, 2, 3])

        # West loses a commit. The consumer has applied its event, and its own database does not go back.
        peer = await served.peer("B")
        west_servers.lag()
        send(west, west_engine, "B", -1)
        await are_handled([1, 2, 3], [1, 2, 3, -1])
        peer.pushes.clear()
        await asyncio.to_thread(west_servers.fail_over)
        send_in_both(4)
        await are_handled([1, 2, 3, 4], [1, 2, 3, -1, 4])
        assert (undone(engine), undone(west_engine)) == ([], [("room:B", 4, -1)])
        assert "unsubscribe" in await peer.push()
        assert not (await peer.subscribe_retrying("B")).get("recovered")

        peer = await served.peer("A", "B")
        send_in_both(5)
        await peer.has(5, 5)
        await are_handled([1, 2, 3, 4, 5], [1, 2, 3, -1, 4, 5])


@pytest.mark.extended
async def test_a_hub_refuses_only_the_durable_rooms_of_the_other_database(engine, west_engine, make_relay, caplog):
    streams = [Stream(name="room", durable=True)]
    east = make_relay(engine, streams, source="east")
    west = make_relay(west_engine, streams, source="west")
    async with serving(east) as in_east, serving(west) as in_west:
        own, foreign, at_home = await in_east.peer("A"), await in_east.peer("B"), await in_west.peer("B")
        send(west, west_engine, "B", 1)
        assert "unsubscribe" in await foreign.push()
        refusal = await foreign.subscribe("B")
        assert "another database records" in refusal.get("message", "")
        assert "another database records" in caplog.text

        send(east, engine, "A", 1)
        send(west, west_engine, "B", 2)
        await own.has(1)
        await at_home.has(1, 2)
        assert own.pushes == at_home.pushes == []

        # The refusal ends when the hub's own database has the channel.
        send(east, engine, "B", 1)
        assert "epoch" in await foreign.subscribe("B")


@pytest.mark.extended
@pytest.mark.parametrize(("source", "waits"), [("west", False), ("east", True)])
def test_a_partner_behind_the_same_address_is_no_former_primary(engine, database, make_relay, source, waits):
    """Each reaches its own server at localhost, and the databases have the same name."""
    east = make_relay(engine, source="east", worker=False, start=False, poller_lease=60)
    servers = east._process.redis
    ours = TimelineStore(database).read().identity
    theirs = msgspec.structs.replace(ours, deployment="77", server="west:3306")
    OriginCounters(servers, "zzol").write(OriginCounter(theirs, count=9, process="p", shards={"room": 1}))
    announce(servers, "zzol", Deployment("77", "game on west:3306", source, "p", frozenset({"room"})))
    send(east, engine, "A", 1)
    east.run_once()
    assert (TimelineStore(database).read().timeline.value is None) == waits


@pytest.mark.extended
def test_status_names_other_shards_and_a_consumer_in_both(engine, west_engine, make_relay, redis_server, redis_client):
    """A database sees the consumer in both while the other one reads the shard. So west must keep its lease."""

    def start(on, source, news):
        streams = [*WITH_GROUPS, Stream(name="news", shards=news)]
        relay = make_relay(on, streams, source=source, start=False, consumer_lease=60.0)
        for name in ("billing", f"only-{source}"):
            relay.consumer(name, stream="room")(write)
        return relay.start()

    wait_until_listed(start(west_engine, "west", news=2))
    for name in ("billing", "only-west"):
        wait_until_reading(redis_client, name, KEY)
    wait_for_both(start(engine, "east", news=1))
    url = engine.url.render_as_string(False)
    said = " ".join(run_cli("status", ZZOL_DATABASE_URL=url, ZZOL_REDIS_URL=redis_server.url).out.split())
    assert "shard count of stream news is 1 in this database, but 2 in" in said
    assert "Consumer billing of stream room runs against both" in said
    assert (said.count("shard count of stream"), said.count("runs against both")) == (1, 1)


@pytest.mark.extended
def test_reshard_goes_on_if_the_other_database_only_reads(engine, west_engine, make_relay):
    wait_until_listed(make_relay(west_engine, source="west"))
    east = make_relay(engine, [Stream(name="room")], source="east")
    record(east, engine, [Event("room:A", "moved", 1)])
    wait_for_both(east)
    assert east.reshard("room", 2)


@pytest.mark.extended
def test_reshard_refuses_only_a_stream_that_the_other_database_uses(engine, west_engine, make_relay):
    west = make_relay(west_engine, source="west")
    record(west, west_engine, [Event("room:A", "moved", 1)])
    wait_until(lambda: statuses(west_engine) == {"PUBLISHED": 1})
    wait_until_listed(west)
    east = make_relay(engine, [Stream(name="room"), Stream(name="news")], source="east")
    wait_for_both(east)
    with pytest.raises(ReshardError, match="also publishes to the stream room"):
        east.reshard("room", 2)
    assert east.reshard("news", 2)


@pytest.mark.extended
def test_our_tables_before_they_were_recreated_are_no_other_deployment(sqlite_engine, make_relay):
    before = make_relay(sqlite_engine, [Stream(name="room")])
    wait_until_listed(before)
    _, (listed,) = read_deployments(before._process.redis, "zzol")
    assert recent_deployments(before._process.redis, before.settings, "new ID", listed.database) == []
    assert recent_deployments(before._process.redis, before.settings, "new ID", "elsewhere") != []


@pytest.mark.extended
@pytest.mark.parametrize("west_is", ["stopped", "quiet", "without its own source", "stopped, and only a reader"])
def test_reshard_looks_for_any_event_of_the_other_database(west_is, engine, west_engine, make_relay, monkeypatch):
    west = make_relay(west_engine, source="east" if west_is == "without its own source" else "west")
    wait_until_listed(west)
    # Without its own source, only a database that has delivered events before may start beside the other.
    monkeypatch.setattr("zzol_relay.app.admission.has_delivered", lambda database: True)
    east = make_relay(engine, [Stream(name="room")], source="east")
    wait_for_both(east)
    is_writer = "reader" not in west_is
    if is_writer:
        send(west, west_engine, "A", 1)
        wait_until(lambda: statuses(west_engine) == {"PUBLISHED": 1})
    if west_is in ("quiet", "stopped, and only a reader"):
        send(east, engine, "B", *range(201))
        wait_until(lambda: statuses(engine) == {"PUBLISHED": 201})
    if "stopped" in west_is:
        west.stop()
        monkeypatch.setattr("zzol_relay.recovery.partners.RUNNING_TIMEOUT_SECONDS", 0)
    if is_writer:
        with pytest.raises(ReshardError, match="also publishes to the stream room"):
            east.reshard("room", 2)
    else:
        assert east.reshard("room", 2)

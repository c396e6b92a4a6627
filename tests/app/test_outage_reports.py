"""An outage of Redis or the database is one warning when it begins, one line when it ends, and one incident."""

import asyncio
import logging
import time
from contextlib import closing

import pytest
from redis import Redis
from sqlalchemy.exc import OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from tests.support import outbox
from tests.support.backend import SECRET, Backend
from tests.support.databases import ON_ONE_DATABASE
from tests.support.telemetry_recorder import circuit_closed
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerError, Stream
from zzol_relay.base.background.loops import LoopHealth
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting import outages
from zzol_relay.base.reporting.outages import DatabaseIncident, Incident, Outages, merge_incidents
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.operations.statistics.history import Period, read_history
from zzol_relay.telemetry import ConsumerHandled, DataLossDetected, LoopFailed

ROOM = Stream(name="room", shards=4, groups=True)


def warnings(caplog):
    return [record.msg.text.partition(";")[0] for record in caplog.records if record.levelno >= logging.WARNING]


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("back_first", ["any loop", "the renewal"])
async def test_a_restart_of_redis_is_reported_once(
    back_first, engine, database, make_relay, own_redis, caplog, monkeypatch
):
    read = ShardReader.read

    async def read_once_the_lease_is_lost(shard):
        await until(lambda: not shard._has_lease)
        await read(shard)

    if back_first == "the renewal":
        monkeypatch.setattr(ShardReader, "read", read_once_the_lease_is_lost)
    handled = []
    relay = make_relay(engine, [ROOM], redis_url=own_redis.url, start=False)
    for name in ("billing", "mail"):
        relay.consumer(name, stream="room")(lambda session, event: handled.append(event))
    async with relay, relay.subscribe("room", lambda stream, entries: None):
        for key in "ABCDEFGH":
            await asyncio.to_thread(outbox.record, relay, engine, key)
        await until(lambda: len(handled) == 16)
        caplog.clear()
        own_redis.kill()
        await asyncio.to_thread(outbox.record, relay, engine)
        with pytest.raises(BrokerError):
            await relay.publish("room:A", "tap")
        await until(lambda: len({each.loop for each in relay.facts.of(LoopFailed) if "upkeep" in each.loop}) == 8)
        await asyncio.to_thread(own_redis.start)
        await relay.facts.until(circuit_closed)
        await relay.facts.until(DataLossDetected, count=8)
        await until(lambda: len(handled) == 18 and "Redis is available again" in warnings(caplog))
    assert sorted(warnings(caplog)) == ["Redis is available again", "Redis is unavailable", "Redis lost data"]
    (incident,) = read_history(database, Period(24, 1)).incidents
    assert (incident.lost_data, incident.ended > incident.began) == (True, True)


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
async def test_a_renewal_that_notices_an_emptied_redis_first_does_not_report_a_lost_lease(
    engine, make_relay, own_redis, caplog, monkeypatch
):
    readers = []

    async def only_keep_the_lease(reader):
        readers.append(reader)
        await until(lambda: not reader._has_lease)

    monkeypatch.setattr(ShardReader, "_read_new_entries", only_keep_the_lease)
    relay = make_relay(engine, [Stream(name="room", groups=True)], redis_url=own_redis.url, start=False)
    relay.consumer("billing", stream="room")(lambda session, event: None)
    await asyncio.to_thread(outbox.record, relay, engine)
    async with relay:
        await until(lambda: readers)
        with Redis.from_url(own_redis.url) as client:
            client.flushall()
        await until(lambda: len(readers) > 1)
    assert "the consumer lost its lease on a shard" not in warnings(caplog)


@pytest.mark.extended
async def test_an_outage_that_only_a_subscription_notices_also_ends(sqlite_engine, make_relay, own_redis, caplog):
    relay = make_relay(sqlite_engine, [ROOM], redis_url=own_redis.url, worker=False, start=False)
    async with relay.subscribe("room", lambda stream, entries: None):
        own_redis.kill()
        await relay.facts.until(LoopFailed, count=8)
        assert warnings(caplog) == ["Redis is unavailable"]
        await asyncio.to_thread(own_redis.start)
        await until(lambda: "Redis is available again" in warnings(caplog))
    assert warnings(caplog).count("Redis is unavailable") == 1


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
async def test_a_restart_of_the_database_is_reported_once(engine, database, make_relay, database_server, caplog):
    handled = []
    relay = make_relay(engine, [ROOM], start=False, webhook_secret=SECRET)
    for name in ("billing", "mail"):
        relay.consumer(name, stream="room")(lambda session, event: handled.append(event))
    with closing(Backend()) as backend:
        relay.webhook("hook", stream="room", url=backend.start().url)
        async with relay:
            await asyncio.to_thread(outbox.record, relay, engine, "A")
            # Wait for the commits, or the handlers would run again after the restart.
            await relay.facts.until(ConsumerHandled, count=3)
            caplog.clear()
            database_server.kill()
            try:
                await relay.publish("room:B", "tap")
                failing = {"poller-lease", "consumer billing", "consumer mail replays", "consumer hook"}
                await until(lambda: failing <= {each.loop for each in relay.facts.of(LoopFailed)})
            finally:
                await asyncio.to_thread(database_server.start)
            await until(lambda: len(handled) == 4)
            await until(lambda: "the database is available again" in warnings(caplog))
    assert warnings(caplog) == ["the database is unavailable", "the database is available again"]
    assert "[SQL" not in caplog.text
    (incident,) = read_history(database, Period(24, 1)).incidents
    assert (incident.server, incident.ended > incident.began) == ("Database", True)


@pytest.fixture
def loop_and_pings(monkeypatch):
    """A loop of a relay whose database answers every ping, and the times of those pings."""
    monkeypatch.setattr(outages, "_PING_SECONDS", 0.001)
    monkeypatch.setattr(outages, "_RETRY_SECONDS", 0)
    pings = []
    observer = Outages(ping_redis=list, test_write=list, ping_database=lambda: pings.append(time.monotonic()))
    yield LoopHealth("poller", get_logger("zzol_relay.jobs"), observer, retry_delays=(1, 1), explain=repr), pings
    observer.stop()


def test_a_database_that_answers_but_refuses_writes_stays_unavailable(loop_and_pings, caplog):
    health, pings = loop_and_pings
    health.failed(OperationalError("UPDATE", None, Exception(1290, "read-only")), retry_in=600)
    wait_until(lambda: len(pings) >= 3)
    assert warnings(caplog) == ["the database is unavailable"]
    assert "read-only" in caplog.text


def test_a_full_pool_is_no_outage_of_the_database(loop_and_pings, caplog):
    health, _ = loop_and_pings
    health.failed(PoolTimeoutError("all in use"))
    assert warnings(caplog) == ["a background loop failed"]


def test_the_incidents_of_redis_and_the_database_stay_apart():
    reports = [DatabaseIncident(100, 103), Incident(101, 102), DatabaseIncident(104, 110), Incident(111, 111, True)]
    assert merge_incidents(reports) == [DatabaseIncident(100, 110), Incident(101, 102, True)]


def test_an_outage_is_open_until_the_last_process_sees_its_end():
    ended = Incident(100, 110)
    is_open = [merge_incidents([ended, Incident(101, at, is_open=True)])[0].is_open for at in (105, 110.01, 114)]
    assert is_open == [False, False, True]


def test_a_process_that_starts_into_an_outage_continues_it_if_nobody_saw_its_end():
    before = Incident(100, 114, is_open=True)
    after = Incident(127, 143, True, is_from_start=True)
    assert merge_incidents([after, before]) == [Incident(100, 143, True)]
    for apart in ([Incident(100, 114), after], [before, Incident(127, 143)], [before, after.shifted(600)]):
        assert merge_incidents(apart) == apart


def test_the_reports_of_several_processes_make_one_incident():
    first = [Incident(100, 103), Incident(101, 105), Incident(106, 106, True), Incident(140, 140, True)]
    later = [Incident(130, 132), Incident(500, 500, True), Incident(501, 501, True)]
    assert merge_incidents(first) == [Incident(100, 105, True)]
    assert merge_incidents([*later, *first[:3]]) == [Incident(100, 105, True), later[0], later[1]]

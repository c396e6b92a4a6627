"""One Redis outage is one warning when it begins, one line when it ends, and one incident in the history."""

import asyncio
import logging

import pytest

from tests.support import outbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.telemetry_recorder import circuit_closed
from tests.support.waiting import until
from zzol_relay import BrokerError, Stream
from zzol_relay.base.reporting.outages import Incident, merge_incidents
from zzol_relay.operations.statistics.history import Period, read_history
from zzol_relay.telemetry import DataLossDetected, GroupRestored, LoopFailed

ROOM = Stream(name="room", shards=4, groups=True)


def warnings(caplog):
    return [record.msg.text.partition(";")[0] for record in caplog.records if record.levelno >= logging.WARNING]


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
async def test_a_restart_of_redis_is_reported_once(engine, database, make_relay, own_redis, caplog):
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
        await relay.facts.until(GroupRestored)
        await relay.facts.until(DataLossDetected, count=8)
        await until(lambda: len(handled) == 18 and "Redis is available again" in warnings(caplog))
    assert sorted(warnings(caplog)) == ["Redis is available again", "Redis is unavailable", "Redis lost data"]
    (incident,) = read_history(database, Period(24, 1)).incidents
    assert (incident.lost_data, incident.ended > incident.began) == (True, True)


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


def test_the_reports_of_several_processes_make_one_incident():
    first = [Incident(100, 103), Incident(101, 105), Incident(106, 106, True), Incident(140, 140, True)]
    later = [Incident(130, 132), Incident(500, 500, True), Incident(501, 501, True)]
    assert merge_incidents(first) == [Incident(100, 105, True)]
    assert merge_incidents([*later, *first[:3]]) == [Incident(100, 105, True), later[0], later[1]]

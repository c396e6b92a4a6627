"""A full Redis refuses the command that also trims. The relay makes room by itself."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, record
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import BrokerError, Stream

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

STREAMS = [Stream(name="room", retention=3600), Stream(name="kept", retention=0), Stream(name="read", groups=True)]
OTHERS = ("zzol:{kept:0}", "zzol:{read:0}")


def fill(client):
    """Redis is full of entries that are past their retention. One entry is not."""
    for key, count in ((KEY, 100), *((key, 1) for key in OTHERS)):
        for number in range(count):
            client.xadd(key, {"data": "x" * 20_000}, id=f"1-{number}")
    fresh = client.xadd(KEY, {"data": "1"})
    client.config_set("maxmemory", client.info("memory")["used_memory"] - 500_000)
    return fresh


@pytest.mark.parametrize("worker_starts", ["before", "when it is full"])
def test_recorded_events_go_on(worker_starts, engine, make_relay, redis_client):
    app = make_relay(engine, STREAMS, worker=False, mode="polling")
    app.facts.wait_for_beats("heartbeat", 1)
    app.stop()
    worker = make_relay(engine, [], start=worker_starts == "before")
    fresh = fill(redis_client)
    if worker_starts != "before":
        worker.start()
    record(make_relay(engine, STREAMS, mode="polling", start=False), engine, count=120)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 120})
    assert redis_client.xrange(KEY, count=1)[0][0] == fresh
    assert [redis_client.xlen(key) for key in OTHERS] == [1, 1]


def test_direct_events_go_on(engine, make_relay, redis_client):
    relay = make_relay(engine, STREAMS, worker=False)
    fill(redis_client)

    def is_accepted():
        try:
            return relay.publish_sync("room:A", "tap")
        except BrokerError:
            return None

    wait_until(is_accepted)


@pytest.mark.extended
def test_operators_see_why_if_nothing_may_be_trimmed(engine, make_relay, redis_client):
    relay = make_relay(engine, STREAMS)
    redis_client.config_set("maxmemory", 1)
    record(relay, engine)
    wait_until(lambda: any("OOM" in each.problem for each in relay.diagnose() if each.level == "critical"))

"""A real replica takes over, with or without the last commits of its primary."""

import time
import uuid

import pytest
from sqlalchemy import create_engine

from loadtest.harness.replication import ReplicatedDatabase
from tests.support.backups import undone
from tests.support.consumers import KEY, ORDERS, Effects, group_is_done, order, record, write
from tests.support.databases import TABLES
from tests.support.requirements import skip_or_fail
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import EmbeddedServiceError
from zzol_relay.recovery.failover.sql.store import TimelineStore

pytestmark = pytest.mark.slow

CHANNELS = "ABCD"


@pytest.fixture(params=["mariadb", pytest.param("mysql", marks=pytest.mark.variant)])
def servers(request, _relays):
    try:
        replicated = ReplicatedDatabase(request.param)
    except EmbeddedServiceError as error:
        skip_or_fail(str(error))
    with replicated:
        yield replicated
        _relays.close()


def test_a_switchover_a_failover_and_a_failover_to_another_address(servers, make_relay, make_engine, redis_client):
    def start(url):
        engine = make_engine(url, pool_pre_ping=True)
        relay = make_relay(engine, [ORDERS], start=False, poller_lease=1.0)

        @relay.consumer("billing", stream="orders", on_replay="decline")
        def handle(session, event):
            write(session, event)
            # Some events are still being handled when the primary dies.
            time.sleep(0.02)

        return engine, relay.start()

    def sell(numbers):
        for number in numbers:
            record(relay, engine, [order(channel, number) for channel in CHANNELS])

    def wait_for(numbers):
        wait_until(lambda: effects.count() >= len(numbers) * len(CHANNELS) and group_is_done(redis_client), 60)
        assert [effects.of(channel) for channel in CHANNELS] == [list(numbers)] * len(CHANNELS)
        wait_until(lambda: statuses(engine) == {"PUBLISHED": len(numbers) * len(CHANNELS)})

    def sell_and_lose(surviving, lost):
        sell(surviving)
        servers.lag()
        sell(lost)
        wait_until(lambda: statuses(engine).keys() == {"PUBLISHED"})

    set_up = create_engine(servers.url)
    TABLES.metadata.create_all(set_up)
    set_up.dispose()
    engine, relay = start(servers.url)
    effects = Effects(engine)
    sell([1])
    wait_for([1])

    epoch = redis_client.hget(f"{KEY}:shard", "epoch")
    servers.switch_over()
    engine.dispose()
    sell([2])
    wait_for([1, 2])
    assert redis_client.hget(f"{KEY}:shard", "epoch") == epoch, "nothing was lost"

    sell_and_lose(range(3, 9), lost=[-1, -2])
    servers.fail_over()
    sell(range(9, 14))
    wait_for(range(1, 14))
    assert sorted(data for _, _, data in undone(engine)) == [-2] * 4 + [-1] * 4

    servers.new_replica()
    sell_and_lose([14], lost=[-3])
    relay.stop()
    servers.fail_over()
    engine, relay = start(servers.url_of(servers.primary))
    effects.engine = engine
    sell([15, 16])
    wait_for(range(1, 17))
    assert [data for _, _, data in undone(engine)][8:] == [-3] * 4


@pytest.mark.extended
def test_only_the_binary_log_shows_a_former_primary(servers):
    def ids(server):
        engine = create_engine(servers.url_of(server))
        TABLES.metadata.create_all(engine, checkfirst=server is servers.replica)
        database = Database(engine, Settings())
        store = TimelineStore(database)
        found = store.read().identity.server_id, store.replicated_servers()
        database.dispose()
        engine.dispose()
        servers.catch_up()
        return found

    # A dump with GTIDs runs such a statement.
    from_dump = {"mariadb": "gtid_slave_pos = '7-77-5'", "mysql": f"gtid_purged = '+{uuid.UUID(int=77)}:1-5'"}
    servers._run(servers.primary, f"SET GLOBAL {from_dump[servers.kind]}")
    if servers.kind == "mysql":
        servers._run(servers.replica, f"SET GLOBAL {from_dump['mysql']}")
    primary, of_primary = ids(servers.primary)
    _, of_replica = ids(servers.replica)
    assert (of_primary, of_replica) == (set(), {primary})

"""The table of situations that decides which database may use a Redis, and the advice in each refusal.

All databases are schemas of one real server. Each has a proxy as its address, and a hook rewrites the relay's queries
for the server's name, start time and GTIDs, so that the schemas look like separate servers.
"""

import dataclasses
import itertools
from collections.abc import Callable
from contextlib import ExitStack
from unittest import mock

import pytest
from sqlalchemy import Engine, create_engine, event, make_url, select

from loadtest.harness.proxy import TcpProxy
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.grants import create_user
from tests.support.outbox import execute, record
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import BrokerUnavailableError, ConfigurationError, Relay, Stream
from zzol_relay.app.internals import process_of

pytestmark = ON_ONE_DATABASE

ROOM = [Stream("room")]
BILLING = {"streams": [Stream("invoice")], "source": "billing"}


@dataclasses.dataclass
class Site:
    """A database, and what its server reports about itself."""

    engine: Engine
    host: str
    started: int
    schema: str
    server_id: int
    gtids: str = ""

    def rewrite(self, statement: str) -> str:
        answers = {
            "@@hostname": f"'{self.host}'",
            "UUID_SHORT() >> 24": str(self.started),
            "DATABASE()": f"'{self.schema}'",
            "@@server_id": str(self.server_id),
            "@@global.gtid_binlog_state": f"'{self.gtids}'",
        }
        for question, answer in answers.items():
            statement = statement.replace(question, answer)
        return statement


class World:
    """Production is the database ``game`` on ``mysql-0``. Its relay, ``live``, runs and has published an event."""

    def __init__(self, create_database: Callable[[], str], make_relay, redis, exits: ExitStack) -> None:
        self._create_database = create_database
        self._make_relay = make_relay
        self._exits = exits
        self._numbers = itertools.count(1)
        self._ports: dict[str, int] = {}
        self._sites: dict[str, Site] = {}
        self.redis = redis
        event.listen(Engine, "before_cursor_execute", self._rewrite, retval=True)
        exits.callback(event.remove, Engine, "before_cursor_execute", self._rewrite)
        self.production = self.new_database(host="mysql-0", address="production")
        self.live = self.run(self.production)

    def new_database(self, *, host: str = "other", address: str = "other", schema: str = "game") -> Site:
        url = make_url(self._create_database())
        if address not in self._ports:
            self._ports[address] = self._exits.enter_context(TcpProxy(url.host, url.port)).port
        engine = create_engine(url.set(port=self._ports[address]))
        self._exits.callback(engine.dispose)
        TABLES.metadata.create_all(engine, checkfirst=False)
        number = next(self._numbers)
        site = self._sites[url.database] = Site(engine, host, started=number, schema=schema, server_id=number)
        return site

    def copy(self, **where: str) -> Site:
        site = self.new_database(**where)
        with self.production.engine.begin() as source, site.engine.begin() as target:
            for table in TABLES.metadata.sorted_tables:
                if rows := source.execute(select(table)).mappings().all():
                    target.execute(table.insert(), [dict(row) for row in rows])
        return site

    def older_copy(self, **where: str) -> Site:
        """Copy production, which then publishes another event."""
        site = self.copy(**where)
        self.advance(self.live, self.production)
        return site

    def engine_without(self, site: Site, table: str) -> Engine:
        """Connect as an application's user that has no privileges on this table."""
        url = create_user(site.engine, "app", without=(table, "alembic"))
        self._exits.callback(execute, site.engine, f"DROP USER '{url.username}'@'127.0.0.1'")
        engine = create_engine(url)
        self._exits.callback(engine.dispose)
        return engine

    def restart_server(self, site: Site, *, host: str = "") -> None:
        site.started = next(self._numbers)
        site.host = host or site.host

    def relay(self, site: Site, streams=ROOM, **options) -> Relay:
        return self._make_relay(site.engine, streams, heartbeat_interval=0.1, poller_lease=1.0, **options)

    def run(self, site: Site, **options) -> Relay:
        relay = self.relay(site, **options)
        self.advance(relay, site)
        return relay

    def advance(self, relay: Relay, site: Site) -> None:
        """Publish an event to a channel that production has used, and wait until Redis knows the database's state."""
        with relay.begin(site.engine) as connection:
            relay.record(connection, f"{next(iter(relay.streams))}:A", "t")
        wait_until(lambda: statuses(site.engine).keys() == {"PUBLISHED"})
        relay.facts.wait_for_beats("loss-check", 2)
        relay.facts.wait_for_beats("heartbeat", 2)

    def kill_production(self) -> None:
        with mock.patch.object(process_of(self.live)._neighbours, "sign_off"):
            self.live.stop()

    def report_restore(self, site: Site) -> None:
        assert run_cli("database-restored", ZZOL_DATABASE_URL=site.engine.url.render_as_string(False)).code == 0

    def _rewrite(self, connection, cursor, statement, parameters, context, executemany):
        site = self._sites.get(connection.engine.url.database)
        if site and ("@@hostname" in statement or "gtid_binlog_state" in statement):
            statement = site.rewrite(statement)
        return statement, parameters


@pytest.fixture
def world(_databases, database_server, make_relay, redis_client, _relays, monkeypatch):
    monkeypatch.setattr("zzol_relay.operations.diagnosis.neighbours.ANNOUNCE_INTERVAL_SECONDS", 0.0)
    with ExitStack() as exits:

        def create_database() -> str:
            return exits.enter_context(_databases.database(database_server, with_tables=False))

        try:
            yield World(create_database, make_relay, redis_client, exits)
        finally:
            _relays.close()


@pytest.fixture
def _short_running_timeout(monkeypatch):
    """A deployment counts as running for about three seconds after its last announcement, instead of thirty."""
    monkeypatch.setattr("zzol_relay.app.admission.ANNOUNCE_INTERVAL_SECONDS", 1.5)


def refusal(relay: Relay) -> str:
    admission = process_of(relay).deployment.admission
    admission.check()
    return admission.refusal


# Each situation returns the database that wants to start.


def dump_beside_a_stopped_production(world, **where):
    staging = world.older_copy(**where)
    world.live.stop()
    return staging


def dump_in_another_schema(world):
    staging = dump_beside_a_stopped_production(world, host="mysql-0", address="production", schema="staging")
    staging.started = world.production.started
    return staging


def dump_on_a_server_with_productions_name(world):
    return dump_beside_a_stopped_production(world, host="mysql-0")


def dump_from_before_production_and_redis_restarted(world):
    staging = world.copy()
    world.live.stop()
    world.redis.flushall()
    world.restart_server(world.production)
    world.run(world.production).stop()
    return staging


def dump_in_another_schema_of_a_replica(world):
    staging = dump_beside_a_stopped_production(world, schema="staging")
    staging.gtids = f"0-{world.production.server_id}-9"
    return staging


def dump_at_productions_url_on_another_machine(world):
    return world.older_copy(address="production")


def web_process_of_a_dump_at_productions_url(world):
    return dump_at_productions_url_on_another_machine(world)


def dump_whose_user_cannot_read_the_audit_log(world):
    site = dump_beside_a_stopped_production(world)
    site.engine = world.engine_without(site, "relay_audit")
    return site


def reported_restore_beside_a_running_production(world):
    staging = world.older_copy()
    world.report_restore(staging)
    return staging


def new_database_with_productions_name(world):
    return world.new_database(host="mysql-0")


def new_database_at_productions_url_on_another_machine(world):
    return world.new_database(address="production")


def start_a_clone(world):
    world.live.stop()
    clone = world.copy(host="mysql-0", address="production", schema="billing")
    relay = world.run(clone, **BILLING)
    world.live = world.run(world.production)
    return clone, relay


def renamed_host_beside_a_clone(world):
    start_a_clone(world)
    world.live.stop()
    world.restart_server(world.production, host="renamed")
    return world.production


def renamed_host_of_the_clone(world):
    clone, relay = start_a_clone(world)
    relay.stop()
    world.restart_server(clone, host="renamed")
    return clone


def recreated_container(world):
    world.live.stop()
    return world.new_database(address="production")


def recreated_tables_after_a_kill(world):
    world.kill_production()
    site = world.new_database(host="mysql-0", address="production")
    site.started = world.production.started
    return site


def lossy_failover_behind_one_address(world):
    return dump_beside_a_stopped_production(world, address="production")


def restore_into_the_running_server_under_another_address(world):
    site = dump_beside_a_stopped_production(world, host="mysql-0")
    site.started = world.production.started
    return site


def lossy_failover_that_gtids_prove(world):
    replica = dump_beside_a_stopped_production(world)
    replica.gtids = f"0-{world.production.server_id}-9"
    return replica


def switchover_that_lost_no_commit(world):
    world.live.stop()
    return world.copy()


def reported_restore(world):
    site = dump_beside_a_stopped_production(world)
    world.report_restore(site)
    return site


def restore_with_an_empty_redis(world):
    site = dump_beside_a_stopped_production(world)
    world.redis.flushall()
    return site


def restarted_production_behind_its_copy(world):
    world.live.stop()
    staging = world.copy()
    world.advance(world.run(staging), staging)
    world.restart_server(world.production)
    return world.production


def row(situation, result, *, marks=pytest.mark.release, **options):
    return pytest.param(situation, result, options, marks=marks, id=situation.__name__)


RUNS = ""
BEHIND = "older copy of"
COPY = "be a copy of"
NAMESAKE = "with another deployment"
TABLE = [
    row(dump_beside_a_stopped_production, BEHIND, marks=()),
    row(dump_in_another_schema, BEHIND),
    row(dump_on_a_server_with_productions_name, BEHIND),
    row(dump_from_before_production_and_redis_restarted, BEHIND),
    row(dump_in_another_schema_of_a_replica, BEHIND),
    row(dump_at_productions_url_on_another_machine, COPY, source="staging", streams=()),
    row(web_process_of_a_dump_at_productions_url, COPY, source="staging", streams=(), worker=False),
    row(dump_whose_user_cannot_read_the_audit_log, BEHIND, worker=False),
    row(reported_restore_beside_a_running_production, COPY),
    row(new_database_with_productions_name, NAMESAKE, marks=pytest.mark.extended),
    row(new_database_at_productions_url_on_another_machine, NAMESAKE),
    row(renamed_host_beside_a_clone, RUNS),
    row(renamed_host_of_the_clone, RUNS, **BILLING),
    row(recreated_container, RUNS, marks=pytest.mark.extended),
    row(recreated_tables_after_a_kill, RUNS),
    row(lossy_failover_behind_one_address, RUNS, marks=pytest.mark.extended),
    row(restore_into_the_running_server_under_another_address, RUNS),
    row(lossy_failover_that_gtids_prove, RUNS),
    row(switchover_that_lost_no_commit, RUNS),
    row(reported_restore, RUNS),
    row(restore_with_an_empty_redis, RUNS),
    row(restarted_production_behind_its_copy, RUNS),
]


@pytest.mark.parametrize(("situation", "result", "options"), TABLE)
def test_which_database_may_use_this_redis(situation, result, options, world):
    site = situation(world)
    relay = world.relay(site, **options)
    if result == RUNS:
        assert refusal(relay) == ""
        stream = next(iter(relay.streams))
        relay.publish_sync(f"{stream}:new", "tap")
        with relay.begin(site.engine) as connection:
            relay.record(connection, f"{stream}:new", "t")
        wait_until(lambda: statuses(site.engine).keys() == {"PUBLISHED"})
    else:
        assert result in refusal(relay)
        with pytest.raises(BrokerUnavailableError, match=result):
            process_of(relay).deployment.publisher.test_write()


@pytest.mark.release
@pytest.mark.usefixtures("_short_running_timeout")
def test_a_waiting_dump_goes_on_only_after_the_command(world):
    staging = world.older_copy()
    relay = world.relay(staging)
    record(relay, staging.engine)
    world.live.stop()
    wait_until(lambda: not process_of(relay).deployment.admission._running)
    advice = refusal(relay)
    assert advice.index("key_prefix") < advice.index("gone for good") < advice.index("database-restored")
    assert statuses(staging.engine) == {"PUBLISHED": 1, "PENDING": 1}

    world.report_restore(staging)
    wait_until(lambda: statuses(staging.engine) == {"PUBLISHED": 2})
    assert len(relay.undone_events.list()) == 1


@pytest.mark.release
@pytest.mark.usefixtures("_short_running_timeout")
def test_a_container_that_is_recreated_after_a_kill_needs_no_step(world):
    world.kill_production()
    world.run(world.new_database(address="production"))


@pytest.mark.release
@pytest.mark.parametrize(
    "situation", [dump_on_a_server_with_productions_name, dump_from_before_production_and_redis_restarted]
)
def test_the_command_lets_a_refused_dump_reuse_sequence_numbers(situation, world):
    site = situation(world)
    world.report_restore(site)
    assert len(world.run(site).undone_events.list()) == 1


@pytest.mark.release
@pytest.mark.parametrize("situation", [dump_beside_a_stopped_production, new_database_with_productions_name])
def test_a_refused_database_runs_with_its_own_key_prefix(situation, world):
    world.run(situation(world), key_prefix="staging")


@pytest.mark.release
def test_a_new_database_replaces_a_deployment_once_the_advised_keys_are_deleted(world):
    world.live.stop()
    site = world.new_database()
    with pytest.raises(ConfigurationError, match=r"delete all Redis keys that match zzol:\*"):
        world.relay(site)
    world.redis.delete(*world.redis.keys("zzol:*"))
    world.run(site)

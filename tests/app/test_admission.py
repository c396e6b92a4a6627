"""A relay stays out of another deployment's streams, and never out of its own.

Most of these tests use SQLite, where a database's location is its path and a dump is a copy of its file.
``test_admission_table.py`` has the situations that depend on a server's name or address.
"""

import json
import shutil
import sqlite3
import time
from contextlib import closing
from datetime import timedelta
from unittest import mock

import pytest
from sqlalchemy import create_engine, event, select
from sqlalchemy.exc import OperationalError
from sqlalchemy.pool import NullPool

from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.hub import add, serving
from tests.support.outbox import execute, record
from tests.support.streams import entries, statuses
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerUnavailableError, ConfigurationError, Event, Settings, Stream, sql_api
from zzol_relay.app.internals import process_of
from zzol_relay.telemetry import LoopFailed

ROOM = [Stream("room", groups=True)]
LIST = "zzol:deployments"


@pytest.fixture(autouse=True)
def _announce_at_every_heartbeat(monkeypatch):
    monkeypatch.setattr("zzol_relay.operations.diagnosis.neighbours.ANNOUNCE_INTERVAL_SECONDS", 0.0)


@pytest.fixture
def databases(tmp_path, _sqlite_tables, _relays):
    """``databases(name)`` creates empty tables, and ``databases(name, copy_of=engine)`` loads a dump."""

    def create(name, copy_of=None):
        path = tmp_path / f"{name}.db"
        if copy_of is None:
            shutil.copyfile(_sqlite_tables, path)
        else:
            with closing(sqlite3.connect(copy_of.url.database)) as source, closing(sqlite3.connect(path)) as target:
                source.backup(target)
        return create_engine(f"sqlite:///{path}", poolclass=NullPool)

    return create


@pytest.fixture
def relay_on(make_relay):
    def make(engine, streams=ROOM, **options):
        return make_relay(engine, streams, **{"heartbeat_interval": 0.1, **options})

    return make


@pytest.fixture
def production(databases):
    return databases("production")


@pytest.fixture
def live(production, relay_on):
    """Production's relay, which has published an event and announced itself."""
    relay = relay_on(production)
    publishes(relay, production, "first")
    relay.facts.wait_for_beats("loss-check", 2)
    return announced(relay)


def announced(relay):
    relay.facts.wait_for_beats("heartbeat", 2)
    return relay


def publishes(relay, engine, room):
    record(relay, engine, room)
    wait_until(lambda: statuses(engine).keys() == {"PUBLISHED"})


def listed(client):
    return [each["database"] for each in json.loads(client.get(LIST) or "[]")]


def conflict(relay):
    """The relay's refusal, once it has checked again a few times."""
    announced(relay)
    health = relay.health()
    # The circuit breaker repeats a refusal for a moment after it has ended.
    return " ".join(each for each in (*health.problems, *health.reasons) if each.startswith("the database "))


def start_in_request(relay):
    """Start the relay as Django and Flask do."""
    process_of(relay).start(restart=False, may_wait=True)
    return relay


# Another database


def test_another_database_is_refused_at_the_start(live, databases, relay_on, redis_client):
    keys = set(redis_client.keys())
    with pytest.raises(ConfigurationError, match=r"staging\.db.*stream room.*production\.db.*key_prefix.*own Redis"):
        relay_on(databases("staging"))
    assert set(redis_client.keys()) <= keys
    assert len(listed(redis_client)) == 1
    assert not [each for each in live.diagnose() if each.name == "shared-streams"]


@pytest.mark.release
async def test_a_stopped_deployment_counts_until_it_is_no_longer_listed(live, databases, relay_on, redis_client):
    live.stop()
    staging = databases("staging")
    relay = relay_on(staging, start=False)
    with pytest.raises(ConfigurationError, match="gone for good"):
        async with relay:
            pass
    redis_client.delete(LIST)
    publishes(relay.start(), staging, "B")


@pytest.mark.release
def test_recording_does_not_make_a_refused_database_established(live, databases, relay_on):
    staging = databases("staging")
    relay = start_in_request(relay_on(staging, start=False))
    record(relay, staging)
    assert "production.db" in conflict(relay)
    assert statuses(staging) == {"PENDING": 1}
    with pytest.raises(ConfigurationError, match="another deployment"):
        relay_on(staging)


@pytest.mark.release
def test_the_check_waits_for_redis(live, databases, relay_on, redis_proxy, proxied_url, redis_client):
    staging = databases("staging")
    redis_proxy.refuse()
    relay = relay_on(staging, redis_url=proxied_url)
    record(relay, staging)
    redis_proxy.heal()
    wait_until(lambda: "production.db" in conflict(relay))
    assert statuses(staging) == {"PENDING": 1}
    assert len(listed(redis_client)) == len(entries(redis_client)) == 1


@pytest.mark.release
async def test_the_check_waits_for_the_database_and_then_closes_connections(live, databases, relay_on, heard):
    unreachable = OperationalError("", {}, OSError("unreachable"))
    with mock.patch("zzol_relay.app.admission.read_identity", side_effect=unreachable):
        relay = relay_on(databases("staging"))
        subscription = await relay.subscribe("room", heard).start()
        relay.publish_sync("room:A", "tap", 1)
        await relay.publish("room:A", "tap", 2)
        await heard.wait(2)
    await until(lambda: "production.db" in " ".join(relay.health().problems))
    with pytest.raises(BrokerUnavailableError):
        relay.publish_sync("room:A", "tap")
    with pytest.raises(BrokerUnavailableError):
        await relay.publish("room:A", "tap")
    await until(lambda: any("subscription" in each.loop for each in relay.facts.of(LoopFailed)))
    await subscription.stop()


@pytest.mark.parametrize("at", [None, "10ms"])
@pytest.mark.release
def test_a_worker_without_streams_is_refused_once_its_database_has_one(at, live, databases, relay_on, redis_client):
    staging = databases("staging")
    worker = announced(relay_on(staging, ()))
    assert worker.health().ready
    app = relay_on(staging, start=False)
    with app.begin(staging) as connection:
        app.record(connection, "room:B", "t", at=at)
    wait_until(lambda: "production.db" in conflict(worker))
    assert len(listed(redis_client)) == len(entries(redis_client)) == 1


@pytest.mark.parametrize("options", [{}, {"key_prefix": "other"}])
@pytest.mark.release
def test_a_worker_without_streams_publishes_to_streams_of_its_own(options, live, databases, relay_on):
    other = databases("other")
    relay_on(other, ())
    app = relay_on(other, [Stream("room" if options else "chat")], start=False, **options)
    with app.begin(other) as connection:
        app.record(connection, Event("room:B" if options else "chat:B", "t"))
    wait_until(lambda: statuses(other) == {"PUBLISHED": 1})


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.release
def test_the_streams_of_a_workers_procedures_count(live, engine, relay_on):
    sql_api.install(engine, ROOM, settings=Settings())
    with pytest.raises(ConfigurationError, match=f"{engine.url.database} on .*stream room"):
        relay_on(engine, ())


# A copy


@pytest.mark.parametrize("options", [{}, pytest.param({"source": "staging"}, marks=pytest.mark.release)])
async def test_a_copy_uses_no_stream(options, live, production, databases, relay_on, redis_client, heard):
    staging = databases("staging", copy_of=production)
    relay = relay_on(staging, start=False, **options)
    handled = []
    relay.consumer("shipping", stream="room")(lambda session, event: handled.append(event))
    projection = relay.projection(
        "count", stream="room", state=int, apply=lambda count, entry: ((count or 0) + 1, None)
    )
    keys = set(redis_client.keys())

    async with relay, relay.subscribe("room", heard), projection, serving(relay) as hub:
        record(relay, staging, "B")
        with pytest.raises(BrokerUnavailableError, match="copy of"):
            await relay.publish("room:B", "tap")
        with pytest.raises(BrokerUnavailableError, match="copy of"):
            relay.publish_sync("room:B", "tap")
        assert "code" in await (await hub.peer()).ask("subscribe", channel="room:A")
        add(redis_client, "A", 1)
        assert "staging.db" in conflict(relay)
        assert (handled, heard.entries, dict(projection)) == ([], [], {})
        assert relay.health().ready, "the application can still serve its users"
        (finding,) = [each for each in relay.diagnose() if each.level == "critical"]
        assert finding.name == "shared-streams"
        assert all(word in finding.problem for word in ("staging.db", "production.db", "key_prefix"))

    assert statuses(staging) == {"PUBLISHED": 1, "PENDING": 1}
    assert set(redis_client.keys()) <= keys
    assert redis_client.xlen("zzol:{room:0}") == 2
    assert len(listed(redis_client)) == len(json.loads(redis_client.get("zzol:origins"))) == 1


@pytest.mark.release
def test_a_copy_keeps_waiting_while_production_or_redis_restarts(live, production, databases, relay_on, redis_client):
    staging = databases("staging", copy_of=production)
    worker = relay_on(staging, ())
    assert not worker.health().ready
    execute(staging, "DELETE FROM zzol_relay_instance")
    assert conflict(worker)
    live.stop()
    assert conflict(worker)
    redis_client.flushall()
    assert conflict(worker)


@pytest.mark.release
def test_a_copy_keeps_waiting_after_an_outage_of_both_databases(live, production, databases, relay_on, monkeypatch):
    monkeypatch.setattr("zzol_relay.app.admission.ANNOUNCE_INTERVAL_SECONDS", 1.0)
    relay = relay_on(databases("staging", copy_of=production))
    assert conflict(relay)
    unreachable = OperationalError("", {}, OSError("unreachable"))
    with mock.patch.object(process_of(live).instances, "beat", side_effect=unreachable):
        with mock.patch("zzol_relay.app.admission.read_identity", side_effect=unreachable):
            outage_ends = time.monotonic() + 3.5
            wait_until(lambda: time.monotonic() > outage_ends)
        process_of(relay).deployment.admission.check()
        assert process_of(relay).deployment.admission.refusal


def test_a_refused_database_keeps_waiting_once_a_dump_is_loaded(live, production, databases, relay_on):
    relay = start_in_request(relay_on(databases("staging"), start=False))
    assert "another deployment" in conflict(relay)
    databases("staging", copy_of=production)
    assert "copy of" in conflict(relay)


@pytest.mark.release
def test_a_refused_database_keeps_waiting_while_a_dump_is_loading(live, databases, relay_on):
    """A dump has the events before the deployment ID."""
    staging = databases("staging")
    relay = start_in_request(relay_on(staging, start=False))
    record(relay, staging)
    execute(staging, "UPDATE zzol_outbox_event SET status = 'PUBLISHED'")
    assert "another deployment" in conflict(relay)


@pytest.mark.release
def test_a_copy_keeps_waiting_once_a_newer_dump_is_loaded(live, production, databases, relay_on):
    staging = databases("staging", copy_of=production)
    beats = TABLES.instance

    def load_dump(age):
        with production.connect() as source, staging.begin() as target:
            process, beat_at = source.execute(select(beats.c.instance_id, beats.c.beat_at)).one()
            target.execute(beats.update().where(beats.c.instance_id == process).values(beat_at=beat_at - age))

    load_dump(timedelta(hours=8))
    relay = relay_on(staging)
    assert conflict(relay)
    load_dump(timedelta(minutes=1))
    assert conflict(relay)


# What goes on


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_the_proxysql_rule_in_the_manual_sends_the_location_query_to_the_writer(engine, relay_on):
    relay = relay_on(engine, start=False)
    statements = []
    event.listen(process_of(relay).database.engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    relay.start()
    assert {"zzol_" in each for each in statements if "@@hostname" in each} == {True}


def test_one_database_under_two_names(live, production, tmp_path, relay_on, redis_client, caplog):
    (tmp_path / "alias").symlink_to(tmp_path)
    alias = create_engine(f"sqlite:///{tmp_path}/alias/production.db", poolclass=NullPool)
    relay = relay_on(alias, heartbeat_interval=3, worker=False)
    relay.publish_sync("room:A", "tap")
    assert len(entries(redis_client)) == 2
    assert "uses no stream" not in caplog.text


def test_a_switchover_after_a_clean_stop_needs_no_wait(live, production, databases, relay_on):
    live.stop()
    replica = databases("replica", copy_of=production)
    relay_on(replica).publish_sync("room:A", "tap")


@pytest.mark.release
def test_a_failover_while_the_old_processes_cannot_write(live, production, databases, relay_on, monkeypatch):
    monkeypatch.setattr("zzol_relay.app.admission.ANNOUNCE_INTERVAL_SECONDS", 1.0)
    read_only = OperationalError("", {}, OSError("read-only"))
    detector = process_of(live).recovery.detector
    with detector._lock:
        monkeypatch.setattr(detector._store, "save_timeline", mock.Mock(side_effect=read_only))
    replica = databases("replica", copy_of=production)
    relay = relay_on(replica)
    assert conflict(relay)
    with mock.patch.object(process_of(live).instances, "beat", side_effect=read_only):
        publishes(relay, replica, "B")
        relay.publish_sync("room:A", "tap")
        wait_until(lambda: not [each for each in relay.diagnose() if each.level == "critical"])


@pytest.mark.parametrize("kind", ["another database", "copy"])
def test_production_returns_to_an_empty_redis_after_staging(kind, live, production, databases, relay_on, redis_client):
    staging = databases("staging", copy_of=production if kind == "copy" else None)
    live.stop()
    redis_client.flushall()
    announced(relay_on(staging))
    live.start().publish_sync("room:A", "tap")
    (finding,) = [each for each in announced(live).diagnose() if each.name == "shared-streams"]
    assert finding.level == "warning"


@pytest.mark.release
def test_production_is_recognized_after_its_server_has_restarted(live, production, databases, relay_on):
    live.stop()
    staging = databases("staging", copy_of=production)
    assert not conflict(relay_on(staging))
    origin = "JSON_SET(CAST(progress AS TEXT), '$.origin', 'before')"
    execute(production, f"UPDATE zzol_relay_duty SET progress = CAST({origin} AS BLOB) WHERE name = 'timeline'")
    live.start().publish_sync("room:A", "tap")


@pytest.mark.release
def test_production_without_rows_is_recognized(production, databases, relay_on, redis_client):
    live = relay_on(production)
    live.publish_sync("room:A", "tap")
    live.facts.wait_for_beats("loss-check", 3)
    live.stop()
    redis_client.flushall()
    announced(relay_on(databases("staging")))
    live.start().publish_sync("room:A", "tap")


@pytest.mark.release
def test_an_old_redis_that_lists_the_former_primary(live, production, databases, relay_on, redis_client):
    old_list = redis_client.get(LIST)
    live.stop()
    replica = databases("replica", copy_of=production)
    promoted = relay_on(replica)
    publishes(promoted, replica, "B")
    promoted.facts.wait_for_beats("loss-check", 3)
    promoted.stop()
    redis_client.set(LIST, old_list)
    promoted.start().publish_sync("room:A", "tap")


@pytest.mark.release
def test_a_move_to_a_redis_that_staging_uses(live, production, databases, relay_on, own_redis):
    announced(relay_on(databases("staging"), redis_url=own_redis.url))
    live.stop()
    publishes(relay_on(production, redis_url=own_redis.url), production, "B")


@pytest.mark.parametrize("options", [{"source": "east"}, {"key_prefix": "b"}, {"streams": [Stream("chat")]}])
@pytest.mark.release
def test_a_database_with_its_own_source_prefix_or_streams(options, live, databases, relay_on):
    relay = relay_on(databases("other"), **options)
    relay.publish_sync(f"{next(iter(relay.streams))}:B", "tap")


@pytest.mark.release
def test_recreated_tables(live, production, relay_on):
    live.stop()
    TABLES.metadata.drop_all(production)
    TABLES.metadata.create_all(production)
    publishes(relay_on(production), production, "B")


@pytest.mark.release
def test_a_database_that_is_listed_already_restarts(live, databases, relay_on, redis_client):
    """Release 2.0 lets both deployments run, even if they have only direct events."""
    staging = databases("staging")
    with mock.patch("zzol_relay.app.admission.read_deployments", return_value=(0, [])):
        first = announced(relay_on(staging, worker=False))
    wait_until(lambda: len(listed(redis_client)) == 2)
    live.stop()
    relay_on(staging, worker=False).publish_sync("room:A", "tap")
    assert not conflict(first)


@pytest.mark.release
def test_a_new_deployment_starts_while_redis_is_down(production, relay_on, redis_proxy, proxied_url):
    redis_proxy.refuse()
    relay = relay_on(production, redis_url=proxied_url)
    redis_proxy.heal()
    publishes(relay, production, "A")
    relay.publish_sync("room:A", "tap")


@pytest.mark.release
def test_an_unreadable_list_keeps_nobody_out(production, relay_on, redis_client):
    redis_client.hset(LIST, "of", "another program")
    publishes(relay_on(production), production, "A")

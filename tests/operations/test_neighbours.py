"""Deployments that share streams in Redis without being refused are told so, and keep working."""

import pytest
from sqlalchemy import create_engine

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.migrations import mark_migrated
from tests.support.outbox import column, execute, record
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay import Settings, Stream, sql_api

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture(autouse=True)
def _admit_everybody(monkeypatch):
    """As if each relay had started while Redis was empty. ``tests/app/test_admission.py`` covers the refusals."""
    monkeypatch.setattr("zzol_relay.app.admission.read_deployments", lambda *arguments: (0, []))


def started(relay):
    relay.facts.wait_for_beats("heartbeat", 1)
    return relay


def shares(relay):
    return [finding for finding in relay.diagnose() if finding.name == "shared-streams"]


@pytest.mark.release
def test_two_deployments_are_told(engine, sqlite_engine, make_relay, database_url, redis_server, redis_client, caplog):
    one, other = started(make_relay(engine)), started(make_relay(sqlite_engine))
    (finding,) = shares(other)
    assert engine.url.database in finding.problem
    assert ("room" in finding.problem, "key_prefix" in finding.advice) == (True, True)
    assert "another deployment uses the same streams" in caplog.text
    record(one, engine, "A")
    record(other, sqlite_engine, "B")
    wait_until(lambda: len(entries(redis_client)) == 2)
    one.stop()
    other.stop()
    mark_migrated(engine)
    answer = run_cli("check", "--json", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)
    shared = answer.line("shared streams")
    assert (shared["verdict"], "not checked" in shared["found"]) == ("warn", False), shared


@pytest.mark.extended
def test_a_copy_of_the_database_is_another_deployment(engine, sqlite_engine, make_relay):
    one = started(make_relay(engine))
    (identity,) = column(engine, "SELECT holder FROM zzol_relay_duty WHERE name = 'deployment'")
    execute(sqlite_engine, "INSERT INTO zzol_relay_duty (name, holder) VALUES ('deployment', :id)", id=identity)
    started(make_relay(sqlite_engine))
    assert shares(one)


@pytest.mark.release
@pytest.mark.parametrize("options", [{"source": "billing"}, {"key_prefix": "b"}, {"streams": [Stream(name="b")]}])
def test_other_services_prefixes_and_streams_are_fine(options, engine, sqlite_engine, make_relay):
    relays = [started(make_relay(engine)), started(make_relay(sqlite_engine, **options))]
    assert [shares(relay) for relay in relays] == [[], []]


@pytest.mark.extended
def test_processes_of_one_deployment_are_no_neighbours(engine, make_relay):
    started(make_relay(engine)).stop()
    assert not shares(started(make_relay(engine)))


@pytest.fixture
def staging(_databases, database_server, _relays):
    """The engine of a second database."""
    with _databases.database(database_server, with_tables=False) as url:
        engine = create_engine(url)
        TABLES.metadata.create_all(engine)
        yield engine
        _relays.close()
        engine.dispose()


def install(engine, stream="room", **options):
    sql_api.install(engine, [Stream(name=stream)], settings=Settings(**options))


@pytest.mark.release
def test_plain_workers_are_told_of_the_streams_of_their_procedures(
    engine, staging, make_relay, database_url, redis_server, caplog
):
    install(engine)
    install(staging)
    production = started(make_relay(engine, streams=()))
    started(make_relay(staging, streams=()))
    (finding,) = shares(production)
    assert staging.url.database in finding.problem
    assert "(stream room)" in finding.problem
    assert "sql-api install --change" in finding.advice
    assert "another deployment uses the same streams" in caplog.text
    mark_migrated(engine)
    assert (
        "Another deployment" in run_cli("status", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url).out
    )


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"stream": "chat"}, {"key_prefix": "staging"}])
def test_procedures_with_other_keys_are_fine(options, engine, staging, make_relay):
    install(engine)
    install(staging, **options)
    workers = [started(make_relay(each, streams=())) for each in (engine, staging)]
    assert [shares(worker) for worker in workers] == [[], []]


def test_plain_workers_are_told_of_the_streams_that_they_publish_to(engine, sqlite_engine, make_relay, monkeypatch):
    """The relays that record are never started, so they announce nothing."""
    monkeypatch.setattr("zzol_relay.operations.diagnosis.neighbours.ANNOUNCE_INTERVAL_SECONDS", 0.0)
    for each, room in ((engine, "A"), (sqlite_engine, "B")):
        record(make_relay(each, start=False, mode="polling"), each, room)
    workers = [started(make_relay(each, streams=())) for each in (engine, sqlite_engine)]
    wait_until(lambda: all(shares(worker) for worker in workers))

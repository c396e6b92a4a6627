"""Deployments that have their own databases and share streams in Redis are told so, and keep working."""

import pytest

from tests.outbox.test_held_events import mark_migrated
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute, record
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay import Stream

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def started(relay):
    relay.facts.wait_for_beats("heartbeat", 1)
    return relay


def shares(relay):
    return [finding for finding in relay.diagnose() if finding.name == "shared-streams"]


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"source": "billing"}, {"key_prefix": "b"}, {"streams": [Stream(name="b")]}])
def test_other_services_prefixes_and_streams_are_fine(options, engine, sqlite_engine, make_relay):
    relays = [started(make_relay(engine)), started(make_relay(sqlite_engine, **options))]
    assert [shares(relay) for relay in relays] == [[], []]


@pytest.mark.extended
def test_processes_of_one_deployment_are_no_neighbours(engine, make_relay):
    started(make_relay(engine)).stop()
    assert not shares(started(make_relay(engine)))

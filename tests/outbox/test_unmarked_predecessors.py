"""The poller sends an event right behind one that Python has sent, and has not marked yet."""

from unittest import mock

import pytest

from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import KEY, STREAMS, execute, make_due, record
from tests.support.procedures import commit_one
from tests.support.streams import entries, entries_in_order, outbox_rows, statuses
from tests.support.waiting import wait_until
from zzol_relay import sql_api
from zzol_relay.outbox.after_commit import AfterCommit
from zzol_relay.telemetry import Claimed, ClaimLost, Deferred

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def app(engine, make_relay, monkeypatch):
    """It sends its events, and marks them only when it stops."""
    monkeypatch.setattr("zzol_relay.outbox.after_commit.MARK_LINGER_SECONDS", 600.0)
    # A slow machine must not make the events too old.
    monkeypatch.setattr("zzol_relay.outbox.sql.poller.predecessor_query._MAX_MARK_LAG_SECONDS", 600.0)
    sql_api.install(engine, STREAMS)
    return make_relay(engine, STREAMS, worker=False, poller_delay=100.0)


def record_unsent(app, engine, channel="A"):
    with mock.patch.object(AfterCommit, "publish"):
        record(app, engine, channel)


def sequences(client):
    return [entry.sequence for entry in entries(client)]


@ON_MYSQLDB_TOO
def test_an_event_behind_an_unmarked_one_is_sent_by_the_first_poll(app, worker, engine, redis_client, facts):
    record(app, engine)
    commit_one(engine.url)
    commit_one(engine.url)
    assert worker.run_once() == 2
    assert sequences(redis_client) == [1, 2, 3]
    assert [row.status for row in outbox_rows(engine)] == ["PENDING", "PUBLISHED", "PUBLISHED"]
    app.stop()
    assert [row.published_by for row in outbox_rows(engine)] == ["after_commit", "poller", "poller"]
    assert facts.of(ClaimLost) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_waits_behind_an_unsent_event_and_other_channels_go_on(app, make_worker, engine, redis_client, facts):
    worker = make_worker(predecessor_wait=600)
    record_unsent(app, engine)
    record(app, engine, "B")
    for channel in ("room:A", "room:A", "room:B"):
        commit_one(engine.url, channel)
    assert worker.run_once() == 1
    assert [entry.subject for entry in entries(redis_client)] == ["room:B", "room:B"]
    assert {len(fact.event_ids) for fact in facts.of(Deferred) if fact.reason == "order"} == {2}
    assert {row.retry_count for row in outbox_rows(engine)} == {0}
    # The wait is short, not predecessor_wait.
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) WHERE channel = 'room:A' AND sequence = 1")
    wait_until(lambda: worker.run_once() and len(entries_in_order(redis_client)) == 5)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_sequence_of_an_undone_event_does_not_let_it_pass(app, worker, engine, redis_client):
    """The database has lost event 1 in a failover. Python records a new 1, and is slow to send it."""
    record(app, engine)
    execute(engine, "DELETE FROM zzol_outbox_event")
    execute(engine, "DELETE FROM zzol_outbox_channel")
    record_unsent(app, engine)
    commit_one(engine.url)
    worker._process.deployment.publisher.refresh_epochs([KEY])
    assert worker._process.outbox.poller.run_once() == 0
    assert sequences(redis_client) == [1]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("redis_loses_all", [False, True])
def test_the_event_before_it_may_never_be_marked(app, worker, engine, redis_client, redis_loses_all):
    """Its process dies."""
    record(app, engine)
    commit_one(engine.url)
    assert worker.run_once() == 1
    if redis_loses_all:
        redis_client.flushall()
    commit_one(engine.url)

    def all_are_marked():
        make_due(engine)
        worker.run_once()
        return statuses(engine) == {"PUBLISHED": 3}

    worker.run_once()
    wait_until(all_are_marked)
    assert sequences(redis_client) == [1, 2, 3]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_old_event_is_not_claimed_needlessly(app, worker, engine, facts):
    record_unsent(app, engine)
    commit_one(engine.url)
    execute(engine, "UPDATE zzol_outbox_event SET created_at = created_at - INTERVAL 1 HOUR")
    assert worker.run_once() == 0
    assert facts.of(Claimed) == []

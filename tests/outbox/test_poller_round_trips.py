"""What an event of ``CALL zzol_record`` waits for, between the wake query that finds it and Redis."""

import time
from types import SimpleNamespace

import pytest
from sqlalchemy import event

from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.outbox import STREAMS, before_sending, execute
from tests.support.procedures import commit_one
from tests.support.streams import values
from zzol_relay import sql_api
from zzol_relay.outbox.sql.poller.parking import PARKED_FROM
from zzol_relay.outbox.sql.poller.scheduling import due_rows

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def clock(monkeypatch):
    """The clock of the poller's searches. It stands still unless the test moves it."""
    clock = SimpleNamespace(now=time.monotonic())
    monkeypatch.setattr(due_rows, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def outbox(engine, make_relay, clock):
    """It has sent one event, and then a regular poll has found nothing."""
    sql_api.install(engine, STREAMS)
    relay = make_relay(engine, start=False, database_pool=1)
    commit_one(engine.url, data="1")
    assert relay.run_once() == 1
    outbox = relay._process.outbox
    assert outbox.poller.run_once() == 0
    return outbox


@ON_MYSQLDB_TOO
def test_four_statements_follow_the_wake_query(engine, outbox, monkeypatch):
    """They lock the row, read the one before it, claim it, and commit."""
    statements = []
    before_redis = []
    monkeypatch.setattr(type(outbox.poller_lease), "held", True)
    # However long this test takes, the row is a recent one.
    monkeypatch.setattr("zzol_relay.outbox.sql.wake_query._LOOKBACK_SECONDS", 3600.0)
    commit_one(engine.url, data="2")
    outbox.waker.loops["probe"]()
    outbox.waker._query.close()
    event.listen(outbox._database.engine, "before_cursor_execute", lambda *call: statements.append(call[2].split()[0]))
    event.listen(outbox._database.engine, "commit", lambda connection: statements.append("COMMIT"))
    with before_sending(lambda events: before_redis.extend(statements)):
        assert outbox.poller.run_once() == 1
    assert before_redis == ["SELECT", "SELECT", "UPDATE", "COMMIT"]


@pytest.mark.extended
def test_a_steady_flow_does_not_hide_parked_rows(engine, outbox, clock, redis_client):
    """Another process has parked the row, and its hold has ended unseen by this one."""
    commit_one(engine.url, "room:B", "0")
    execute(engine, "UPDATE zzol_outbox_event SET due_at = :at WHERE channel = 'room:B'", at=PARKED_FROM)
    for number in (2, 3, 4):
        clock.now += 1
        commit_one(engine.url, data=str(number))
        outbox.poller.run_once()
    assert sorted(values(redis_client)) == [0, 1, 2, 3, 4]

"""SQLite stands in for first steps: the same promises in one process, tried briefly."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session

from tests.support.consumers import FAST, ORDERS, add_numbers
from tests.support.outbox import STREAMS, column, execute, record, room_event
from tests.support.streams import check_order, entries, entries_in_order, statuses, values
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import ConfigurationError, Relay, SequenceError


def test_recording_publishing_rolling_back_and_polling(sqlite_engine, make_relay, redis_client, facts):
    relay: Relay = make_relay(sqlite_engine, STREAMS)
    with Session(sqlite_engine) as session:
        relay.record(session, room_event(data=1))
        session.commit()
        assert values(redis_client) == [1]
        relay.record(session, room_event(data="ghost"))
        session.rollback()
        relay.record(session, room_event(data=2, sequence=10))
        with pytest.raises(SequenceError):
            relay.record(session, room_event(data=3, sequence=10))
        session.commit()
    facts.wait_until(lambda: statuses(sqlite_engine) == {"PUBLISHED": 2})
    assert [(e.data, e.sequence) for e in entries(redis_client)] == [(1, 1), (2, 10)]


@pytest.mark.extended
@pytest.mark.parametrize("given", [True, False], ids=["given sequences", "the next sequence"])
def test_several_threads_write_at_once(given, sqlite_engine, make_relay, redis_client, facts):
    """To check a given sequence, a transaction reads first. Then it could not write beside another, however long it
    waited."""
    relay: Relay = make_relay(sqlite_engine, STREAMS)

    def write(code: str) -> None:
        for n in range(1, 41):
            record(relay, sqlite_engine, code, sequence=n if given else None)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(write, "ABC"))
    facts.wait_until(lambda: statuses(sqlite_engine) == {"PUBLISHED": 120}, timeout=20)
    check_order(entries(redis_client))


@pytest.mark.extended
def test_the_fallback_recovery_and_cleanup(sqlite_engine, make_relay, redis_client):
    relay: Relay = make_relay(sqlite_engine, STREAMS, worker=False, start=False, mode="polling")
    record(relay, sqlite_engine, "A", 3)
    record(relay, sqlite_engine, "B", 2)
    claim = relay._process.outbox.claims.claim()
    assert len(claim.rows) == 5
    past = "strftime('%Y-%m-%d %H:%M:%f', 'now', '-2 days') || '000'"
    execute(sqlite_engine, f"UPDATE zzol_outbox_event SET due_at = {past}")
    assert relay.recover() == 5
    execute(sqlite_engine, f"UPDATE zzol_outbox_event SET due_at = {past}")
    while relay.run_once():
        pass
    assert len(entries_in_order(redis_client)) == 5
    execute(sqlite_engine, f"UPDATE zzol_outbox_event SET due_at = {past}")
    assert relay.cleanup() == 5
    assert relay.status().backlog.by_status["PUBLISHED"] == 0


@pytest.mark.parametrize("url", ["sqlite://", "sqlite:///:memory:", "postgresql://u@h/db", "oracle://u@h/db"])
def test_databases_that_cannot_hold_an_outbox_are_refused(url):
    with pytest.raises(ConfigurationError):
        Relay(url, STREAMS)


def test_the_first_connection_waits_for_a_writer(sqlite_engine, make_relay):
    """SQLite doesn't wait for the lock that it needs to switch to WAL."""
    relay = make_relay(sqlite_engine, STREAMS, start=False)
    with closing(sqlite3.connect(sqlite_engine.url.database)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        event.listen(relay._process.database.engine, "connect", lambda *_: writer.commit(), once=True)
        assert relay.recover() == 0
    relay.recover()
    assert column(sqlite_engine, "PRAGMA journal_mode") == ["wal"]


@pytest.mark.extended
def test_a_handler_that_outlasts_the_stop_leaves_no_connection_open(sqlite_engine, make_relay, redis_client):
    relay = make_relay(str(sqlite_engine.url), [ORDERS], start=False, **FAST | {"shutdown_timeout": 1})
    has_stopped = threading.Event()
    connections = []

    @relay.consumer("billing", stream="orders")
    def handle(session, event):
        connections.append(session.connection().connection.dbapi_connection)
        has_stopped.wait(MAX_WAIT)

    def is_closed():
        try:
            connections[0].cursor()
        except sqlite3.ProgrammingError:
            return True
        return False

    add_numbers(redis_client, "A", [1])
    with relay:
        wait_until(lambda: connections)
    has_stopped.set()
    wait_until(is_closed, timeout=5)

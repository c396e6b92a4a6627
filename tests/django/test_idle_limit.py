"""The server ends the transaction of a frozen Django handler, but not a slow one's."""

import time

import pytest
from django.db import connection, transaction
from opentelemetry.instrumentation.dbapi import instrument_connection

from tests.django.consumer_setup import OUTBOX, _quick, names, start  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.slow_pings import is_pinging, slow_down_pings
from tests.support.waiting import wait_until
from zzol_relay.django import record

THREE_ROWS = "SELECT 1 UNION SELECT 2 UNION SELECT 3"


def scalar(query):
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit.IDLE_LIMIT_SECONDS", 1)
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit._PING_INTERVAL_SECONDS", 0.1)


@ON_ONE_DATABASE
def test_the_limit_holds_for_handlers_but_not_for_their_commit_callbacks(project, engine, redis_client):
    project(**OUTBOX)
    seen = []

    def handle(event):
        record("room:A", "billed", event.data)
        seen.append(scalar("SELECT @@wait_timeout"))
        transaction.on_commit(lambda: seen.append(scalar("SELECT @@wait_timeout")))

    add_numbers(redis_client, "A", [1, 2])
    start(handle)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == 2 * [600, *column(engine, "SELECT @@wait_timeout")]


@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
def test_a_handler_runs_on_a_connection_that_a_tracing_library_has_wrapped(project, engine, redis_client, monkeypatch):
    project(**OUTBOX)
    connect = connection.Database.connect
    seen = []

    def connect_traced(*arguments, **keywords):
        return instrument_connection(__name__, connect(*arguments, **keywords), "mysql")

    def handle(event):
        Order.objects.create(name=event.data)
        record("room:A", "billed", event.data)
        seen.append((hasattr(connection.connection, "__wrapped__"), scalar("SELECT @@wait_timeout")))

    monkeypatch.setattr(connection.Database, "connect", connect_traced)
    add_numbers(redis_client, "A", [1, 2])
    start(handle, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client), timeout=10)
    assert (names(engine), seen) == (["1", "2"], 2 * [(True, 600)])


@pytest.mark.extended
@pytest.mark.slow
@ON_MYSQLDB_TOO
@pytest.mark.usefixtures("short_limit")
@pytest.mark.parametrize(
    "work", ["waits", "streams", "constructs a cursor", "changes the cursor class", "calls a procedure"]
)
def test_a_slow_handler_is_not_cut_off(work, project, engine, redis_client):
    project(**OUTBOX)
    execute(engine, f"CREATE PROCEDURE two_results() BEGIN SELECT 0; {THREE_ROWS}; END")
    rows = []

    def open_cursor():
        if work == "streams":
            return connection.connection.cursor(streaming_cursor)
        if work == "constructs a cursor":
            return streaming_cursor(connection.connection)
        if work == "changes the cursor class":
            connection.connection.cursorclass = streaming_cursor
        return connection.cursor()

    def handle(event):
        rows.append("called")
        with open_cursor() as cursor:
            slow_query = f"{THREE_ROWS} FROM DUAL WHERE SLEEP(0.4) = 0"
            cursor.execute("CALL two_results()" if work == "calls a procedure" else slow_query)
            time.sleep(1.5)
            if work == "calls a procedure":
                cursor.nextset()
            rows.extend(row[0] for row in cursor.fetchall())
        Order.objects.create(name="done")

    streaming_cursor = connection.Database.cursors.SSCursor
    add_numbers(redis_client, "A", [1])
    try:
        start(handle)
        wait_until(lambda: names(engine))
    finally:
        execute(engine, "DROP PROCEDURE two_results")
    assert rows == ["called", 1, 2, 3]


@pytest.mark.extended
@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.usefixtures("short_limit")
def test_without_pings_the_locks_are_released_and_no_attempt_is_used(project, engine, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit._PING_INTERVAL_SECONDS", 3600)
    project(**OUTBOX)
    connections = []

    def is_open(id_):
        return id_ in column(engine, "SELECT id FROM information_schema.processlist")

    def handle(event):
        Order.objects.create(name=event.data)
        connections.append(scalar("SELECT CONNECTION_ID()"))
        if len(connections) == 1:
            wait_until(lambda: not is_open(connections[0]), timeout=5)

    add_numbers(redis_client, "A", [1])
    start(handle, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert (len(connections), names(engine)) == (2, ["1"])


@pytest.mark.slow
@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
def test_a_handler_can_record_while_a_ping_is_on_its_way(project, engine, redis_client, monkeypatch):
    slow_down_pings(monkeypatch)
    project(**OUTBOX)

    def handle(event):
        wait_until(lambda: is_pinging(engine))
        record("room:A", "billed", event.data)
        Order.objects.create(name="done")

    add_numbers(redis_client, "A", [1])
    start(handle, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert names(engine) == ["done"]

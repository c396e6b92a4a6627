"""Tracers, statement listeners and channel names leave a lone event its four statements, and its guarantees."""

import itertools
import uuid
from contextlib import suppress

import pymysql
import pytest
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, OperationalError

from tests.consumers.deadlocks import lose_a_deadlock
from tests.support.consumers import FAST, ORDERS, add_entry, add_replays, group_is_done, hold, inbox, write
from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO, ON_ONE_DATABASE, TABLES
from tests.support.outbox import column, execute
from tests.support.tracers import TRACERS, tracing
from tests.support.waiting import wait_until
from zzol_relay.consumers.sql.inbox import Inbox, InboxState
from zzol_relay.telemetry import ConsumerFailed

pytestmark = [pytest.mark.usefixtures("effects"), pytest.mark.locks_and_plans]

CHECKPOINT = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:%'"
STATEMENTS = {"opening": "TIMESTAMPDIFF", "confirmation": "INTO zzol_inbox_event"}
"""A part of each statement's text."""


@pytest.fixture(autouse=True)
def _machine_is_never_too_slow(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._BUSY_TRANSACTIONS", 1)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._BUSY_GAP_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._MAX_AGE_SECONDS", 600)


@pytest.fixture
def own(engine, make_engine):
    """The application's engine."""
    return make_engine(engine.url)


@pytest.fixture
def statements_per_event(own, engine, make_relay, redis_client):
    """Handles eight events, and returns the fewest statements from one call to the next, as the server counts them."""

    def count(kind="consumer", key="A"):
        questions = []

        def handler(session, *event_and_result):
            questions.append(int(session.execute(text("SHOW SESSION STATUS LIKE 'Questions'")).one()[1]))

        for number in range(1, 9):
            add_entry(redis_client, key, number, sequence=number)
        relay = make_relay(own, [ORDERS], start=False, **FAST | {"consumer_concurrency": 1})
        if kind == "consumer":
            relay.consumer("billing", stream="orders")(handler)
        else:
            relay.task("billing", stream="orders", on_success=handler)(lambda event: None)
        with relay:
            wait_until(lambda: group_is_done(redis_client))
        assert (inbox(engine), column(engine, CHECKPOINT)) == ({"applied": 8}, [8])
        # The poll for replays may come in between, or make the consumer take another connection.
        return min(later - earlier for earlier, later in itertools.pairwise(questions[3:]) if later > earlier)

    return count


@ON_ONE_DATABASE
@pytest.mark.parametrize("kind", ["consumer", pytest.param("on_success", marks=pytest.mark.extended)])
@pytest.mark.parametrize("tracer", TRACERS)
def test_a_tracer_sees_our_statements_and_adds_none(tracer, kind, own, statements_per_event):
    with tracing(tracer, own) as spans:
        assert statements_per_event(kind) == 4
        assert spans().count("INSERT INTO zzol_inbox_checkpoint") >= 8
        assert spans().count("INSERT INTO zzol_inbox_event") >= 8


@ON_MARIADB_11_TOO
@pytest.mark.parametrize("key", ["방", pytest.param("방😀';\\%s:é", marks=pytest.mark.extended)])
def test_a_channel_name_need_not_be_ascii(key, engine, statements_per_event):
    assert statements_per_event(key=key) == 4
    assert column(engine, "SELECT DISTINCT channel FROM zzol_inbox_event") == [f"orders:{key}"]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_listener_with_its_own_statements_does_not_pay_for_both_paths(own, statements_per_event):
    @events.listens_for(own, "before_cursor_execute")
    def listener(connection, cursor, statement, *others):
        if STATEMENTS["opening"] in statement:
            cursor.execute("SET time_zone = '+00:00'")

    assert statements_per_event() == 7 + 1


def commit(driver, cursor):
    driver.commit()


def change_a_setting(driver, cursor):
    driver.cursor().execute("SET time_zone = '+00:00'")


def report_no_row(driver, cursor):
    cursor.execute("DO 0")


def report_one_row(driver, cursor):
    cursor.execute("SELECT 1")


def roll_back(driver, cursor):
    driver.rollback()


def turn_autocommit_on(driver, cursor):
    driver.autocommit(True)


def time_out_elsewhere(driver, cursor):
    raise OperationalError("INSERT INTO log", None, pymysql.OperationalError(1205, "Lock wait timeout exceeded"))


@pytest.fixture
def disturb(own, engine, start_consumer, redis_client, effects):
    """Handles three events. A listener calls ``action`` once, at a statement of the second.

    Checks that no crash could have skipped an event, and that each has taken effect once.
    """

    def run(name, statement, action, handler=write):
        pending = []
        committed = []

        def note_committed():
            query = f"SELECT ({CHECKPOINT}) - COUNT(*) FROM zzol_inbox_event"
            committed.extend(lead for lead in column(engine, query) if lead is not None)

        def listener(connection, cursor, sql, *others):
            if STATEMENTS[statement] in sql and pending:
                pending.pop()(connection.connection.dbapi_connection, cursor)

        events.listen(own, name, listener)
        events.listen(own, "after_cursor_execute", lambda *arguments: note_committed())
        relay = start_consumer(handler, on=own, max_attempts=1)
        for number in (1, 2, 3):
            if number == 2:
                pending.append(action)
            add_entry(redis_client, "A", number, sequence=number)
            wait_until(lambda: group_is_done(redis_client))
            # Check now, because the next event would reveal a lost commit and have it repaired.
            assert effects.count() == number
        assert not pending
        assert max(committed) <= 0, "the checkpoint was committed ahead of the inbox"
        assert (effects.of("A"), inbox(engine), column(engine, CHECKPOINT)) == ([1, 2, 3], {"applied": 3}, [3])
        assert relay.facts.of(ConsumerFailed) == []

    return run


@pytest.mark.extended
@pytest.mark.regular
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("action", [commit, change_a_setting, report_no_row, report_one_row, roll_back])
@pytest.mark.parametrize("statement", STATEMENTS)
@pytest.mark.parametrize("name", ["before_cursor_execute", "after_cursor_execute"])
def test_a_listener_may_send_commands_around_our_statements(disturb, name, statement, action):
    disturb(name, statement, action)


@pytest.mark.extended
def test_a_listener_that_turns_autocommit_on_commits_no_checkpoint(disturb):
    disturb("before_cursor_execute", "opening", turn_autocommit_on)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_listeners_lock_timeout_skips_no_event(disturb):
    disturb("after_cursor_execute", "opening", time_out_elsewhere)


@pytest.fixture
def loses_a_deadlock_once(engine):
    """A handler that catches a deadlock, in its first call for the second event."""
    execute(engine, "CREATE TABLE hot (id INT PRIMARY KEY, number INT)")
    execute(engine, "INSERT INTO hot VALUES " + ", ".join(f"({number}, 0)" for number in range(200)))
    calls = []

    def handler(session, event):
        calls.append(event.data)
        write(session, event)
        if calls == [1, 2]:
            with suppress(DBAPIError):
                lose_a_deadlock(engine, session)

    yield handler
    assert calls[:3] == [1, 2, 2]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_listeners_row_count_hides_no_deadlock(disturb, loses_a_deadlock_once):
    disturb("after_cursor_execute", "confirmation", report_one_row, loses_a_deadlock_once)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_retraction_after_a_replays_handler_hides_no_deadlock(
    own, engine, start_consumer, effects, loses_a_deadlock_once
):
    @events.listens_for(own, "before_cursor_execute")
    def listener(connection, cursor, statement, *others):
        if "AS letter" in statement:
            change_a_setting(connection.connection, cursor)

    add_replays(engine, [("A", 1), ("A", 2)])
    execute(
        engine,
        "INSERT INTO zzol_inbox_event (consumer, event_id, channel, sequence, outcome, processed_at)"
        " SELECT consumer, event_id, channel, sequence, 'dead', created_at FROM zzol_inbox_dead_letter",
    )
    start_consumer(loses_a_deadlock_once, on=own)
    wait_until(lambda: inbox(engine) == {"applied": 2})
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
@ON_MARIADB_11_TOO
def test_a_disturbed_statement_does_not_wait_for_a_held_lane(own, engine):
    statements = Inbox(TABLES, "billing")
    with engine.begin() as connection:
        statements.open(connection, InboxState(), ["orders:A"], [])
        connection.execute(text("UPDATE zzol_inbox_checkpoint SET last_sequence = 1"))

    @events.listens_for(own, "before_cursor_execute")
    def listener(connection, cursor, *others):
        cursor.execute("SET innodb_lock_wait_timeout = 600")

    with engine.begin() as other, own.connect().execution_options(isolation_level="READ COMMITTED") as ours:
        hold(other, "A")
        assert not statements.open_if_next(ours, InboxState(), "orders:A", 2, uuid.uuid4(), "TRUE", reserves=True)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_never_reuses_the_stamp_of_its_checkpoint(engine, monkeypatch):
    """With a frozen clock, the old stamp would make a transaction that was rolled back look alive."""
    statements = Inbox(TABLES, "billing")
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
        statements.open(connection, InboxState(), ["orders:B"], [])
        now = statements._now()
        monkeypatch.setattr(statements, "_now", lambda: now)
        opened = []
        for sequence in (1, 2):
            state = InboxState()
            opened.append(statements.open_if_next(connection, state, "orders:A", sequence, uuid.uuid4(), "TRUE", True))
            if opened[-1]:
                assert state.lanes["orders:A"].reservation.confirm(connection)
    assert opened == [True, False]

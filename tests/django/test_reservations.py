"""A lone event needs no savepoint in Django either, and still takes effect once."""

from collections import Counter
from contextlib import suppress

import pytest
from django import db
from django.db import connection, transaction
from sqlalchemy.orm import Session

from tests.consumers.deadlocks import lose_a_deadlock
from tests.django.consumer_setup import OUTBOX, _quick, names, start  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.consumers import add_entry, add_numbers, add_replays, group_is_done, inbox
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import RejectedError
from zzol_relay.django import record, task
from zzol_relay.django.management.commands.zzol_consumers import Command
from zzol_relay.django.transactions import defer_in_test
from zzol_relay.telemetry import ConsumerFailed

pytestmark = pytest.mark.locks_and_plans

CHECKPOINT = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel = 'orders:A'"


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()


@pytest.fixture(autouse=True)
def _any_clock_error(monkeypatch):
    """A stalled machine must not end the fast path."""
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)


@pytest.fixture
def handle(project, redis_client, engine):
    """Handles three events, one at a time. ``step`` runs at the end of the first call for the second event.

    Checks that each event in ``done`` has left one row, one event and one callback. Returns the number of calls for the
    second event, and of failures.
    """

    def run(step, done=("1", "2", "3")):
        project(**OUTBOX)
        calls = Counter()
        called_back = []
        seen_checkpoints = []

        def handler(event):
            calls[event.data] += 1
            seen_checkpoints.append(sql(CHECKPOINT)[0])
            Order.objects.create(name=event.data)
            record("room:A", "billed", event.data)
            transaction.on_commit(lambda: called_back.append(str(event.data)))
            if event.data == 2 and calls[2] == 1:
                step()

        relay = start(handler)
        for number in (1, 2, 3):
            add_entry(redis_client, "A", number, sequence=number)
            wait_until(lambda: group_is_done(redis_client))
            # Check now, because the next event would reveal a lost commit and have it repaired.
            assert sum(inbox(engine).values()) == number
        assert seen_checkpoints[1] == 2, "the second event had no reservation"
        assert names(engine) == called_back == list(done)
        assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event") == [len(done)]
        assert column(engine, CHECKPOINT) == [3]
        return calls[2], len(relay.facts.of(ConsumerFailed))

    return run


@ON_MYSQLDB_TOO
def test_an_event_takes_six_statements(project, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 600)
    questions = []

    def handler(event):
        questions.append((connection.connection, int(sql("SHOW SESSION STATUS LIKE 'Questions'")[1])))

    project(**OUTBOX | {"consumer_concurrency": 1})
    for number in range(1, 11):
        add_entry(redis_client, "A", number, sequence=number)
    start(handler)
    wait_until(lambda: len(questions) == 10)
    # The consumer's threads take turns, and each has its own connection.
    last = {}
    costs = []
    for driver, count in questions:
        if driver in last:
            costs.append(count - last[driver])
        last[driver] = count
    assert min(costs) == 6


def fail():
    raise ValueError("on purpose")


def catch_an_error():
    with suppress(db.IntegrityError):
        Order.objects.create(name="1")


def undo_a_block():
    with suppress(ValueError), transaction.atomic():
        Order.objects.create(name="undone")
        fail()


def fail_after_a_block():
    with transaction.atomic():
        Order.objects.create(name="undone")
    fail()


def mark_for_rollback():
    transaction.set_rollback(True)


def leave_a_block_open():
    transaction.atomic().__enter__()


def roll_back():
    connection.connection.rollback()


def lose_the_connection():
    with suppress(db.Error):
        sql("KILL CONNECTION_ID()")


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize(
    ("step", "calls", "failures"),
    [
        (undo_a_block, 1, 0),
        *((step, 2, 1) for step in (fail, fail_after_a_block, catch_an_error, mark_for_rollback, leave_a_block_open)),
        *((step, 2, 0) for step in (roll_back, lose_the_connection, db.close_old_connections)),
    ],
)
def test_each_event_takes_effect_once(handle, step, calls, failures):
    assert handle(step) == (calls, failures)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_rejected_event_leaves_nothing(handle):
    def reject():
        raise RejectedError("never")

    assert handle(reject, done=("1", "3")) == (1, 0)


@ON_MYSQLDB_TOO
def test_a_crash_after_a_commit_by_the_handler_would_skip_no_event(handle, engine):
    committed = []

    def step():
        connection.connection.commit()
        committed.append((column(engine, CHECKPOINT), inbox(engine)))

    assert handle(step) == (1, 0)
    assert committed == [([1], {"applied": 1})]


def test_a_handler_that_goes_on_after_a_deadlock_runs_again(handle, engine):
    codes = []

    class OnDjango(Session):
        def execute(self, statement):
            sql(statement.text)

    def step():
        try:
            lose_a_deadlock(engine, OnDjango())
        except db.OperationalError as error:
            codes.append(error.args[0])

    execute(engine, "CREATE TABLE hot (id INT PRIMARY KEY, number INT)")
    execute(engine, "INSERT INTO hot VALUES " + ", ".join(f"({number}, 0)" for number in range(200)))
    assert handle(step) == (2, 0)
    assert codes == [1213]


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("step", [fail_after_a_block, mark_for_rollback, roll_back])
def test_a_replay_with_a_reservation_takes_effect_once(project, engine, step):
    seen_checkpoints = []

    def handler(event):
        seen_checkpoints.append(sql(CHECKPOINT)[0])
        Order.objects.create(name=event.data)
        if len(seen_checkpoints) == 2:
            step()

    project(**OUTBOX)
    add_replays(engine, [("A", 1), ("A", 2)])
    execute(
        engine,
        "INSERT INTO zzol_inbox_event (consumer, event_id, channel, sequence, outcome, processed_at)"
        " SELECT consumer, event_id, channel, sequence, 'dead', created_at FROM zzol_inbox_dead_letter",
    )
    relay = start(handler)

    def is_applied():
        relay.consumer_dead_letters.replay([dead.id for dead in relay.consumer_dead_letters.list()])
        return inbox(engine) == {"applied": 2}

    wait_until(is_applied)
    assert seen_checkpoints[1:] == [2, 2], "the second replay had no reservation"
    assert (names(engine), column(engine, CHECKPOINT)) == (["1", "2"], [2])


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("step", [fail_after_a_block, mark_for_rollback, roll_back])
def test_on_success_with_a_reservation_takes_effect_once(project, redis_client, engine, step):
    seen_checkpoints = []
    called_back = []

    def on_success(event, result):
        seen_checkpoints.append(sql(CHECKPOINT)[0])
        Order.objects.create(name=event.data)
        transaction.on_commit(lambda: called_back.append(str(event.data)))
        if len(seen_checkpoints) == 2:
            step()

    project(**OUTBOX)
    task("billing", stream="orders", on_success=on_success)(lambda event: None)
    (relay,) = Command().make_relays(["default"], {"names": []})
    relay.start()
    for number in (1, 2):
        add_entry(redis_client, "A", number, sequence=number)
        wait_until(lambda: group_is_done(redis_client))
    assert seen_checkpoints[1] == 2, "the second callback had no reservation"
    assert names(engine) == called_back == ["1", "2"]
    assert (inbox(engine), column(engine, CHECKPOINT)) == ({"applied": 2}, [2])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_failed_handler_in_a_shared_transaction_sends_no_channels_message(project, redis_client, engine):
    """In a project's tests, the Channels layer delivers its messages with ``defer_in_test``."""
    delivered = []

    def handler(event):
        Order.objects.create(name=event.data)
        if event.data == 3:
            defer_in_test(db.connections["default"], lambda: delivered.append(event.data))
            raise RejectedError("never")

    project(**OUTBOX)
    add_numbers(redis_client, "A", range(1, 5))
    start(handler, own_transaction=False)
    wait_until(lambda: group_is_done(redis_client))
    assert (names(engine), delivered) == (["1", "2", "4"], [])

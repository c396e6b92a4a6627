"""The dead letter commands say what an action will run, in the dashboard's words."""

import uuid
from datetime import datetime

import pytest

from tests.support.cli import run_cli
from tests.support.databases import TABLES
from tests.support.dead_letter_commands import CONSUMERS, operator  # noqa: F401 - fixture
from tests.support.outbox import add_consumer_dead_letter, column, execute
from zzol_relay import DeadLetterFilter, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.operations.advice import Advisor

# ruff: noqa: F811

FAILED_AT = datetime(2020, 1, 5, 6)
EVENT_ID = uuid.UUID(int=1)


def add_failure(engine, number, **values):
    row = {
        "event_id": uuid.UUID(int=number).bytes, "consumer": "billing", "stream_key": "", "channel": "orders:A",
        "event_type": "paid", "status": "ENDED", "attempts": 12, "attempt_times": "", "last_error": "no",
        "location": "", "traceback": "", "first_at": FAILED_AT, "last_at": FAILED_AT, "next_at": FAILED_AT,
    }  # fmt: skip
    with engine.begin() as connection:
        connection.execute(TABLES.failure.insert().values(row | values))


@pytest.fixture
def task(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [Stream(name="orders", groups=True)], start=False)
    relay.task("billing", stream="orders", compensates=True, on_give_up=lambda *call: None)(lambda event: None)
    relay.beat()
    return relay


@pytest.mark.extended
@pytest.mark.parametrize(
    ("without_success", "give_up_error", "error", "words"),
    [
        (12, None, "no", "If the task then raises GiveUp, the refund runs"),
        (-1, None, "no", "It won't refund"),
        (None, None, "no", "It won't refund"),
        (12, "GiveUp", "no", "runs only the refund"),
        (None, "GiveUp", "GiveUp; then on_give_up failed: no", "runs only the refund"),
        (None, "GiveUp", "no", "no call and no refund"),
    ],
)
def test_what_a_replay_runs(without_success, give_up_error, error, words, task, sqlite_engine, cli_env):
    add_consumer_dead_letter(sqlite_engine, 1, last_error=error)
    add_failure(sqlite_engine, 1, attempts_without_success=without_success, give_up_error=give_up_error)
    for command in ("show", "replay"):
        said = run_cli("dead-letters", command, f'"{EVENT_ID}",', **cli_env).err
        assert words in said
        assert f"may have succeeded although it failed here. Look up the idempotency key {EVENT_ID}" in said
    said = run_cli("dead-letters", "discard", "--pending", "1", "--yes", **cli_env).err
    assert ("doesn't refund" in said, "a refund has begun" in said) == (True, give_up_error is not None)


def test_an_older_release_would_call_after_a_refund(task, sqlite_engine, cli_env):
    add_consumer_dead_letter(sqlite_engine, 1)
    add_failure(sqlite_engine, 1, attempts_without_success=12, give_up_error="GiveUp")
    older = "replace(replace(counters, 'kind', 'x'), 'refunds_calls', 'y')"
    execute(sqlite_engine, f"UPDATE zzol_relay_instance SET counters = CAST({older} AS BLOB)")
    said = run_cli("dead-letters", "show", "1", **cli_env).err
    assert "Upgrade every process" in said
    assert "may run the handler or make the call although a refund has begun" in said
    assert "a refund has begun" in run_cli("dead-letters", "discard", "1", "--yes", **cli_env).err


def test_a_begun_refund_waits_for_no_older_letter(task, sqlite_engine, cli_env):
    for number in (1, 2):
        add_consumer_dead_letter(sqlite_engine, number, channel="orders:A", sequence=number)
    add_failure(sqlite_engine, 2, attempts_without_success=12, give_up_error="GiveUp")
    assert "older" not in run_cli("dead-letters", "replay", "2", **cli_env).err


def test_only_overtaken_letters_are_replayed_out_of_order(sqlite_engine, cli_env):
    for number in (1, 3, 4):
        add_consumer_dead_letter(sqlite_engine, number, channel="orders:A", sequence=number)
    with sqlite_engine.begin() as connection:
        checkpoint = {"consumer": "billing", "channel": "orders:A", "last_sequence": 2, "updated_at": FAILED_AT}
        connection.execute(TABLES.checkpoint.insert().values(checkpoint))
    answer = run_cli("dead-letters", "replay", "1", "4", "--with-older", "--out-of-order", **cli_env)
    assert (answer.out, "the error of 1 older dead letter: 'no'" in answer.err) == ("replayed 3\n", True)
    assert column(sqlite_engine, "SELECT out_of_order_replay FROM zzol_inbox_dead_letter ORDER BY id") == [
        1,
        None,
        None,
    ]


def test_a_held_letter_keeps_the_time_of_its_failure(task, sqlite_engine, cli_env):
    for number in (1, 2):
        add_consumer_dead_letter(sqlite_engine, number, channel="orders:A", sequence=number, replays=number - 1)
    add_failure(sqlite_engine, 2)
    *_, first, second = run_cli("dead-letters", "list", **cli_env).out.splitlines()
    assert ("(held back)" in first, "(held back)" in second, "2020-01-05" in second) == (False, True, True)
    (group,) = task.consumer_dead_letters.groups(DeadLetterFilter(older_than="1h"))
    assert (group.count, group.last_seen) == (1, FAILED_AT)


def test_an_outbox_letter_is_offered_the_older_ones(operator):
    execute(operator.engine, "UPDATE zzol_outbox_event SET channel = 'room:A', sequence = id")
    answer = operator.run("replay", operator.events[1])
    assert (answer.code, "--with-older to replay 1 older dead letter" in answer.err) == (1, True)
    assert operator.run("replay", operator.events[1], "--with-older").out == "replayed 2\n"


def test_queued_replays_are_listed_and_stopped(operator):
    operator.run("replay", "--all", "--consumers", "--yes")
    assert operator.run("list", "--status", "queued", "--count").out == "3\n"
    assert operator.run("stop", "3").out == "stopped 1\n"
    assert operator.run("stop", "--all", "--consumer", "billing").out == "stopped 2\n"
    assert operator.statuses(CONSUMERS) == [*3 * ["DEAD_LETTER"], "DISCARDED"]
    assert (operator.run("stop", "--all").code, operator.run("stop").code) == (1, 2)


def test_the_idempotency_key_is_that_of_the_call(task, operator, cli_env):
    execute(operator.engine, "UPDATE zzol_outbox_event SET status = 'PENDING' WHERE id = 1")
    add_failure(operator.engine, 0, event_id=uuid.UUID(operator.events[0]).bytes, consumer="", status="RETRYING")
    add_failure(operator.engine, 7, status="RETRYING")
    answer = run_cli("retries", "now", "--all", **cli_env)
    assert answer.out == "retried 2\n"
    assert f"the idempotency key {uuid.UUID(int=7)}" in answer.err


def test_the_notes_on_a_discard_leave_out_the_retries_that_it_spares(task, sqlite_engine):
    add_failure(sqlite_engine, 1, status="RETRYING", last_error="PausedError: paused", give_up_error="GiveUp")
    add_failure(sqlite_engine, 2, status="RETRYING")
    advisor = Advisor(process_of(task).database, task.settings)

    def notes(which):
        return " ".join(advisor.outlook(task.retries.store, "discard", which).notes)

    assert "a refund has begun" not in notes(DeadLetterFilter())
    assert f"the idempotency key {uuid.UUID(int=2)}" in notes(DeadLetterFilter())
    assert "For 1 event, a refund has begun" in notes([each.id for each in task.retries.list()])

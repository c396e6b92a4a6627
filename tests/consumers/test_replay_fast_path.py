"""Replays use the fast path and the kept connections of live events, without relaxing any of their own rules."""

import contextvars

import pytest
from sqlalchemy import event as events
from sqlalchemy import text

from tests.support.consumers import SHARING, add_replays, commit_unnoticed, inbox, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import DeadLetterFilter, RejectedError
from zzol_relay.consumers.sql.kept_connections import KeptConnections
from zzol_relay.telemetry import LoopFailed

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]


@pytest.fixture(autouse=True)
def machine_is_never_too_slow(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._BUSY_TRANSACTIONS", 1)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._BUSY_GAP_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._MAX_AGE_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.failures.handler_replays._SERIES_SECONDS", MAX_WAIT)


def add_letters(engine, events):
    """Add replayed dead letters, with the inbox rows and checkpoints that their last attempts leave."""
    add_replays(engine, events)
    execute(
        engine,
        "INSERT INTO zzol_inbox_event (consumer, event_id, channel, sequence, outcome, processed_at)"
        " SELECT consumer, event_id, channel, sequence, 'dead', created_at FROM zzol_inbox_dead_letter",
    )
    execute(
        engine,
        "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
        " SELECT DISTINCT consumer, channel, 0, created_at FROM zzol_inbox_dead_letter",
    )


def wait_until_replayed(engine):
    wait_until(lambda: "PENDING" not in column(engine, "SELECT status FROM zzol_inbox_dead_letter"))


def of_channel(engine, table, name, channel):
    return column(engine, f"SELECT {name} FROM zzol_{table} WHERE channel = 'orders:{channel}'")


def test_a_replay_takes_five_statements_of_the_relay(engine, start_consumer):
    questions = []

    def handler(session, event):
        questions.append(int(session.execute(text("SHOW SESSION STATUS LIKE 'Questions'")).one()[1]))

    add_letters(engine, [(channel, number) for number in range(1, 6) for channel in "AB"])
    start_consumer(handler, consumer_concurrency=1)
    wait_until_replayed(engine)
    assert questions[-1] - questions[-2] == 5 + 1
    assert inbox(engine) == {"applied": 10}
    assert of_channel(engine, "inbox_checkpoint", "last_sequence", "B") == [5]


@pytest.mark.parametrize("declare", [{}, SHARING], ids=["default", "shared"])
def test_the_application_may_use_safe_updates(declare, engine, make_engine, start_consumer, effects):
    own = make_engine(engine.url)
    events.listen(own, "connect", lambda driver, entry: driver.cursor().execute("SET sql_safe_updates = 1"))
    add_letters(engine, [("A", number) for number in range(1, 9)])
    start_consumer(on=own, declare=declare)
    wait_until_replayed(engine)
    assert effects.of("A") == list(range(1, 9))


def test_the_fast_path_applies_no_event_that_is_finished_or_overtaken(engine, start_consumer, effects):
    def handler(session, event):
        write(session, event)
        if event.key == "rejects":
            raise RejectedError("no")

    channels = ["first", "applied", "discarded", "overtaken", "rejects", "last"]
    add_letters(engine, [(channel, 3) for channel in channels])
    execute(engine, "UPDATE zzol_inbox_checkpoint SET last_sequence = 2, applied_as_of = 2, last_applied = 1")
    execute(engine, "UPDATE zzol_inbox_checkpoint SET last_applied = 5 WHERE channel = 'orders:overtaken'")
    for outcome in ("applied", "discarded"):
        execute(engine, f"UPDATE zzol_inbox_event SET outcome = '{outcome}' WHERE channel = 'orders:{outcome}'")
    start_consumer(handler, consumer_concurrency=1)
    wait_until_replayed(engine)
    assert effects.all() == [("first", 3), ("last", 3)]
    assert inbox(engine) == {"applied": 3, "discarded": 1, "dead": 1, "rejected": 1}
    assert of_channel(engine, "inbox_dead_letter", "status", "overtaken") == ["DEAD_LETTER"]
    assert of_channel(engine, "inbox_checkpoint", "last_applied", "rejects") == [1]


@pytest.mark.parametrize("trouble", ["fails", "commits and fails", "loses its transaction"])
def test_an_outcome_commits_only_with_its_handler(trouble, engine, start_consumer, effects):
    def handler(session, event):
        if event.data == 3 and trouble == "commits and fails":
            commit_unnoticed(session)
        write(session, event)
        if event.data == 3 and trouble == "loses its transaction":
            session.connection().connection.rollback()
        elif event.data == 3:
            raise ValueError("a bug")

    add_letters(engine, [("A", number) for number in (1, 2, 3)])
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")
    start_consumer(handler).consumer_dead_letters.replay(DeadLetterFilter())
    wait_until_replayed(engine)
    outcomes = column(
        engine, "SELECT CONCAT(outcome, COALESCE(waits_for, '')) FROM zzol_relay_job_item ORDER BY position"
    )
    assert outcomes == ["succeeded", "succeeded", "failed"]
    assert (effects.of("A"), inbox(engine)) == ([1, 2], {"applied": 2, "dead": 1})
    assert of_channel(engine, "inbox_checkpoint", "last_sequence", "A") == [2]


@ON_ONE_DATABASE
def test_a_lost_kept_connection_is_replaced_at_once(engine, start_consumer, effects, monkeypatch):
    keep = KeptConnections.keep
    killed = []

    def keep_and_kill(connections, kept):
        if not killed:
            killed.append(kept.pooled.dbapi_connection.thread_id())
            execute(engine, f"KILL {killed[0]}")
        keep(connections, kept)

    monkeypatch.setattr(KeptConnections, "keep", keep_and_kill)
    add_letters(engine, [("A", number) for number in range(1, 9)])
    relay = start_consumer(consumer_concurrency=1)
    wait_until_replayed(engine)
    assert (len(killed), effects.of("A"), relay.facts.of(LoopFailed)) == (1, list(range(1, 9)), [])


@ON_ONE_DATABASE
def test_replays_on_one_thread_share_no_context_variables(engine, start_consumer):
    tenant = contextvars.ContextVar("tenant", default=None)
    found = []

    def handler(session, event):
        found.append(tenant.get())
        tenant.set(event.key)

    add_letters(engine, [(channel, 1) for channel in "ABC"])
    start_consumer(handler, consumer_concurrency=1)
    wait_until_replayed(engine)
    assert found == [None, None, None]

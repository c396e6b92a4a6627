"""An action changes only what its preview counted, however long the operator takes to confirm it."""

import uuid
from datetime import timedelta

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.dead_letter_rows import add_dead_letters
from tests.support.outbox import add_consumer_dead_letter, column, execute
from tests.support.retry_rows import add_retry
from tests.support.undone import add_undone
from zzol_relay import DeadLetterFilter

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

HOUR = timedelta(hours=1)


@pytest.fixture
def run(database_url, redis_server):
    return lambda line: run_cli(*line.split(), ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)


@pytest.mark.parametrize(("option", "selected"), [("--older-than", 1), ("--newer-than", 2)])
@pytest.mark.parametrize(
    ("module", "command"),
    [
        ("dead_letters", "dead-letters discard --consumers"),
        ("pending_replays", "dead-letters discard --consumers --pending"),
        ("undone", "undone discard"),
    ],
)
def test_ages_are_measured_at_the_prompt(engine, database, run, monkeypatch, module, command, option, selected):
    # The prompt appeared an hour before the discard runs.
    then = database.now() - HOUR
    table = "zzol_outbox_undone" if module == "undone" else "zzol_inbox_dead_letter"
    for number, at in ((1, then - HOUR), (2, then)):
        if module == "undone":
            add_undone(engine, number, found_at=at)
        else:
            status = "PENDING" if module == "pending_replays" else "DEAD_LETTER"
            add_consumer_dead_letter(engine, number, status=status, updated_at=at)
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.FailureList.now", lambda self: then)
    questions = []
    monkeypatch.setattr(f"zzol_relay.cli.{module}.confirm", lambda question, yes: questions.append(question))
    assert run(f"{command} --all {option} 30m").out == "discarded 1\n"
    assert "discard 1 " in questions[0].lower()
    assert column(engine, f"SELECT id FROM {table} WHERE status = 'DISCARDED'") == [selected]


def test_ages_stand_still_between_batches(producer, engine):
    add_dead_letters(engine, ["no"] * 502)

    def let_one_come_of_age(moved):
        an_hour_ago = "UTC_TIMESTAMP(6) - INTERVAL 1 HOUR"
        execute(engine, f"UPDATE zzol_inbox_dead_letter SET updated_at = {an_hour_ago} WHERE id = 502")

    older = DeadLetterFilter(older_than=3600)
    assert producer.consumer_dead_letters.discard(older, progress=let_one_come_of_age) == 501


def test_a_retry_that_was_spared_at_the_prompt_is_not_discarded(producer, engine, database, run, monkeypatch):
    add_retry(database, 1, "BrokerUnavailableError: no answer")
    add_retry(database, 2, "KeyError: 'winner'")
    monkeypatch.setattr("zzol_relay.cli.retries.confirm", lambda question, yes: add_retry(database, 1, "OSError: new"))
    assert run("retries discard --all").out == "discarded 1\n"
    assert [each.event_id for each in producer.retries.list()] == [uuid.UUID(int=1)]


def test_a_filter_spares_retries_that_wait_for_a_pause(producer, database, run):
    add_retry(database, 1, "PausedError: the stream live is paused")
    add_retry(database, 2, "KeyError: 'winner'")
    result = run("retries discard --all --yes")
    assert result.out == "discarded 1\n"
    assert "skipped 1 event waiting" in result.err
    (waiting,) = producer.retries.list()
    assert waiting.event_id == uuid.UUID(int=1)
    assert producer.retries.discard([waiting.id]) == 1

"""A replay never overtakes an older dead letter that can still be applied in order."""

import pytest
from sqlalchemy import event as events

from tests.support.cli import run_cli
from tests.support.consumers import SHARING, Effects, add_entry, add_numbers, add_replays, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater, migrate
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore

pytestmark = pytest.mark.locks_and_plans

ALL = DeadLetterFilter()
MODES = pytest.mark.parametrize("declare", [{}, SHARING], ids=["default", "shared"])


def fail_live(session, event):
    if not event.replayed:
        raise ValueError("odd" if event.data % 2 else "even")
    write(session, event)


def settle(engine):
    wait_until(lambda: "PENDING" not in column(engine, "SELECT status FROM zzol_inbox_dead_letter"))


def replay(relay, engine, which, **options):
    """Replay, and return the job's outcome and explanation for each letter."""
    relay.consumer_dead_letters.replay(which, **options)
    settle(engine)
    database = process_of(relay).database
    job = JobStore(database).get(relay.dead_letters.audit(1)[0].detail["job"])
    results = JobResults(database)
    items = results.items(job, None, limit=100)
    assert results.items(job, Outcome.HELD, limit=100) == [item for item in items if item.outcome == "held"]
    assert results.totals(job)["held"] == sum(group.letters for group in results.groups(job) if group.outcome == "held")
    return [f"{item.outcome} {item.explanation}".strip() for item in items]


def letters_of(relay, count):
    wait_until(lambda: relay.consumer_dead_letters.count() == count)
    return relay.consumer_dead_letters.list()


@MODES
def test_one_cause_is_held_behind_the_other(declare, start_consumer, engine, effects, redis_client):
    add_numbers(redis_client, "A", range(1, 6))
    relay = start_consumer(fail_live, declare=declare, max_attempts=1)
    held = f"held behind dead letter {letters_of(relay, 5)[1].id}"
    assert replay(relay, engine, DeadLetterFilter(error="odd")) == ["succeeded", held, held]
    assert [each.last_error for each in letters_of(relay, 4)] == 2 * ["ValueError: even", "ValueError: odd"]
    replay(relay, engine, ALL)
    assert effects.of("A") == [1, 2, 3, 4, 5]


@MODES
def test_a_failed_replay_holds_back_the_later_ones(declare, start_consumer, engine, effects):
    broken = [4]
    add_replays(engine, [("A", number) for number in range(1, 8)])
    relay = start_consumer(lambda *call: 1 / 0 if call[1].data in broken else write(*call), declare=declare)
    settle(engine)
    assert effects.of("A") == [1, 2, 3]
    broken.clear()
    replay(relay, engine, ALL)
    assert effects.of("A") == list(range(1, 8))


def test_on_sqlite(start_consumer, sqlite_engine, redis_client):
    effects = Effects(sqlite_engine)
    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start_consumer(fail_live, on=sqlite_engine, max_attempts=1)
    first, second, third = (each.id for each in letters_of(relay, 3))
    assert replay(relay, sqlite_engine, [first, third]) == ["succeeded", f"held behind dead letter {second}"]
    store = relay.consumer_dead_letters.store
    assert store.older(store.selected([third])) == ([third], [second])
    assert effects.of("A") == [1]


def test_a_rejected_event_in_between_hides_no_older_letter(start_consumer, engine, effects, redis_client, monkeypatch):
    """The checkpoint is then just before the replay, which is when the fast path applies."""
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)

    def handle(session, event):
        if event.data == 2:
            raise RejectedError("no")
        fail_live(session, event)

    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start_consumer(handle, max_attempts=1)
    first, third = letters_of(relay, 2)
    assert replay(relay, engine, [third.id]) == [f"held behind dead letter {first.id}"]


@ON_ONE_DATABASE
def test_what_holds_up_nothing(start_consumer, engine, effects, redis_client):
    """Letter 1 is overtaken, 3 is discarded, and 50 and 60 have no sequence number."""
    for number in (1, 2, 3, 50, 5, 60, 7):
        add_entry(redis_client, "A", number, sequence=number if number < 10 else None)
    relay = start_consumer(lambda *call: (write if call[1].data == 2 else fail_live)(*call), max_attempts=1)
    _, third, _, fifth, unnumbered, seventh = (each.id for each in letters_of(relay, 6))
    assert replay(relay, engine, [unnumbered, fifth]) == [f"held behind dead letter {third}", "succeeded"]
    relay.consumer_dead_letters.discard([third])
    assert replay(relay, engine, [fifth, seventh]) == 2 * ["succeeded"]
    assert effects.of("A") == [2, 60, 5, 7]


@ON_ONE_DATABASE
def test_a_letter_that_a_republish_has_applied_holds_up_nothing(start_consumer, engine, effects, redis_client):
    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(fail_live, max_attempts=1)
    first, second = letters_of(relay, 2)
    add_entry(redis_client, "A", 1, sequence=1, id=str(first.event_id), replay="1")
    effects.wait_for(1)
    store = relay.consumer_dead_letters.store
    assert store.older(store.selected([second.id])) == ([], [])
    assert replay(relay, engine, [second.id]) == ["succeeded"]


@ON_ONE_DATABASE
@pytest.mark.parametrize("on_replay", ["apply", "decline"])
def test_a_replay_may_overtake_if_someone_has_chosen_that(on_replay, start_consumer, engine, effects, redis_client):
    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(fail_live, declare={"on_replay": on_replay}, max_attempts=1)
    assert replay(relay, engine, [letters_of(relay, 2)[1].id], out_of_order=on_replay == "decline") == ["succeeded"]


@MODES
def test_replays_run_in_the_order_of_their_sequence_numbers(declare, start_consumer, engine, effects):
    add_replays(engine, [("A", number) for number in (1, 2, 3, 4, 9, 8, 6, 5, 7, 10)])
    start_consumer(declare=declare)
    settle(engine)
    assert effects.of("A") == list(range(1, 11))


@ON_ONE_DATABASE
def test_a_postponed_replay_keeps_its_delay_although_its_id_is_higher(start_consumer, engine, effects):
    calls = []

    def handle(session, event):
        calls.append(event.data)
        if event.data == 1:
            raise RetryLater("not yet", after=3600)
        write(session, event)

    add_replays(engine, [("A", 2), ("A", 1)])
    start_consumer(handle)
    wait_until(lambda: calls)
    for number in (7, 8, 9):
        add_replays(engine, [("B", number)])
        effects.wait_for(number - 6)
    assert calls == [1, 7, 8, 9]


@ON_ONE_DATABASE
def test_a_channel_with_gaps_is_read_once_and_then_only_its_new_letters(start_consumer, engine, effects):
    rows = []

    @events.listens_for(engine, "after_cursor_execute")
    def count(connection, cursor, statement, *rest):
        if "dead_letter.sequence IS NOT NULL" in statement:
            rows.append(cursor.rowcount)

    add_replays(engine, [("A", number) for number in range(10, 110, 10)])
    start_consumer()
    settle(engine)
    add_replays(engine, [("A", 120), ("A", 110)])
    effects.wait_for(12)
    assert (effects.of("A")[-2:], sum(rows)) == ([110, 120], 12)


@ON_ONE_DATABASE
def test_overtaken_letters_block_no_live_event(start_consumer, effects, redis_client):
    relay = start_consumer(declare={"on_dead_letter": "block"})
    add_numbers(redis_client, "A", [4])
    add_numbers(redis_client, "A", [1, 2], restored="true")
    assert [each.overtaken for each in letters_of(relay, 2)] == [True, True]
    add_numbers(redis_client, "A", [5])
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [4, 5]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("selection", [["--all", "--consumers", "--error", "even"], ["2", "4"]], ids=["filter", "ids"])
def test_the_command_offers_the_older_letters(selection, start_consumer, engine, redis_client, redis_server):
    migrate(engine)
    effects = Effects(engine)
    add_numbers(redis_client, "A", range(1, 6))
    letters_of(start_consumer(fail_live, max_attempts=1), 5)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET id = sequence")
    env = {"ZZOL_DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    command = ["dead-letters", "replay", *selection, "--yes", "--wait", "60s"]

    answer = run_cli(*command, **env)
    assert (answer.code, "held back 2" in answer.out, effects.all()) == (1, True, [])
    assert "behind older ones of their channels: 2." in answer.err
    assert "--with-older to replay 2 older dead letters" in answer.err
    assert "dead letter 4 was held back behind dead letter 1" in answer.err

    assert run_cli(*command, "--with-older", **env).code == 0
    assert effects.of("A") == [1, 2, 3, 4]
    assert run_cli("dead-letters", "discard", "5", "--yes", "--with-older", **env).code == 2

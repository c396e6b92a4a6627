"""Replays run in several channels at once, and share transactions if their consumer does."""

import threading
from collections import Counter

import pymysql
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy import event as events
from sqlalchemy.exc import OperationalError

from tests.support.consumers import FAST, KEY, ORDERS, add_numbers, add_replays, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater
from zzol_relay.consumers.failures import handler_replays, replay_lanes, replay_scheduler

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]

SHARED = {"own_transaction": False}


@pytest.fixture(autouse=True)
def batches_have_time(monkeypatch):
    monkeypatch.setattr(handler_replays, "BATCH_BUDGET_SECONDS", MAX_WAIT)


def statuses(engine):
    return column(engine, "SELECT status FROM zzol_inbox_dead_letter ORDER BY id")


def wait_until_replayed(engine):
    wait_until(lambda: "PENDING" not in statuses(engine))


@ON_ONE_DATABASE
def test_a_slow_replay_holds_up_no_older_postponed_or_distant_letter(engine, start_consumer, effects, monkeypatch):
    monkeypatch.setattr(replay_scheduler, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(replay_lanes, "_READ_AHEAD", 5)
    monkeypatch.setattr("zzol_relay.consumers.sql.dead_letter_queue._PAGE_ROWS", 5)
    may_end = threading.Event()
    calls = Counter()

    def handler(session, event):
        calls[event.key] += 1
        if event.key == "slow":
            assert may_end.wait(2 * MAX_WAIT)
        if event.key == "postponed" and calls[event.key] == 1:
            raise RetryLater("not yet", after=0)
        write(session, event)

    add_replays(engine, [("older", 1)])
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")
    add_replays(engine, [("postponed", 1), *(("slow", number) for number in range(1, 21)), ("distant", 1)])
    relay = start_consumer(handler)
    try:
        wait_until(lambda: effects.of("postponed") and effects.of("distant"))
        relay.consumer_dead_letters.replay(DeadLetterFilter())
        wait_until(lambda: effects.of("older"))
    finally:
        may_end.set()
    wait_until(lambda: effects.of("slow") == list(range(1, 21)))
    assert calls == {"slow": 20, "postponed": 2, "distant": 1, "older": 1}


@ON_ONE_DATABASE
def test_a_slow_replay_holds_up_no_other_after_an_outage(engine, start_consumer, effects, monkeypatch):
    monkeypatch.setattr(replay_scheduler, "_POLL_SECONDS", 0.05)
    has_begun, may_end = threading.Event(), threading.Event()

    def handler(session, event):
        if event.key == "slow":
            has_begun.set()
            assert may_end.wait(2 * MAX_WAIT)
        write(session, event)

    outages = [OperationalError("SELECT", None, pymysql.OperationalError(2013, "Lost connection"))]

    def fail_once(connection, cursor, statement, *rest):
        if has_begun.is_set() and "inbox_dead_letter" in statement and "SKIP LOCKED" in statement and outages:
            raise outages.pop()

    events.listen(engine, "before_cursor_execute", fail_once)
    add_replays(engine, [("slow", 1)])
    start_consumer(handler)
    try:
        assert has_begun.wait(MAX_WAIT)
        add_replays(engine, [("other", 1)])
        wait_until(lambda: effects.of("other"))
    finally:
        may_end.set()
    wait_until(lambda: effects.of("slow"))
    assert not outages


@ON_ONE_DATABASE
def test_the_replays_of_all_consumers_leave_connections_for_live_events(engine, make_relay, effects, redis_client):
    may_end = threading.Event()
    running = []

    def handler(session, event):
        if event.replayed:
            running.append(event)
            assert may_end.wait(2 * MAX_WAIT)
        write(session, event)

    names = ("mail", "crm", "tax")
    for name in names:
        add_replays(engine, [(channel, 1) for channel in "ABCD"])
        execute(engine, "UPDATE zzol_inbox_dead_letter SET consumer = :name WHERE consumer = 'billing'", name=name)
    with_default_pool = create_engine(engine.url)
    relay = make_relay(with_default_pool, [ORDERS], start=False, **FAST)
    for name in names:
        relay.consumer(name, stream="orders")(handler)
    try:
        relay.start()
        wait_until(lambda: len(running) >= 6)
        add_numbers(redis_client, "live", [1])
        effects.wait_for(3)
        assert len(running) == 6
        may_end.set()
        effects.wait_for(15)
    finally:
        may_end.set()
        relay.stop()
        with_default_pool.dispose()


@ON_ONE_DATABASE
def test_a_tasks_replay_that_waits_for_a_connection_holds_up_no_live_event(engine, make_relay, effects, redis_client):
    has_begun, may_end = threading.Event(), threading.Event()
    called = []

    def slow_handler(session, event):
        if event.replayed:
            has_begun.set()
            assert may_end.wait(2 * MAX_WAIT)

    add_replays(engine, [("A", 1)])
    execute(engine, "UPDATE zzol_inbox_dead_letter SET consumer = 'mail'")
    # Replays get one of this pool's three slots.
    with_small_pool = create_engine(engine.url, pool_size=4, max_overflow=0, pool_timeout=2 * MAX_WAIT)
    relay = make_relay(with_small_pool, [ORDERS], start=False, **FAST | {"consumer_concurrency": 1})
    relay.consumer("mail", stream="orders")(slow_handler)
    relay.task("billing", stream="orders", on_success=lambda session, event, result: write(session, event))(
        lambda event: called.append(event)
    )
    try:
        relay.start()
        assert has_begun.wait(MAX_WAIT)
        add_replays(engine, [("A", 1)])
        wait_until(lambda: called)
        add_numbers(redis_client, "live", [1, 2])
        wait_until(lambda: effects.of("live") == [1, 2])
        may_end.set()
        wait_until(lambda: effects.of("A") == [1])
    finally:
        may_end.set()
        relay.stop()
        with_small_pool.dispose()


@pytest.mark.parametrize("declare", [{}, SHARED], ids=["default", "shared"])
def test_replays_follow_the_transaction_mode(declare, engine, start_consumer, effects):
    sessions = []

    def handler(session, event):
        sessions.append(session)
        write(session, event)

    numbers = list(range(1, 16))
    add_replays(engine, [(channel, number) for number in numbers for channel in "AB"])
    start_consumer(handler, declare=declare)
    wait_until_replayed(engine)
    assert (effects.of("A"), effects.of("B")) == (numbers, numbers)
    assert len(set(sessions)) < 15 if declare else len(set(sessions)) == 30


def test_each_replay_in_a_shared_transaction_has_its_own_outcome(engine, start_consumer, effects):
    calls = Counter()
    errors = {5: ValueError("a bug"), 12: RejectedError("no"), 19: RetryLater("not yet", after=3600)}

    def handler(session, event):
        calls[event.data] += 1
        write(session, event)
        if event.data in errors:
            raise errors[event.data]

    add_replays(engine, [("A", number) for number in range(1, 22)])
    relay = start_consumer(handler, declare=SHARED | {"on_replay": "apply"})
    wait_until(lambda: any("not yet" in each.last_error for each in relay.retries.list()))
    assert effects.of("A") == [number for number in range(1, 19) if number not in errors]
    assert calls == Counter(range(1, 20))
    assert statuses(engine) == [*4 * ["DONE"], "DEAD_LETTER", *13 * ["DONE"], *3 * ["PENDING"]]


@ON_ONE_DATABASE
def test_a_replay_waits_although_another_process_has_finished_the_one_before(engine, start_consumer, effects):
    calls = Counter()

    def handler(session, event):
        calls[event.data] += 1
        if event.data == 1:
            execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DONE' WHERE id = :id", id=second)
        if event.data == 3:
            raise RetryLater("not yet", after=3600)
        write(session, event)

    add_replays(engine, [("A", 1), ("A", 2), ("A", 3), ("B", 4)])
    (second,) = column(engine, "SELECT id FROM zzol_inbox_dead_letter WHERE sequence = 2")
    start_consumer(handler, consumer_concurrency=1)
    wait_until(lambda: effects.of("B") or calls[3] > 1)
    assert calls == Counter([1, 3, 4])


@ON_ONE_DATABASE
def test_a_lost_transaction_costs_only_the_faulty_replay_its_attempt(engine, start_consumer, effects):
    def handler(session, event):
        write(session, event)
        if event.data == 6:
            session.connection().exec_driver_sql("ROLLBACK")
            raise ValueError("a bug")

    add_replays(engine, [("A", number) for number in range(1, 9)])
    start_consumer(handler, declare=SHARED | {"on_replay": "apply"})
    wait_until_replayed(engine)
    assert effects.of("A") == [1, 2, 3, 4, 5, 7, 8]


def test_a_shared_transaction_overtakes_no_locked_or_newly_replayed_letter(engine, start_consumer, effects):
    def handler(session, event):
        if event.data == 3:
            execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'PENDING' WHERE id = 5")
        write(session, event)

    add_replays(engine, [("A", number) for number in range(1, 13)])
    execute(engine, "UPDATE zzol_inbox_dead_letter SET id = id + 1000000")
    execute(engine, "UPDATE zzol_inbox_dead_letter SET id = sequence")
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER' WHERE id = 5")
    with engine.connect() as other_process:
        other_process.execute(text("SELECT fields FROM zzol_inbox_dead_letter WHERE id = 9 FOR UPDATE"))
        start_consumer(handler, declare=SHARED)
        wait_until(lambda: effects.count() >= 8)
        assert effects.of("A") == list(range(1, 9))
    wait_until(lambda: effects.of("A") == list(range(1, 13)))


@ON_ONE_DATABASE
@pytest.mark.parametrize("declare", [{}, SHARED], ids=["default", "shared"])
def test_replays_that_ran_during_a_crash_run_alone(declare, engine, start_consumer, effects, redis_client):
    """The markers of three crashes would make these dead letters, if crashes counted that weren't theirs alone."""
    markers = f"{KEY}:group:billing:replay:"
    running = []

    def handler(session, event):
        alone = redis_client.keys(f"{markers}*-alone")
        ours = [key for key in redis_client.keys(f"{markers}*-1") if redis_client.hlen(key) > 3]
        running.append((len(alone), len(ours)))
        write(session, event)

    add_replays(engine, [(channel, 1) for channel in "ABCD"])
    for id_ in column(engine, "SELECT id FROM zzol_inbox_dead_letter"):
        redis_client.hset(f"{markers}{id_}-1", mapping={"first": 1, "second": 1, "third": 1})
    start_consumer(handler, declare=declare)
    wait_until_replayed(engine)
    assert (effects.count(), running) == (4, 4 * [(1, 1)])


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.parametrize("suspect", ["hung", "second"])
def test_running_alone_does_not_wait_for_a_hung_replay(
    suspect, engine, start_consumer, effects, redis_client, monkeypatch
):
    monkeypatch.setattr(replay_scheduler, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(replay_lanes, "ISOLATION_SECONDS", 0.1)
    has_begun = threading.Event()
    may_end = threading.Event()
    isolated = []
    isolate = replay_lanes.ReplayLanes.isolate
    monkeypatch.setattr(replay_lanes.ReplayLanes, "isolate", lambda *both: isolated.append(isolate(*both)))

    def handler(session, event):
        if event.key == "hung":
            has_begun.set()
            assert may_end.wait(2 * MAX_WAIT)
        write(session, event)

    def replay(key):
        execute(engine, f"UPDATE zzol_inbox_dead_letter SET status = 'PENDING' WHERE id = {ids[key]}")

    keys = ["hung", "second", "third"]
    add_replays(engine, [(key, 1) for key in keys])
    ids = dict(zip(keys, column(engine, "SELECT id FROM zzol_inbox_dead_letter ORDER BY id"), strict=True))
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")
    redis_client.hset(f"{KEY}:group:billing:replay:{ids[suspect]}-1", "crashed", 1)
    replay("hung")
    start_consumer(handler)
    try:
        assert has_begun.wait(MAX_WAIT)
        replay("second")
        wait_until(lambda: isolated)
        replay("third")
        wait_until(lambda: statuses(engine) == ["PENDING", "DONE", "DONE"])
    finally:
        may_end.set()
    effects.wait_for(3)


@ON_ONE_DATABASE
def test_replays_that_deadlock_each_other_both_succeed(engine, start_consumer, effects):
    execute(engine, "CREATE TABLE account (name CHAR(1) PRIMARY KEY, balance INT)")
    execute(engine, "INSERT INTO account VALUES ('A', 0), ('B', 0)")
    credit = text("UPDATE account SET balance = balance + 1 WHERE name = :name")
    both_hold_one = threading.Barrier(2)
    calls = []

    def handler(session, event):
        calls.append(event.key)
        session.execute(credit, {"name": event.key})
        if calls.count(event.key) == 1:
            both_hold_one.wait(MAX_WAIT)
        session.execute(credit, {"name": "B" if event.key == "A" else "A"})

    add_replays(engine, [("A", 1), ("B", 1)])
    start_consumer(handler)
    wait_until_replayed(engine)
    assert (len(calls), column(engine, "SELECT balance FROM account")) == (3, [2, 2])


@ON_ONE_DATABASE
def test_three_stored_crashes_alone_make_a_dead_letter(engine, start_consumer, effects, redis_client):
    """A sample of the stored markers."""
    add_replays(engine, [("A", 1), ("B", 1)])
    first, _ = column(engine, "SELECT id FROM zzol_inbox_dead_letter ORDER BY id")
    tokens = {"5f0c1e9a7b3d2c48": 1, "0b7e4d21c9a85f36": 1, "e3a9167cd04b82f5": 1}
    for marker in (f"{first}-1", f"{first}-1-alone"):
        redis_client.hset(f"{KEY}:group:billing:replay:{marker}", mapping=tokens)
    start_consumer()
    wait_until(lambda: statuses(engine) == ["DEAD_LETTER", "DONE"])
    assert effects.all() == [("B", 1)]

"""The hourly history: what is counted, and how it is stored."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError

from tests.support.grants import create_user
from tests.support.outbox import KEY, column, execute, record
from tests.support.timing import within
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, Stream
from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.reporting.history_counts import OUTBOX, Counts
from zzol_relay.operations.sql.history import KEPT_HOURS, HistoryStore
from zzol_relay.operations.statistics.history import OTHER, Period, read_history
from zzol_relay.operations.statistics.history_writer import HistoryWriter

pytestmark = pytest.mark.usefixtures("relay_tables")

DAY = Period(24, 1)
STREAMS = [Stream(name="room", groups=True)]


def totals(database, source):
    series = read_history(database, DAY).series.get(source)
    return series and (sum(series.done), sum(series.failed), sum(series.dead))


def writer_of(database):
    return HistoryWriter(HistoryStore(database), dict, Supervisor())


def pay(session, event):
    if event.channel == "room:bad":
        raise KeyError("a private message")


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["documented grants", "sqlite"])
def test_an_incident_survives_replays_discards_and_restarts(kind, engine, sqlite_engine, make_relay, make_engine):
    own = sqlite_engine if kind == "sqlite" else make_engine(create_user(engine, "app", without="alembic_version"))
    relay = make_relay(own, STREAMS, start=False, retry_delay=0.01)
    relay.consumer("pay", stream="room", max_attempts=2, on_replay="apply")(pay)
    database = relay._process.database
    relay.start()
    record(relay, own, "good", 3)
    record(relay, own, "bad", 2)
    wait_until(lambda: relay.counters.get("consumed") == 3 and relay.counters.get("consumer_dead_lettered") == 2)
    relay.stop()
    relay.start()
    operator = make_relay(own if kind == "sqlite" else engine, STREAMS, start=False)
    operator.consumer_dead_letters.replay(DeadLetterFilter())
    record(relay, own, "good")
    wait_until(lambda: relay.counters["consumed"] == 4 and relay.counters["consumer_dead_lettered"] == 4)
    operator.consumer_dead_letters.discard(DeadLetterFilter())
    relay.stop()
    assert totals(database, "pay") == (4, 6, 2)
    assert totals(database, OUTBOX) == (6, 0, 0)
    (cause,) = read_history(database, DAY).causes.values()
    assert (cause.cause, cause.failed, cause.dead) == ("KeyError: operations/test_history.py in pay", 6, 2)
    assert "private" not in str(column(own, "SELECT progress FROM zzol_relay_duty"))


@pytest.mark.parametrize("failure", ["Redis refuses it", "its claim expires"])
def test_an_outbox_event_that_fails_again_after_a_replay_is_not_a_new_dead_letter(
    failure, engine, producer, make_worker, redis_client, database
):
    worker = make_worker(max_attempts=1)
    (recorded,) = record(producer, engine)
    for suffix in ("", ":1", ":2"):
        redis_client.lpush(f"{KEY}:seen:{recorded.event_id}{suffix}", "of the wrong type")
    for _ in range(3):
        if failure == "Redis refuses it":
            worker.run_once()
        else:
            worker._process.outbox.claims.claim()
            execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6)")
            worker.recover()
        assert producer.dead_letters.replay(DeadLetterFilter())
    worker._process.history.run_once(force=True)
    assert totals(database, OUTBOX) == (0, 3, 1)


def test_a_fork_leaves_the_parents_counts_to_the_parent(engine, make_relay, database):
    relay = make_relay(engine, start=False)
    record(relay, engine, count=3)
    relay.run_once()
    relay._process.history.failures.add("pay", "KeyError: f", failed=1)
    relay.after_fork()
    relay.start()
    record(relay, engine)
    wait_until(lambda: any(name.startswith("published") for name in relay.counters))
    relay.stop()
    assert totals(database, OUTBOX) == (1, 0, 0)
    assert totals(database, "pay") is None


def test_only_a_dead_letter_is_written_early_and_an_idle_writer_sends_nothing(database):
    statements = []
    event.listen(database.engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    writer = writer_of(database)
    writer.run_once(force=True)
    assert statements == []
    for dead, expected in [(0, (0, 1, 0)), (0, (0, 1, 0)), (1, (0, 3, 1))]:
        writer.failures.add("pay", "KeyError: f", failed=1, dead=dead)
        writer.run_once()
        assert totals(database, "pay") == expected


def test_concurrent_writers_lose_nothing(database):
    def work(_):
        writer = writer_of(database)
        for _ in range(10):
            writer.failures.add("pay", "KeyError: f", failed=1)
            writer.run_once(force=True)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert totals(database, "pay") == (0, 40, 0)


@pytest.mark.parametrize(("failing_step", "expected"), [("read", 2), ("replace", 1)])
def test_counts_wait_through_an_outage_unless_they_may_have_been_stored(database, monkeypatch, failing_step, expected):
    def lose_connection(*arguments):
        raise OperationalError(None, None, Exception(2013, "lost"), connection_invalidated=True)

    writer = writer_of(database)
    with monkeypatch.context() as patch:
        patch.setattr(HistoryStore, failing_step, lose_connection)
        writer.failures.add("pay", "KeyError: f", failed=1)
        writer.run_once(force=True)
    writer.failures.add("pay", "KeyError: f", failed=1)
    writer.run_once(force=True)
    assert totals(database, "pay") == (0, expected, 0)


def test_counts_that_waited_go_to_their_own_hour(database):
    writer = writer_of(database)
    writer._write_at = time.monotonic() + 1000
    writer.failures.add("pay", "KeyError: f", failed=1)
    writer.run_once()
    writer._samples[0] = writer._samples[0]._replace(at=time.monotonic() - 7200)
    writer.failures.add("pay", "KeyError: f", failed=1)
    writer.run_once(force=True)
    (cause,) = read_history(database, DAY).causes.values()
    assert cause.last_hour - cause.first_hour == 2


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_expired_or_damaged_row_is_ignored_and_reused(engine, database, is_damaged):
    store = HistoryStore(database)
    store.replace(int(store.now() // 3600) - KEPT_HOURS, None, {"pay": Counts(done=7)})
    if is_damaged:
        execute(engine, "UPDATE zzol_relay_duty SET progress = '[' WHERE name LIKE 'history:%'")
    assert read_history(database, Period(90, 24)).series == {}
    writer = writer_of(database)
    writer.failures.add("pay", "KeyError: f", failed=1)
    writer.run_once(force=True)
    assert totals(database, "pay") == (0, 1, 0)


def test_causes_beyond_the_limit_count_as_other(database):
    writer = writer_of(database)
    for number in range(25):
        writer.failures.add("pay", f"Error{number}: f", failed=1)
    writer.run_once(force=True)
    causes = read_history(database, DAY).causes
    assert (len(causes), causes["pay", OTHER].failed) == (21, 5)


@pytest.mark.timed
def test_a_locked_row_delays_a_stop_by_only_a_second(engine, make_relay):
    relay = make_relay(engine)
    history = relay._process.history
    history.failures.add("pay", "KeyError: f", failed=1)
    history.run_once(force=True)
    (name,) = column(engine, "SELECT name FROM zzol_relay_duty WHERE name LIKE 'history:%'")
    with engine.begin() as connection:
        connection.execute(text("SELECT 1 FROM zzol_relay_duty WHERE name = :name FOR UPDATE"), {"name": name})
        history.failures.add("pay", "KeyError: f", failed=1)
        with within(2.0):
            relay.stop()
    wait_until(lambda: all(each.name != "zzol-relay-history" for each in threading.enumerate()))


def test_a_successful_replay_counts_as_a_handled_event(engine, make_relay, database):
    is_repaired = threading.Event()
    relay = make_relay(engine, STREAMS, start=False)

    @relay.consumer("pay", stream="room", max_attempts=1)
    def pay_once_repaired(session, event):
        assert is_repaired.is_set()

    relay.start()
    record(relay, engine)
    wait_until(lambda: relay.counters.get("consumer_dead_lettered"))
    is_repaired.set()
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: column(engine, "SELECT status FROM zzol_inbox_dead_letter") != ["PENDING"])
    relay.stop()
    assert totals(database, "pay") == (1, 1, 1)


def test_a_writer_that_survives_a_fork_writes_nothing(monkeypatch):
    """Under gevent, the parent's thread goes on in the child, which has its own writer."""
    pids = iter([1])
    monkeypatch.setattr(
        "zzol_relay.operations.statistics.history_writer.os", SimpleNamespace(getpid=lambda: next(pids, 2))
    )
    reads = []
    writer = HistoryWriter(None, lambda: reads.append(1) or {}, Supervisor())
    writer.start()
    thread = writer._thread
    writer.begin_stop()
    thread.join()
    assert reads == []

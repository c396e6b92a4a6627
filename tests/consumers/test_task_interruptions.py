"""What a task repeats, and what it doesn't start, around handovers, stops, pauses, outages and failovers."""

import math
import threading
import time
import uuid
from contextlib import closing
from types import SimpleNamespace

import pytest
from sqlalchemy.event import listen

from tests.consumers.stopping import shorten_stops
from tests.support.backend import SECRET, Backend
from tests.support.backups import back_up, undone
from tests.support.consumers import (
    FAST,
    KEY,
    ORDERS,
    WRITE,
    add_entry,
    add_numbers,
    add_replays,
    group_is_done,
    inbox,
    order,
    pending,
    record,
)
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.streams import statuses
from tests.support.tasks import book
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import GiveUp, RejectedError
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.connections.errors import RolledBackError
from zzol_relay.consumers.calls import inbox as call_inbox
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.failures.replay_scheduler import ReplayScheduler
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.scheduling.drain import ShardDrain
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.consumers.tasks import runner
from zzol_relay.consumers.tasks.callbacks import Callbacks
from zzol_relay.consumers.webhooks import execution
from zzol_relay.telemetry import LoopFailed

pytestmark = ON_ONE_DATABASE


def spy(monkeypatch, owner, name):
    """Return a list that grows whenever the function is called."""
    calls = []
    original = getattr(owner, name)

    def record_call(*arguments, **options):
        calls.append(arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, record_call)
    return calls


def refund(session, event, error):
    session.execute(WRITE, {"channel": "refund", "number": event.data})


def test_a_shard_moves_only_after_its_call(start_task, service, effects, redis_client, make_relay, monkeypatch):
    drains = spy(monkeypatch, ShardDrain, "_suspend_slow")
    moved = []
    # The oldest member gets the only shard.
    second = make_relay(effects.engine, [ORDERS], start=False, **FAST)
    second.task("billing", stream="orders", on_success=book)(lambda event: moved.append(event.data) or service(event))
    service.slow = {1}
    add_numbers(redis_client, "A", [1, 2, 3])
    start_task(on_success=book)
    service.wait_for(1)
    monkeypatch.setattr("zzol_relay.consumers.runner.time.time_ns", lambda: 1)
    second.start()
    wait_until(lambda: drains)
    add_numbers(redis_client, "B", [4])
    wait_until(lambda: effects.of("B"))
    assert (service.of("A"), moved) == ([1], [])
    service.gate.set()
    wait_until(lambda: group_is_done(redis_client))
    assert (service.of("A"), effects.of("A"), moved) == ([1, 2, 3], [10, 20, 30], [2, 3])


def test_a_call_that_hangs_during_a_handover_holds_up_only_its_channel(
    start_task, service, engine, redis_client, monkeypatch
):
    """The handover is postponed for one call, and meanwhile another one begins to hang."""
    monkeypatch.setattr("zzol_relay.consumers.scheduling.drain._TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.drain._SECOND_TIMEOUT_SECONDS", 0.1)
    postponements = spy(monkeypatch, ShardDrain, "_suspend_slow")
    attempts = spy(monkeypatch, ShardDrain, "attempt")
    first_call = threading.Event()
    moved = []
    service.slow = {2}
    add_numbers(redis_client, "A", [1])
    start_task(lambda event: (service(event), first_call.wait(MAX_WAIT)))
    service.wait_for(1)
    monkeypatch.setattr("zzol_relay.consumers.runner.time.time_ns", lambda: 1)
    start_task(lambda event: moved.append(event.data))
    wait_until(lambda: postponements)
    add_entry(redis_client, "B", 2)
    service.wait_for(2)
    first_call.set()
    wait_until(lambda: len(attempts) == 2)
    add_entry(redis_client, "B", 3)
    add_entry(redis_client, "C", 4)
    wait_until(lambda: service.of("C"))
    assert (service.of("B"), moved) == ([2], [])
    service.gate.set()
    wait_until(lambda: moved == [3])


def test_a_hung_call_does_not_keep_a_shard_from_recovering(start_task, service, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.targets.Task.max_call_wait", 0.1)
    finishes = spy(monkeypatch, ShardReader, "_finish_calls")
    service.slow = {1}
    add_numbers(redis_client, "A", [1, 2])
    start_task()
    service.wait_for(1)
    # As after a failover, the reader gives up its lease, and starts over.
    monkeypatch.setattr(ConsumerSafeguards, "must_resume", lambda *arguments: not finishes)
    wait_until(lambda: finishes)
    add_entry(redis_client, "B", 3)
    wait_until(lambda: service.of("B"))
    assert service.of("A") == [1]
    service.gate.set()
    wait_until(lambda: group_is_done(redis_client))
    assert service.of("A") == [1, 2]


@pytest.mark.parametrize("on_success", [None, book])
def test_a_stop_records_the_running_calls_and_starts_no_more(on_success, start_task, service, effects, redis_client):
    service.slow = {1}
    for channel in "ABCD":
        add_numbers(redis_client, channel, [1, 2])
    relay = start_task(on_success=on_success, concurrency=3)
    service.wait_for(3)
    (running,) = process_of(relay).consumers.runners
    stopping = threading.Thread(target=relay.stop)
    stopping.start()
    wait_until(lambda: running._stopping)
    service.gate.set()
    stopping.join(MAX_WAIT)
    assert (len(service.calls), inbox(effects.engine)) == (3, {"applied": 3})
    assert [one["times_delivered"] for one in pending(redis_client)] == [0] * 5
    start_task(on_success=on_success)
    wait_until(lambda: group_is_done(redis_client))
    assert [service.of(channel) for channel in "ABCD"] == [[1, 2]] * 4
    assert effects.count() == (8 if on_success else 0)


def test_a_stop_records_a_call_whose_lane_is_locked_for_a_moment(
    start_task, service, effects, redis_client, monkeypatch
):
    """Events without a key share their lanes, so their callbacks often meet each other's locks."""
    attempts = spy(monkeypatch, Callbacks, "_after_commit")
    service.slow = {2}
    add_numbers(redis_client, "A", [1, 2])
    relay = start_task(on_success=book)
    service.wait_for(2)
    (running,) = process_of(relay).consumers.runners
    stopping = threading.Thread(target=relay.stop)
    with effects.engine.begin() as other:
        other.exec_driver_sql(
            "SELECT 1 FROM zzol_inbox_checkpoint WHERE consumer = 'billing' AND channel = 'orders:A' FOR UPDATE"
        )
        stopping.start()
        wait_until(lambda: running._stopping)
        service.gate.set()
        wait_until(lambda: len(attempts) >= 2)
    stopping.join(MAX_WAIT)
    assert (service.of("A"), effects.of("A")) == ([1, 2], [10, 20])


def test_a_call_that_outlasts_the_stop_is_repeated(start_task, service, effects, redis_client, caplog, monkeypatch):
    shorten_stops(monkeypatch)
    service.slow = {1}
    add_numbers(redis_client, "A", [1, 2])
    relay = start_task(on_success=book)
    service.wait_for(1)
    relay.stop()
    assert [one["times_delivered"] for one in pending(redis_client)] == [0, 0]
    assert "another process may repeat a task's call" in caplog.text
    assert redis_client.pttl(f"{KEY}:group:billing:turn") > 0
    service.gate.set()
    # Skip the wait for the lease to expire.
    redis_client.delete(f"{KEY}:group:billing:turn", f"{KEY}:group:billing:members")
    start_task(on_success=book)
    effects.wait_for(2)
    assert (service.of("A"), effects.of("A")) == ([1, 1, 2], [10, 20])


def test_a_pause_lets_the_running_call_finish(start_task, service, effects, redis_client):
    service.slow = {30}
    add_numbers(redis_client, "A", range(1, 61))
    relay = start_task(on_success=book)
    service.wait_for(30)
    relay.pauses.pause("consumer", "billing", reason="test", force=True)
    wait_until(relay.paused)
    service.gate.set()
    effects.wait_for(30)
    wait_until(lambda: len(pending(redis_client)) == 30)
    assert len(service.calls) == 30
    relay.pauses.resume("consumer", "billing")
    effects.wait_for(60)
    assert service.of("A") == list(range(1, 61))


@pytest.mark.extended
def test_replays_go_on_after_a_pause_although_one_of_them_hangs(start_task, service, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.failures.replay_scheduler._POLL_SECONDS", 0.1)
    waits = spy(monkeypatch, ReplayScheduler, "_wait_for_all")
    service.slow = {1}
    add_replays(engine, [("A", 1)])
    relay = start_task()
    service.wait_for(1)
    waits.clear()
    relay.pauses.pause("consumer", "billing", reason="test", force=True)
    wait_until(lambda: waits)
    add_replays(engine, [("B", 2)])
    relay.pauses.resume("consumer", "billing")
    wait_until(lambda: inbox(engine) == {"applied": 1})
    assert service.calls == [("A", 1), ("B", 2)]


def test_a_replay_repeats_a_refund_that_crashes_have_interrupted(start_task, service, engine, effects, redis_client):
    service.errors = {1: [GiveUp("the account is closed")]}
    event_id = str(uuid.uuid4())
    redis_client.hset(f"{KEY}:group:billing:replay:give-up-{event_id}", mapping={"first": 1, "second": 1, "third": 1})
    add_entry(redis_client, "A", 1, sequence=1, id=event_id)
    relay = start_task(on_give_up=refund, compensates=True)
    wait_until(relay.consumer_dead_letters.count)
    (letter,) = relay.consumer_dead_letters.list()
    assert "begun 3 times and never finished" in letter.last_error
    relay.consumer_dead_letters.replay([letter.id])
    wait_until(lambda: column(engine, "SELECT status FROM zzol_inbox_dead_letter") != ["PENDING"])
    assert (service.of("A"), effects.of("refund")) == ([1], [1])


@pytest.mark.parametrize("kind", ["task", "webhook"])
def test_no_call_starts_after_the_lease_has_ended(kind, start_task, service, make_shop, redis_client, monkeypatch):
    """The renewals hang, as they do while Redis is unreachable."""
    postponements = spy(monkeypatch, runner if kind == "task" else execution, "postponed")
    keep_lease = Group.keep_lease
    is_reachable = threading.Event()

    async def hanging(*arguments):
        await until(is_reachable.is_set)
        return await keep_lease(*arguments)

    def answer(events):
        for each in events:
            service(SimpleNamespace(key="A", data=each["data"]))
        return 200

    monkeypatch.setattr(Group, "keep_lease", hanging)
    service.slow = {1}
    add_numbers(redis_client, "A", [1, 2])
    with closing(Backend(answer).start()) as backend:
        relay = make_shop(consumer_lease=2.0, consumer_batch=1, webhook_secret=SECRET)
        if kind == "task":
            relay.task("billing", stream="orders")(service)
        else:
            relay.webhook("billing", stream="orders", url=backend.url)
        relay.start()
        service.wait_for(1)
        # Redis keeps the lease, so that only the process's own clock can tell.
        redis_client.persist(f"{KEY}:group:billing:turn")
        time.sleep(2.0)
        service.gate.set()
        wait_until(lambda: postponements or len(service.calls) > 1)
        assert service.of("A") == [1]
        is_reachable.set()
        wait_until(lambda: group_is_done(redis_client))
    assert service.of("A") == [1, 2]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(ValueError("a bug"), "dead"), pytest.param(RejectedError("no"), "rejected", marks=pytest.mark.extended)],
)
def test_a_failed_call_is_not_repeated_while_its_outcome_cannot_be_stored(
    error, outcome, start_task, service, engine, redis_client
):
    read_only = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = 'running with the --read-only option'"
    execute(engine, f"CREATE TRIGGER refuse BEFORE INSERT ON zzol_inbox_event FOR EACH ROW {read_only}")
    service.errors = {1: 100 * [error]}
    add_entry(redis_client, None, 1)
    relay = start_task(max_attempts=1, settings={"reconnect_delay": 0.01, "reconnect_delay_max": 0.02})
    wait_until(lambda: len(relay.facts.of(LoopFailed)) > 2)
    execute(engine, "DROP TRIGGER refuse")
    wait_until(lambda: inbox(engine) == {outcome: 1})
    assert service.of(None) == [1]


@pytest.mark.extended
@pytest.mark.parametrize("error", [ValueError("a bug"), RejectedError("no")], ids=["dead", "rejected"])
def test_a_failed_replay_is_not_repeated_while_its_outcome_cannot_be_stored(error, start_task, service, engine):
    read_only = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = 'running with the --read-only option'"
    add_replays(engine, [("A", 1)])
    execute(engine, f"CREATE TRIGGER refuse BEFORE UPDATE ON zzol_inbox_dead_letter FOR EACH ROW {read_only}")
    service.errors = {1: 100 * [error]}
    relay = start_task(settings={"reconnect_delay": 0.01, "reconnect_delay_max": 0.02})
    wait_until(lambda: service.calls and len(relay.facts.of(LoopFailed)) > 1)
    execute(engine, "DROP TRIGGER refuse")
    wait_until(lambda: column(engine, "SELECT status FROM zzol_inbox_dead_letter") != ["PENDING"])
    assert service.of("A") == [1]
    if isinstance(error, ValueError):
        service.errors.clear()
        (letter,) = relay.consumer_dead_letters.list()
        relay.consumer_dead_letters.replay([letter.id])
        wait_until(lambda: inbox(engine) == {"applied": 1})
        assert service.of("A") == [1, 1]


def test_a_call_is_not_repeated_while_its_record_fails(start_task, service, engine, redis_client):
    execute(engine, "CREATE TRIGGER refuse BEFORE INSERT ON zzol_inbox_event FOR EACH ROW SIGNAL SQLSTATE '45000'")
    for channel in "AB":
        add_numbers(redis_client, channel, [1, 2])
    relay = start_task(max_attempts=1, settings={"reconnect_delay": 0.01, "reconnect_delay_max": 0.02})
    wait_until(lambda: len(relay.facts.of(LoopFailed)) > 5)
    execute(engine, "DROP TRIGGER refuse")
    wait_until(lambda: inbox(engine) == {"applied": 4})
    assert [service.of(channel) for channel in "AB"] == [[1, 2]] * 2


@pytest.mark.parametrize("error", [GiveUp("no"), RejectedError("no")], ids=repr)
def test_a_commit_listener_cannot_undo_a_successful_call(error, start_task, service, effects, redis_client):
    def refuse(session):
        raise error

    def on_success(session, event, result):
        listen(session, "before_commit", refuse)

    add_numbers(redis_client, "A", [1])
    start_task(on_success=on_success, on_give_up=refund, compensates=True, max_attempts=2)
    wait_until(lambda: group_is_done(redis_client))
    assert (service.of("A"), effects.all(), inbox(effects.engine)) == ([1], [], {"dead": 1})


def test_the_conflicts_of_different_events_do_not_add_up(start_task, service, engine, redis_client):
    deadlocks = {number: [RolledBackError("deadlock")] for number in range(1, 8)}

    def store(session, event, result):
        if deadlocks[event.data]:
            raise deadlocks[event.data].pop()

    add_numbers(redis_client, "A", deadlocks)
    start_task(max_attempts=1, on_success=store)
    wait_until(lambda: group_is_done(redis_client))
    assert inbox(engine) == {"applied": 7}


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize("on_success", [None, book])
@pytest.mark.parametrize("ending", ["returns", "returns after the rewind", "gives up after the rewind"])
def test_a_running_call_does_not_bury_a_refund_that_a_failover_has_lost(
    ending, on_success, start_task, service, effects, redis_client, monkeypatch
):
    start_task(on_success=on_success, on_give_up=refund, compensates=True, settings={"heartbeat_interval": 60.0})
    add_entry(redis_client, "A", 1, sequence=1)
    wait_until(lambda: service.calls and group_is_done(redis_client))
    restore = back_up(effects.engine)
    service.errors = {2: [GiveUp("the account is closed")] * 2}
    service.slow = {3}
    for number in (2, 3):
        add_entry(redis_client, "A", number, sequence=number)
    wait_until(lambda: 3 in service.of("A") and len(pending(redis_client)) == 1)
    execute(effects.engine, "DELETE FROM effect")
    restore()
    # A real failover takes longer than this.
    time.sleep(0.1)
    if ending != "returns":
        monkeypatch.setattr("zzol_relay.consumers.targets.Task.max_call_wait", 0.1)
        add_entry(redis_client, "B", 5, sequence=1)
        wait_until(lambda: service.of("B"))
    if ending == "gives up after the rewind":
        service.errors[3] = [GiveUp("the account is closed")] * 2
    service.gate.set()
    add_entry(redis_client, "A", 4, sequence=4)
    wait_until(lambda: 4 in service.of("A") and group_is_done(redis_client))
    if ending == "gives up after the rewind":
        # That call had no effect, so it needs no repeat.
        assert (effects.of("refund"), service.of("A")) == ([2, 3], [1, 2, 3, 2, 4])
    else:
        assert (effects.of("refund"), service.of("A")) == ([2], [1, 2, 3, 2, 3, 4])


@pytest.mark.extended
@pytest.mark.parametrize("on_success", [None, book])
def test_a_failover_that_undoes_events(on_success, start_task, service, effects, make_relay, redis_client):
    """One undone event is being called, and the next one is waiting. A new event reuses the first one's number."""
    engine = effects.engine
    shop = make_relay(engine, [ORDERS])

    def sell(*numbers):
        record(shop, engine, [order("A", number) for number in numbers])
        wait_until(lambda: statuses(engine).keys() == {"PUBLISHED"})

    sell(1)
    restore = back_up(engine)
    service.slow = {-2}
    start_task(on_success=on_success)
    sell(-2, -3)
    service.wait_for(2)
    execute(engine, "DELETE FROM effect")
    restore()
    wait_until(lambda: len(undone(engine)) == 2)
    service.gate.set()
    sell(2)
    wait_until(lambda: 2 in service.of("A") and group_is_done(redis_client))
    assert service.of("A") == [1, -2, 1, 2]
    assert effects.of("A") == ([10, 20] if on_success else [])


@pytest.mark.extended
def test_later_records_do_not_hide_a_lost_dead_letter(start_task, service, engine, redis_client, monkeypatch):
    """More calls end after the failover, one by one, than the watermark has room for."""
    monkeypatch.setattr("zzol_relay.consumers.calls.inbox._UNCHECKED_SECONDS", math.inf)
    unrecorded = spy(monkeypatch, call_inbox, "postponed")
    gates = {number: threading.Event() for number in range(1, 31)}

    def call(event):
        service(event)
        assert gates[event.data].wait(MAX_WAIT)

    service.errors = {0: [ValueError()] * 2}
    for number in gates:
        add_numbers(redis_client, str(number), [number])
    start_task(call, concurrency=40, max_attempts=1, settings={"consumer_concurrency": 1, "heartbeat_interval": 60.0})
    service.wait_for(len(gates))
    restore = back_up(engine)
    add_entry(redis_client, "A", 0, sequence=1)
    wait_until(lambda: inbox(engine) == {"dead": 1} and len(pending(redis_client)) == len(gates))
    restore()
    for count, gate in enumerate(gates.values(), 1):
        gate.set()
        wait_until(lambda count=count: inbox(engine).get("applied") == count or unrecorded)
    wait_until(lambda: column(engine, "SELECT status FROM zzol_inbox_dead_letter") == ["DEAD_LETTER"])

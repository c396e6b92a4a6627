"""Consumers handle each event once, in the order of its channel."""

import threading
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from tests.support.consumers import (
    KEY,
    add_entry,
    add_numbers,
    group_is_done,
    inbox,
    order,
    pending,
    record,
    sees_later_commits,
    wait_until_reading,
    write,
)
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE, change_user, create_user
from tests.support.outbox import column, execute
from tests.support.telemetry_recorder import failure_of
from tests.support.timing import within
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import InboundEvent, Stream
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.telemetry import ConsumerBehind, ConsumerFailed, ConsumerHandled, GroupRestored

pytestmark = [
    pytest.mark.usefixtures("relay_tables"),
    pytest.mark.quick,
    pytest.mark.main_path,
    pytest.mark.locks_and_plans,
]


class Gate:
    """A handler that waits in some channels until the ``with`` block of this object ends, and then writes."""

    def __init__(self, *held: str | None) -> None:
        self._held = held
        self._open = threading.Event()
        self.entered = threading.Event()

    def __call__(self, session: Session, event: InboundEvent) -> None:
        if event.key in self._held:
            self.entered.set()
            assert self._open.wait(20)
        write(session, event)

    def __enter__(self) -> None: ...

    def __exit__(self, *exc_info: object) -> None:
        self._open.set()


@ON_MYSQLDB_TOO
def test_each_event_once_and_in_order(engine, start_consumer, redis_client, effects):
    """The inbox and the checkpoints match the handler's writes, and every entry is acknowledged."""
    relay = start_consumer()
    for number in range(1, 21):
        record(relay, engine, [order("A", number), order("B", number), order(None, number)])
    wait_until(lambda: effects.count() == 60 and group_is_done(redis_client))
    assert effects.of("A") == effects.of("B") == list(range(1, 21))
    assert inbox(engine) == {"applied": 60}
    checkpoints = column(engine, "SELECT CONCAT(channel, ' ', last_sequence) FROM zzol_inbox_checkpoint")
    assert {"orders:A 20", "orders:B 20"} <= set(checkpoints)


@ON_ONE_DATABASE
def test_each_consumer_gets_every_event(engine, redis_client, effects, make_shop):
    """And a slow consumer does not delay the others."""
    relay = make_shop()
    gate = Gate("A")
    relay.consumer("billing", stream="orders")(write)
    relay.consumer("shipping", stream="orders", types=["order.paid"])(gate)
    relay.start()
    with gate:
        record(relay, engine, [order("A", n) for n in range(5)])
        assert gate.entered.wait(MAX_WAIT)
        # When "shipping" gets to these, "billing" has already noted them in the inbox.
        record(relay, engine, [order("A", n) for n in range(5, 10)])
        wait_until(lambda: effects.of("A") == list(range(10)))
        assert inbox(engine, "shipping") == {}
    wait_until(lambda: effects.count() == 20 and group_is_done(redis_client, "shipping"))
    assert inbox(engine, "billing") == inbox(engine, "shipping") == {"applied": 10}


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.slow
def test_members_of_a_group_share_the_shards_and_keep_the_order(engine, redis_client, effects, make_shop):
    """Each process reads some shards. If both read the same one, entries would be handled out of order."""
    stream = Stream(name="orders", shards=4, groups=True)
    relays = [make_shop(stream, consumer_name=name) for name in ("one", "two")]
    for relay in relays:
        relay.consumer("billing", stream="orders")(write)
        relay.start()
    channels = [f"a{n}" for n in range(12)]
    for number in range(1, 31):
        record(relays[number % 2], engine, [order(channel, number) for channel in channels])
    keys = stream_keys("zzol", "orders", 4)
    wait_until(lambda: effects.count() == 360, timeout=60)
    wait_until(lambda: all(group_is_done(redis_client, key=key) for key in keys))
    for channel in channels:
        assert effects.of(channel) == list(range(1, 31))
    assert inbox(engine) == {"applied": 360}
    # The first process hands its shards over when their blocking reads end. A lease is "<process>:<number>".
    leases = [f"{key}:group:billing:turn" for key in keys]
    wait_until(lambda: len({lease.partition(":")[0] for lease in redis_client.mget(leases) if lease}) == 2)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.slow
def test_another_process_takes_over_a_shard(engine, start_consumer, redis_client, effects):
    """One shard and three processes, of which the reading one stops: the order stays."""
    relays = [start_consumer() for _ in range(3)]
    for number in range(1, 121):
        record(relays[-1], engine, [order("A", number), order("B", number)])
        if number in (40, 80):
            relays[number // 40 - 1].stop()
    wait_until(lambda: effects.count() == 240 and group_is_done(redis_client))
    assert effects.of("A") == effects.of("B") == list(range(1, 121))
    assert inbox(engine) == {"applied": 240}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_slow_channel_stops_no_other(engine, start_consumer, redis_client, effects):
    """The entries of the slow channel that do not fit into memory wait in Redis, and keep their order."""
    gate = Gate("slow")
    relay = start_consumer(gate, consumer_channel_capacity=4, consumer_capacity=20, consumer_batch=3)
    with gate:
        record(relay, engine, [order("slow", n) for n in range(100)])
        assert gate.entered.wait(MAX_WAIT)
        record(relay, engine, [order("quick", n) for n in range(50)])
        wait_until(lambda: effects.of("quick") == list(range(50)))
        assert effects.of("slow") == []
    wait_until(lambda: effects.count() == 150 and group_is_done(redis_client))
    assert effects.of("slow") == list(range(100))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_no_more_is_read_than_can_be_held(engine, start_consumer, redis_client, effects):
    """While the handlers wait, at most ``consumer_capacity`` entries are read."""
    gate = Gate(*(f"a{n}" for n in range(40)))
    relay = start_consumer(gate, consumer_capacity=10, consumer_channel_capacity=10)
    with gate:
        record(relay, engine, [order(f"a{n}", n) for n in range(40)])
        wait_until(lambda: len(pending(redis_client)) == 10)
        relay.facts.wait_for_beats(f"consumer billing {KEY}", 2)
        assert len(pending(redis_client)) == 10
    wait_until(lambda: effects.count() == 40 and group_is_done(redis_client))


@ON_ONE_DATABASE
def test_a_resent_event_has_no_second_effect(start_consumer, redis_client, effects):
    """The inbox recognises the event id, though the entry has another id."""
    relay = start_consumer()
    same = "0190a5b2-0000-7000-8000-000000000001"
    for _ in range(3):
        add_entry(redis_client, None, 1, id=same)
    wait_until(lambda: effects.count() == 1 and group_is_done(redis_client))
    add_entry(redis_client, None, 1, id=same)
    # More than 3 if a lease ran out on a slow machine and an entry was delivered again.
    wait_until(lambda: sum(fact.duplicates for fact in relay.facts.of(ConsumerHandled)) >= 3)
    wait_until(lambda: group_is_done(redis_client))
    assert [number for _, number in effects.all()] == [1]
    # No transaction failed: the inbox was read first, and did not only rely on its unique key.
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_a_handler_that_raises_leaves_nothing_behind(engine, start_consumer, redis_client, effects):
    """Its writes are rolled back. The other entries are handled, once."""
    failures = iter(range(3))

    def handle(session: Session, event: InboundEvent) -> None:
        write(session, event)
        if event.data == 5 and next(failures, None) is not None:
            raise ValueError("not yet")

    relay = start_consumer(handle)
    record(relay, engine, [order("A", n) for n in range(10)] + [order("B", n) for n in range(10)])
    wait_until(lambda: effects.count() == 20 and group_is_done(redis_client))
    assert effects.of("A") == effects.of("B") == list(range(10))
    assert len(relay.facts.of(ConsumerFailed)) <= 3


class Overdue(BaseException):
    """Some libraries derive their timeouts from BaseException, such as func_timeout and gevent."""


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("ends", [Overdue, SystemExit, KeyboardInterrupt, GeneratorExit, StopIteration])
def test_a_handler_cannot_end_its_worker_thread(engine, start_consumer, redis_client, effects, ends):
    """Such an exception is a failure like any other, and other channels go on."""

    def handler(session: Session, event: InboundEvent) -> None:
        if event.key == "B":
            raise ends("over")
        write(session, event)

    relay = start_consumer(handler, consumer_concurrency=1, max_attempts=2)
    record(relay, engine, [order(name, 1) for name in "ABC"])
    wait_until(lambda: effects.count() == 2 and group_is_done(redis_client))
    assert effects.of("B") == []
    assert inbox(engine).get("applied") == 2


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_a_deadlock_is_not_a_failure(engine, start_consumer, redis_client, effects):
    """The transaction that the server rolled back runs again, and no attempt is counted."""
    execute(engine, "CREATE TABLE hot (id INT PRIMARY KEY, number INT)")
    execute(engine, "INSERT INTO hot VALUES (1, 0), (2, 0)")
    both = threading.Barrier(2)
    crossed = threading.Event()

    def handle(session: Session, event: InboundEvent) -> None:
        rows = (1, 2) if event.key == "A" else (2, 1)
        session.execute(text("UPDATE hot SET number = number + 1 WHERE id = :id"), {"id": rows[0]})
        if not crossed.is_set():
            both.wait(MAX_WAIT)
            crossed.set()
        session.execute(text("UPDATE hot SET number = number + 1 WHERE id = :id"), {"id": rows[1]})
        write(session, event)

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", 1)])
    record(relay, engine, [order("B", 1)])
    wait_until(lambda: effects.count() == 2 and group_is_done(redis_client))
    assert column(engine, "SELECT number FROM hot") == [2, 2]
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_while_the_database_is_unavailable_entries_wait(start_consumer, redis_client, effects, database_server):
    """An outage counts no attempt and makes no dead letter."""
    relay = start_consumer(max_attempts=1)
    wait_until_reading(redis_client)
    database_server.kill()
    try:
        add_numbers(redis_client, "A", range(1, 31))
        relay.facts.wait_for(failure_of("consumer billing"), count=3)
        wait_until(lambda: len(pending(redis_client)) == 30)
    finally:
        database_server.start()
    wait_until(lambda: effects.count() == 30 and group_is_done(redis_client), timeout=30)
    assert effects.of("A") == list(range(1, 31))
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "undo"),
    [("IDENTIFIED BY 'another'", "IDENTIFIED BY 'Only-4-tests'"), ("ACCOUNT LOCK", "ACCOUNT UNLOCK")],
    ids=["password", "locked"],
)
def test_a_refused_login_is_an_outage(change, undo, engine, start_consumer, redis_client, effects):
    """A password that was changed too early must not turn the whole stream into dead letters."""
    url = create_user(engine)
    relay = start_consumer(on=create_engine(url, poolclass=NullPool), max_attempts=1)
    wait_until_reading(redis_client)
    change_user(engine, url, change)
    add_numbers(redis_client, "A", [1])
    relay.facts.wait_for(failure_of("consumer billing"), count=3)
    change_user(engine, url, undo)
    wait_until(lambda: effects.count() == 1 and group_is_done(redis_client), timeout=30)
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_graceful_stop_finishes_what_is_being_handled(engine, start_consumer, redis_client, effects):
    """The running handler finishes. Another process takes over the rest at once, not after the lease."""
    gate = Gate("A")
    first = start_consumer(gate, consumer_lease=60.0, consumer_batch=1)
    with gate:
        record(first, engine, [order("A", n) for n in range(1, 11)])
        assert gate.entered.wait(MAX_WAIT)
        wait_until(lambda: len(pending(redis_client)) == 10)
        (runner,) = first._process.consumers._running.values()
        stopping = threading.Thread(target=first.stop)
        stopping.start()
        wait_until(lambda: runner._stopping)
        stopping.join(0.1)
        assert stopping.is_alive()
    stopping.join(MAX_WAIT)
    assert not stopping.is_alive()
    assert effects.of("A") == [1]
    assert len(pending(redis_client)) == 9, "the finished entry is still pending"
    start_consumer(consumer_lease=60.0)
    # Far less than the lease.
    wait_until(lambda: effects.count() == 10 and group_is_done(redis_client), timeout=25)
    assert effects.of("A") == list(range(1, 11))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_stop_does_not_wait_for_entries_that_are_tried_again_later(engine, start_consumer, redis_client, effects):

    def handle(session: Session, event: InboundEvent) -> None:
        raise ValueError("never")

    relay = start_consumer(handle, retry_delay=30.0, retry_delay_max=60.0)
    record(relay, engine, [order("A", n) for n in range(3)])
    relay.facts.wait_for(ConsumerFailed)
    with within(5):
        relay.stop()


@pytest.mark.extended
@ON_ONE_DATABASE
def test_names_are_stable_and_leased(start_consumer, redis_client, effects):
    """The processes of a host are numbered, and a new one takes a free number. So names do not pile up in Redis."""

    def names() -> set[str]:
        return {key.rpartition(":")[2] for key in redis_client.scan_iter(f"{KEY}:member:billing:*")}

    first = start_consumer()
    wait_until(lambda: names() == {"0"})
    second = start_consumer()
    wait_until(lambda: names() == {"0", "1"})
    first.stop()
    assert names() == {"1"}
    third = start_consumer()
    wait_until(lambda: names() == {"0", "1"})
    for relay in (second, third):
        relay.stop()
    assert names() == set()


@pytest.mark.extended
@ON_ONE_DATABASE
def test_names_of_dead_processes_are_removed_after_their_entries_were_taken_over(
    start_consumer, redis_client, effects, monkeypatch
):
    """XGROUP DELCONSUMER would drop entries that are still pending."""
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._TRIM_INTERVAL_SECONDS", 0.2)
    redis_client.xgroup_create(KEY, "billing", "0", mkstream=True)
    ids = add_numbers(redis_client, "A", range(1, 6))
    read: Any = redis_client.xreadgroup("billing", "dead", {KEY: ">"}, count=3)
    assert [id_ for id_, _ in read[0][1]] == ids[:3]
    start_consumer(consumer_idle=0.05)
    wait_until(lambda: effects.of("A") == [1, 2, 3, 4, 5] and group_is_done(redis_client))
    wait_until(lambda: [one["name"][-2:] for one in redis_client.xinfo_consumers(KEY, "billing")] == [":0"])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_missing_group_is_created_again(engine, start_consumer, redis_client, effects):
    """The whole stream is read again, and the inbox recognises the events."""
    relay = start_consumer()
    record(relay, engine, [order("A", n) for n in range(1, 6)])
    wait_until(lambda: effects.count() == 5 and group_is_done(redis_client))
    redis_client.xgroup_destroy(KEY, "billing")
    relay.facts.wait_for(GroupRestored)
    record(relay, engine, [order("A", n) for n in range(6, 11)])
    wait_until(lambda: effects.count() == 10 and group_is_done(redis_client))
    assert effects.of("A") == list(range(1, 11))
    relay.facts.wait_for(lambda fact: isinstance(fact, ConsumerBehind) and fact.pending == 0 and fact.oldest_age == 0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("created", "option", "switches"),
    [(None, None, False), ("READ COMMITTED", "REPEATABLE READ", True), ("READ COMMITTED", None, False)],
)
def test_handlers_run_at_read_committed(created, option, switches, engine, make_engine, start_consumer, effects):
    """The session is switched only if the engine has an option for the level."""
    if engine.dialect.name == "sqlite":
        pytest.skip("SQLite has no such level")
    own = make_engine(engine.url, isolation_level=created)
    seen = []

    def handler(session, event):
        connection = session.connection()
        seen.append((sees_later_commits(connection, engine), "isolation_level" in connection.get_execution_options()))

    relay = start_consumer(handler, on=own.execution_options(isolation_level=option) if option else own)
    record(relay, own, [order("A", 1)])
    wait_until(lambda: seen)
    assert seen == [(True, switches)]

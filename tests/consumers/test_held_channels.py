"""A consumer's host has vanished, and its open transactions keep the checkpoints of some channels locked."""

import threading

import pytest
from sqlalchemy import text

from tests.support.consumers import Effects, add_numbers, group_is_done, hold, inbox, write
from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO, ON_ONE_DATABASE, TABLES, create_user
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay.embedded import DatabaseServer
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, ConsumerHandled

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def vanished(engine):
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
        yield connection


@ON_MARIADB_11_TOO
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("first", [1, 2], ids=["new channels", "known channels"])
def test_other_channels_go_on_and_the_wait_costs_no_attempt(
    first, engine, vanished, make_engine, start_consumer, redis_client, effects
):
    calls = []

    def handler(session, event):
        calls.append((event.key, event.data))
        write(session, event)

    user = make_engine(create_user(engine, "SELECT, INSERT, UPDATE, DELETE"))
    relay = start_consumer(handler, on=user, max_attempts=1)
    held = "ABCDEF"
    if first == 2:
        for channel in held:
            add_numbers(redis_client, channel, [1])
        effects.wait_for(6)
    hold(vanished, *held)
    for channel in held:
        add_numbers(redis_client, channel.lower(), [1])
        add_numbers(redis_client, channel, [first, first + 1])
    wait_until(lambda: all(effects.of(channel.lower()) == [1] for channel in held))
    assert effects.of("A") == list(range(1, first))

    vanished.rollback()
    wait_until(lambda: group_is_done(redis_client))
    assert [effects.of(channel) for channel in held] == 6 * [list(range(1, first + 2))]
    assert len(calls) == len(set(calls))
    assert relay.facts.of(ConsumerFailed) == relay.facts.of(ConsumerDeadLettered) == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_status_says_how_to_find_the_transaction(engine, vanished, start_consumer, redis_client, effects, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.monitoring.stalls._REPORT_AFTER_SECONDS", 0.3)
    hold(vanished, "A", "B")
    for channel in "AB":
        add_numbers(redis_client, channel, [1])
    relay = start_consumer(max_attempts=1)

    def findings():
        return {finding.name: finding for finding in relay.diagnose()}

    wait_until(lambda: "in 2 channels (orders:A, orders:B)" in str(findings().get("held:billing")))
    assert "failing:billing" not in findings()
    query = findings()["held:billing"].advice.split("'")[1]
    assert vanished.execute(text("SELECT CONNECTION_ID()")).scalar_one() in column(engine, query)

    vanished.rollback()
    effects.wait_for(2)
    wait_until(lambda: "held:billing" not in findings())


@pytest.mark.extended
def test_a_replay_in_a_held_channel_lets_others_pass(
    engine, vanished, make_engine, start_consumer, redis_client, effects
):
    def handler(session, event):
        assert event.replayed
        write(session, event)

    own = make_engine(engine.url, pool_size=1, max_overflow=0)
    relay = start_consumer(handler, on=own, max_attempts=1, consumer_concurrency=1)
    for number, channel in enumerate("AB", 1):
        add_numbers(redis_client, channel, [1])
        relay.facts.wait_for(ConsumerDeadLettered, count=number)
    hold(vanished, "A")
    relay.consumer_dead_letters.replay(column(engine, "SELECT id FROM zzol_inbox_dead_letter"))
    wait_until(lambda: effects.all() == [("B", 1)])
    vanished.rollback()
    wait_until(lambda: inbox(engine) == {"applied": 2})
    assert column(own, "SELECT @@innodb_lock_wait_timeout") == [50]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.slow
def test_a_server_that_rolls_back_at_a_lock_timeout_loses_no_event(make_engine, start_consumer, redis_client):
    with DatabaseServer(kind="mariadb", options=["innodb-rollback-on-timeout"]) as server:
        own = make_engine(server.url)
        TABLES.metadata.create_all(own)
        effects = Effects(own)
        with own.connect().execution_options(isolation_level="READ COMMITTED") as vanished:
            hold(vanished, "B")
            for channel in "ABC":
                add_numbers(redis_client, channel, [1, 2])
            relay = start_consumer(on=own, max_attempts=1, consumer_concurrency=1)
            effects.wait_for(4)
        wait_until(lambda: group_is_done(redis_client))
        assert [effects.of(channel) for channel in "ABC"] == 3 * [[1, 2]]
        relay.stop()
        own.dispose()


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_consumer_without_progress_is_a_problem(start_consumer, redis_client):
    go_on = threading.Event()
    relay = start_consumer(lambda session, event: go_on.wait(60), liveness_grace=0.3)
    try:
        add_numbers(redis_client, "A", [1])
        wait_until(lambda: "consumer billing has made no progress" in str(relay.health().problems))
    finally:
        go_on.set()
    relay.facts.wait_for(ConsumerHandled)
    assert "consumer billing" not in str(relay.health().problems)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_worker_with_such_a_consumer_stays_ready_and_delivers(make_shop, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.runner.ConsumerRunner.stall_warning", lambda runner: "no progress")
    relay = make_shop()
    relay.consumer("billing", stream="orders")(write)
    relay._process.become_worker()
    with relay:
        wait_until(lambda: relay.health().ready and relay.health().problems == ("no progress",))
        relay._process.beat()
        assert "stalled" not in [finding.name for finding in relay.diagnose()]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_consumer_with_only_held_channels_is_a_problem(vanished, start_consumer, redis_client, effects):
    hold(vanished, "A")
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(liveness_grace=0.3)
    wait_until(lambda: "consumer billing has made no progress" in str(relay.health().problems))
    vanished.rollback()
    relay.facts.wait_for(ConsumerHandled)
    assert "consumer billing" not in str(relay.health().problems)

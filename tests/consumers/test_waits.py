"""Events that wait without using up attempts: operators see them, can end the wait, and restarts cost nothing."""

import math
import pickle
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.cli import run_cli
from tests.support.consumers import KEY, add_entry, add_numbers, group_is_done, inbox, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerUnavailableError, ConfigurationError, DeadLetterFilter, RejectedError, RetryLater
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, ConsumerHandled, EntriesTakenOver
from zzol_relay.testing import run_consumers

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ALL = DeadLetterFilter()
CHILD = Path(__file__).with_name("consumer_child.py")
PENDING_REPLAYS = "SELECT id FROM zzol_inbox_dead_letter WHERE status = 'PENDING'"


class Mailer:
    """A handler whose service fails for the event 1, with ``error``. ``calls`` has the deliveries of that event."""

    def __init__(self, error=None):
        self.error = error or RetryLater("the mail service is down", after=3600)
        self.calls = []

    def __call__(self, session, event):
        write(session, event)
        if event.data == 1:
            self.calls.append(event.deliveries)
            if self.error is not None:
                raise self.error


def the_retry(relay, tries=1):
    wait_until(lambda: [each.attempts >= tries for each in relay.retries.list()] == [True])
    return relay.retries.list()[0]


def findings(relay):
    return {finding.name: finding for finding in relay.diagnose()}


@pytest.mark.extended
def test_retry_later_delays_only_the_events_own_channel(engine, start_consumer, redis_client, effects):
    mailer = Mailer()
    add_numbers(redis_client, "A", [1, 2])
    add_numbers(redis_client, "B", [3])
    relay = start_consumer(mailer, max_attempts=1)
    retry = the_retry(relay)
    effects.wait_for(1)
    assert (effects.all(), retry.last_error) == ([("B", 3)], "RetryLater: the mail service is down")
    assert retry.next_at - retry.last_at == timedelta(hours=1)
    assert (findings(relay)["waiting:billing"].level, "retries" in findings(relay)) == ("notice", False)
    execute(engine, "UPDATE zzol_relay_failure SET first_at = first_at - INTERVAL 4 MINUTE")
    warning = findings(relay)["waiting:billing"]
    assert (warning.level, "the mail service is down" in warning.problem) == ("warning", True)

    relay.retries.retry(ALL)
    the_retry(relay, tries=2)
    assert relay.failing() == {}
    mailer.error = None
    relay.retries.retry(ALL)
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), mailer.calls, relay.retries.list()) == ([1, 2], [1, 1, 1], [])
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
def test_an_event_that_nobody_tries_again_does_not_go_on_waiting(engine, start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(Mailer())
    the_retry(relay)
    relay.stop()
    redis_client.flushdb()
    four_minutes_ago = "UTC_TIMESTAMP() - INTERVAL 4 MINUTE"
    execute(engine, f"UPDATE zzol_relay_failure SET first_at = {four_minutes_ago}, next_at = {four_minutes_ago}")
    assert findings(start_consumer())["waiting:billing"].level == "notice"


def test_a_waiting_event_can_be_discarded(start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(Mailer())
    assert relay.retries.discard([the_retry(relay).id]) == 1
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [2]


@pytest.mark.extended
@pytest.mark.parametrize("on_gap", ["apply", "wait"])
def test_an_event_that_is_left_for_a_newer_release_can_be_discarded(on_gap, start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1])
    add_numbers(redis_client, "A", [2], type="order.strange")
    add_numbers(redis_client, "A", [3])
    declare = {"types": ["order.paid"], "unknown": "leave", "on_gap": on_gap, "max_attempts": 1}
    relay = start_consumer(declare=declare, consumer_gap_wait=3600.0)
    retry = the_retry(relay)
    assert (retry.sequence, 'unknown="leave"' in retry.last_error, effects.of("A")) == (2, True, [1])
    assert relay.retries.discard([retry.id]) == 1
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), relay.facts.of(ConsumerFailed)) == ([1, 3], [])


@pytest.mark.extended
def test_an_unknown_event_that_a_newer_release_has_handled_holds_up_nothing(start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1], type="order.strange")
    newer = start_consumer()
    wait_until(lambda: group_is_done(redis_client))
    newer.stop()
    ((_, fields),) = redis_client.xrange(KEY)
    redis_client.xadd(KEY, fields)
    add_numbers(redis_client, "A", [2])
    start_consumer(declare={"types": ["order.paid"], "unknown": "leave"})
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [1, 2]


def upcast_that_raises(error):
    def upcast(event):
        if event.data == 1:
            raise error
        return event

    return upcast


@pytest.mark.extended
@pytest.mark.parametrize("error", [RetryLater("down", after=3600), BrokerUnavailableError("no answer")], ids=repr)
def test_an_event_whose_upcast_waits_can_be_discarded(error, start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(declare={"upcast": upcast_that_raises(error)})
    retry = the_retry(relay)
    wait_until(lambda: relay.retries.discard([retry.id]))
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [2]


@pytest.mark.extended
@pytest.mark.parametrize("is_replay", [False, True])
def test_an_upcast_can_reject_an_event(is_replay, engine, start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1, 2])
    if is_replay:
        relay = start_consumer(Mailer(ValueError("a bug")), max_attempts=1)
        wait_until(lambda: group_is_done(redis_client))
        relay.stop()
    relay = start_consumer(declare={"upcast": upcast_that_raises(RejectedError("too old"))})
    relay.consumer_dead_letters.replay(ALL)
    wait_until(lambda: inbox(engine) == {"rejected": 1, "applied": 1})


@pytest.mark.extended
async def test_an_async_handler_waits_with_the_cause_as_its_reason(engine, make_shop, redis_client, effects):
    on = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay, calls = make_shop(on=on, max_attempts=1), []

    class Throttled(RetryLater):
        pass

    @relay.consumer("billing", stream="orders")
    async def handler(session, event):
        calls.append(event.event_id)
        if len(calls) < 3:
            raise Throttled(after=0) from ConnectionError(f"refused {event.data}")

    add_entry(redis_client, "A", '"ann@example.com"')
    async with relay:
        await until(lambda: group_is_done(redis_client))
        (failure,) = relay.events.failures(calls[0])
    await on.dispose()
    assert (failure.status, failure.last_error) == ("APPLIED", "RetryLater: ConnectionError: refused <data>")


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("how", ["stopped", "killed"])
def test_twenty_restarts_cost_no_attempt(how, engine, start_consumer, redis_client, effects, monkeypatch):
    if how == "killed":
        # A process that is killed while it waits hands nothing over.
        monkeypatch.setattr("zzol_relay.consumers.shard_reader.ShardReader.unfinished", lambda *_, **__: ([], []))
    mailer = Mailer()
    add_numbers(redis_client, "A", [1, 2, 3])
    for restarts in range(1, 21):
        relay = start_consumer(mailer, declare={"max_attempts": 1})
        the_retry(relay, tries=restarts)
        relay.stop()
    mailer.error = None
    start_consumer(mailer, declare={"max_attempts": 1})
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), mailer.calls, inbox(engine)) == ([1, 2, 3], 21 * [1], {"applied": 3})


@pytest.mark.extended
def test_a_deploy_costs_no_attempt_for_events_that_were_only_read(engine, start_consumer, redis_client, effects):
    mailer = Mailer()
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(mailer, max_attempts=1)
    the_retry(relay)
    add_numbers(redis_client, "A", [2])
    wait_until(lambda: len(pending(redis_client)) == 2)
    add_numbers(redis_client, "B", [3])
    effects.wait_for(1)
    relay.stop()
    start_consumer(max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert inbox(engine) == {"applied": 3}


@pytest.mark.extended
def test_events_that_were_read_and_then_trimmed_count_as_lost_after_a_stop(start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", range(1, 21))
    relay = start_consumer(Mailer())
    the_retry(relay)
    wait_until(lambda: len(pending(redis_client)) == 20)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    relay.stop()
    relay = start_consumer()
    add_numbers(redis_client, "B", [21])
    wait_until(lambda: effects.of("B") and group_is_done(redis_client))
    assert sum(fact.lost for fact in relay.facts.of(ConsumerHandled)) == 20


@pytest.mark.extended
def test_a_handover_costs_no_attempt_for_events_behind_the_running_one(
    engine, start_consumer, redis_client, effects, monkeypatch
):
    runs, may_end = threading.Event(), threading.Event()

    def slow(session, event):
        write(session, event)
        runs.set()
        may_end.wait(60)

    # The running handler is the last of its transaction. Tokens sort by age, so the second process gets the shard.
    monkeypatch.setattr("zzol_relay.consumers.handler_calls._TIME_SLICE_SECONDS", 0.0)
    add_numbers(redis_client, "A", [1, 2, 3])
    start_consumer(slow, max_attempts=1)
    assert runs.wait(60)
    monkeypatch.setattr(
        "zzol_relay.consumers.runner.time", SimpleNamespace(time_ns=lambda: 1, monotonic=time.monotonic)
    )
    try:
        start_consumer(max_attempts=1).facts.wait_for(EntriesTakenOver)
    finally:
        may_end.set()
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), inbox(engine)) == ([1, 2, 3], {"applied": 3})


@pytest.mark.extended
def test_a_handler_that_crashes_after_a_wait_ends_as_a_dead_letter(
    start_consumer, redis_client, effects, child_env, run_child
):
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(Mailer())
    the_retry(relay)
    relay.stop()
    for _ in range(2):
        child = run_child(CHILD, "handler", **child_env)
        child.wait_for_line("POINT handler")
        child.kill()
    mailer = Mailer()
    relay = start_consumer(mailer, declare={"max_attempts": 2})
    wait_until(lambda: group_is_done(redis_client))
    (dead,) = relay.consumer_dead_letters.list()
    assert (mailer.calls, "delivered 2 times and never finished" in dead.last_error) == ([], True)


@pytest.mark.extended
def test_the_last_attempt_after_a_crash_is_made_alone(start_consumer, redis_client):
    sessions = []
    add_numbers(redis_client, "A", [1, 2])
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "one that died", {KEY: ">"})
    start_consumer(lambda session, event: sessions.append(session), declare={"max_attempts": 2})
    wait_until(lambda: group_is_done(redis_client))
    assert len(set(sessions)) == 2


@pytest.fixture
def replaying(start_consumer, redis_client, effects):
    """Makes dead letters of the event 1 in A and 2 in B, and replays both. The first then runs ``step``."""

    def run(step, **declare):
        def handler(session, event):
            if not event.replayed and event.data < 3:
                raise ValueError("a bug")
            write(session, event)
            if event.data == 1:
                step(session, event)

        relay = start_consumer(handler, declare={"max_attempts": 1, **declare})
        for count, channel in enumerate("AB", 1):
            add_numbers(redis_client, channel, [count])
            relay.facts.wait_for(ConsumerDeadLettered, count=count)
        relay.consumer_dead_letters.replay(ALL)
        wait_until(lambda: effects.of("B"))
        return relay

    return run


@pytest.mark.extended
@pytest.mark.parametrize("ending", ["applied", "discarded", "declined", "dead"])
def test_a_replay_waits(ending, replaying, effects, engine, redis_client):
    mailer = Mailer()
    relay = replaying(mailer, on_replay="decline")
    retry = the_retry(relay)
    assert (retry.last_error, len(mailer.calls)) == ("RetryLater: the mail service is down", 1)
    mailer.error = ValueError("another bug") if ending == "dead" else None
    if ending == "declined":
        add_numbers(redis_client, "A", [3])
        wait_until(lambda: effects.of("A"))
    (relay.retries.discard if ending == "discarded" else relay.retries.retry)([retry.id])
    wait_until(lambda: relay.retries.list() == [] and not column(engine, PENDING_REPLAYS))
    assert (1 in effects.of("A")) == (ending == "applied")
    assert relay.consumer_dead_letters.count() == (ending in ("declined", "dead"))
    if ending == "dead":
        relay.facts.wait_for(ConsumerDeadLettered, count=3)


def lose_the_connection(session, event):
    session.execute(text("KILL CONNECTION_ID()"))


@pytest.mark.extended
def test_a_replay_that_loses_its_connection_holds_up_no_other(replaying, engine):
    relay = replaying(lose_the_connection)
    retry = the_retry(relay)
    wait_until(lambda: relay.retries.discard([retry.id]))
    wait_until(lambda: not column(engine, PENDING_REPLAYS))


def outlast_wait_timeout(session, event):
    number = session.scalar(text("SELECT CONNECTION_ID()"))
    session.execute(text("SET SESSION wait_timeout = 1"))
    wait_until(lambda: number not in column(session.get_bind(), "SELECT id FROM information_schema.processlist"))


def exceed_the_packet(session, event):
    size = session.scalar(text("SELECT @@max_allowed_packet"))
    session.execute(text("SELECT :large"), {"large": "x" * (size + 1_000_000)})


def lose_it_in_the_commit(session, event):
    events.listen(session, "before_commit", lambda session: lose_the_connection(session, event))


@pytest.mark.extended
@pytest.mark.parametrize("step", [lose_the_connection, outlast_wait_timeout, exceed_the_packet, lose_it_in_the_commit])
def test_an_event_that_always_loses_its_connection_is_named_and_can_be_discarded(
    step, engine, start_consumer, redis_client, effects
):
    def handler(session, event):
        write(session, event)
        if event.data == 2:
            step(session, event)

    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start_consumer(handler, max_attempts=1)
    retry = the_retry(relay, tries=3)
    assert (retry.sequence, retry.last_error.startswith("Interrupted: ")) == (2, True)
    found = findings(relay)
    assert "the database is available" in found["interrupted:billing"].problem
    assert f"on event {retry.event_id}" in found["interrupted:billing"].problem
    assert "This event is the cause" in found["interrupted:billing"].problem
    assert "failing:billing" not in found
    # A discard skips the event while one of its attempts is running.
    wait_until(lambda: relay.retries.discard([retry.id]))
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), inbox(engine)) == ([1, 3], {"applied": 2, "discarded": 1})


@pytest.mark.extended
def test_a_handler_that_misses_redis_stands_in_the_retries(start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(Mailer(BrokerUnavailableError("no answer")), max_attempts=1)
    assert the_retry(relay, tries=3).last_error == "BrokerUnavailableError: no answer"


@pytest.fixture
def three_spared_and_two_others(start_consumer, redis_client, effects):
    """A relay whose events in A, B and C wait for a release or through an outage. Those in D and E came later."""

    def handler(session, event):
        if event.key == "B":
            lose_the_connection(session, event)
        if event.key == "C":
            raise BrokerUnavailableError("no answer")
        if event.key == "D":
            raise ValueError("a bug")
        raise RetryLater("the mail service is down", after=3600)

    declare = {"types": ["order.paid"], "unknown": "leave"}
    relay = start_consumer(handler, declare=declare, retry_delay=600.0, retry_delay_max=600.0)
    # The values of an event's data are hidden in its error.
    add_entry(redis_client, "A", '["leave", "waits"]', type="order.strange")
    for count, channel in enumerate("BCDE", 2):
        add_numbers(redis_client, channel, [1])
        wait_until(lambda count=count: relay.retries.count() == count)
    return relay


@pytest.mark.extended
def test_a_filter_discards_nothing_that_waits_for_a_release_or_through_an_outage(three_spared_and_two_others, caplog):
    relay = three_spared_and_two_others
    assert relay.retries.discard(ALL, limit=1) == 1
    assert relay.retries.discard(ALL) == 1
    left = relay.retries.list()
    assert sorted(each.channel for each in left) == ["orders:A", "orders:B", "orders:C"]
    assert [record.spared for record in caplog.records if hasattr(record, "spared")] == [3, 3]
    for each in left:
        wait_until(lambda each=each: relay.retries.discard([each.id]))


@pytest.mark.extended
def test_the_command_says_how_many_it_has_spared(three_spared_and_two_others, database_url, redis_server):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    result = run_cli("retries", "discard", "--all", "--yes", **env)
    assert (result.code, result.out) == (0, "discarded 2\n")
    assert "zzol-relay: skipped 3 events waiting" in result.err
    assert "could not discard" not in result.err


@pytest.mark.extended
def test_a_dead_letter_that_cannot_be_saved_stands_in_the_retries(engine, start_consumer, redis_client, effects):
    refuse = "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'too large'"
    execute(engine, f"CREATE TRIGGER refuse BEFORE INSERT ON zzol_inbox_dead_letter FOR EACH ROW {refuse}")
    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(Mailer(ValueError("a bug")), max_attempts=1)
    wait_until(lambda: relay.retries.discard(ALL))
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [2]


@pytest.mark.extended
@pytest.mark.parametrize("is_started", [False, True])
async def test_run_consumers_tries_all_waiting_channels_again(is_started, make_shop, redis_client, effects):
    """The handler of B meets the outage, and asks to wait only during the next call."""
    relay = make_shop()
    b_has_begun, service_is_back = threading.Event(), threading.Event()

    @relay.consumer("billing", stream="orders")
    def handler(session, event):
        if service_is_back.is_set():
            return write(session, event)
        if event.key == "A":
            b_has_begun.wait(60)
        else:
            b_has_begun.set()
            wait_until(lambda: not is_started or effects.of("A"))
        raise RetryLater("down", after=3600)

    add_numbers(redis_client, "A", [1])
    add_numbers(redis_client, "B", [2])
    with relay if is_started else nullcontext():
        with pytest.raises(AssertionError, match="waits: RetryLater: down"):
            await run_consumers(relay)
        service_is_back.set()
        await run_consumers(relay)
    assert sorted(effects.all()) == [("A", 1), ("B", 2)]


@pytest.mark.extended
async def test_run_consumers_tries_a_waiting_replay_again(replaying, engine):
    mailer = Mailer()
    relay = replaying(mailer)
    the_retry(relay)
    mailer.error = None
    await run_consumers(relay)
    assert (len(mailer.calls), inbox(engine)) == (2, {"applied": 2})


@pytest.mark.extended
async def test_run_consumers_says_at_once_that_a_handler_waits(make_shop, redis_client, effects):
    relay, mailer = make_shop(), Mailer()
    relay.consumer("billing", stream="orders", max_attempts=1)(mailer)
    add_numbers(redis_client, "A", [1, 2])
    for _ in range(2):
        with pytest.raises(AssertionError, match="'billing' waits: RetryLater: the mail service is down"):
            await run_consumers(relay, timeout=50)
    mailer.error = None
    await run_consumers(relay, timeout=50)
    assert (effects.of("A"), mailer.calls) == ([1, 2], [1, 1, 1])


@pytest.mark.extended
@pytest.mark.parametrize(("of_relay", "own"), [(10, 2), (1, 5)])
def test_a_consumer_has_its_own_limit_and_each_attempt_is_counted(of_relay, own, start_consumer, redis_client, effects):
    mailer = Mailer(ValueError("a bug"))
    add_numbers(redis_client, "A", [1])
    relay = start_consumer(mailer, declare={"max_attempts": own}, max_attempts=of_relay)
    wait_until(lambda: group_is_done(redis_client))
    assert mailer.calls == list(range(1, own + 1))
    counts = relay.status().counters
    assert (counts["consumer_failed"], counts["consumer_dead_lettered"]) == (own, 1)


@pytest.mark.extended
@pytest.mark.parametrize("limit", [0, -1, 2.5, True, "3"])
def test_a_limit_that_is_no_count_is_refused(limit, make_shop):
    with pytest.raises(ConfigurationError, match="1 or more"):
        make_shop().consumer("billing", stream="orders", max_attempts=limit)(write)


@pytest.mark.extended
def test_the_time_to_wait_is_seconds_up_to_an_hour():
    given = [timedelta(minutes=2), "2m", 0.5, -3, 7200, math.inf]
    assert [RetryLater(after=each).after for each in given] == [120, 120, 0.5, 0, 3600, 3600]
    for wrong in ("soon", None, math.nan):
        with pytest.raises(ConfigurationError, match="RetryLater: after"):
            RetryLater(after=wrong)
    copy = pickle.loads(pickle.dumps(RetryLater("down", after=5)))
    assert (str(copy), copy.reason, copy.after) == ("down", "down", 5)

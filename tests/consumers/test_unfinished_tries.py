"""Tries that never end, because of a crash, a takeover or a stop."""

import asyncio
import threading
import uuid
from pathlib import Path

import pytest
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import KEY, add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import DeadLetterFilter, RetryLater
from zzol_relay.telemetry import ConsumerDeadLettered, EntriesTakenOver

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

CHILD = Path(__file__).with_name("consumer_child.py")


def crash(run_child, child_env):
    child = run_child(CHILD, "handler", **child_env)
    child.wait_for_line("POINT handler")
    child.kill()


def fail(session, event):
    raise ValueError("a bug")


@pytest.mark.extended
def test_an_event_that_was_only_read_gets_its_one_attempt(start_consumer, redis_client, effects):
    for channel in "ABC":
        add_numbers(redis_client, channel, [1, 2])
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "one that died", {KEY: ">"})
    relay = start_consumer(max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.count(), relay.consumer_dead_letters.count()) == (6, 0)


@pytest.mark.extended
def test_a_redis_that_hangs_beyond_the_lease_makes_no_dead_letters(
    start_consumer, redis_client, redis_proxy, proxied_url, effects
):
    runs, may_end = threading.Event(), threading.Event()

    def slow(session, event):
        runs.set()
        may_end.wait(MAX_WAIT)
        write(session, event)

    for number in range(40):
        add_numbers(redis_client, f"C{number}", [1])
    first = start_consumer(slow, redis_url=proxied_url, max_attempts=1, consumer_lease=1.0)
    try:
        assert runs.wait(MAX_WAIT)
        redis_proxy.stall()
        start_consumer(max_attempts=1, consumer_lease=1.0).facts.wait_for(EntriesTakenOver)
        wait_until(lambda: effects.count() + first.consumer_dead_letters.count() >= 20)
    finally:
        redis_proxy.resume()
        may_end.set()
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.count(), first.consumer_dead_letters.count()) == (40, 0)


@pytest.mark.extended
def test_an_event_with_one_attempt_is_dead_after_it_has_crashed_alone(
    start_consumer, redis_client, effects, run_child, child_env
):
    add_numbers(redis_client, "A", [1, 2])
    for _ in range(2):
        crash(run_child, child_env | {"MAX_ATTEMPTS": "1"})
    relay = start_consumer(max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    (dead,) = relay.consumer_dead_letters.list()
    assert (dead.sequence, effects.of("A")) == (1, [2])


@pytest.fixture
def replayed(start_consumer, redis_client):
    """Makes dead letters of one event in each channel, and replays them while no consumer runs."""

    def make(*channels):
        for channel in channels:
            add_numbers(redis_client, channel, [1])
        relay = start_consumer(fail, max_attempts=1)
        relay.facts.wait_for(ConsumerDeadLettered, count=len(channels))
        wait_until(lambda: group_is_done(redis_client))
        relay.stop()
        relay.consumer_dead_letters.replay(DeadLetterFilter())

    return make


@pytest.mark.extended
def test_a_replay_that_crashes_three_processes_alone_is_a_dead_letter_again(
    replayed, start_consumer, effects, run_child, child_env
):
    """B runs beside A in the first crash, which counts for neither."""
    replayed("A", "B")
    for _ in range(4):
        crash(run_child, child_env)
    relay = start_consumer()
    relay.facts.wait_for(ConsumerDeadLettered)
    effects.wait_for(1)
    (dead,) = relay.consumer_dead_letters.list()
    assert "begun 3 times and never finished" in dead.last_error

    relay.consumer_dead_letters.replay(DeadLetterFilter())
    effects.wait_for(2)


@pytest.mark.extended
def test_a_replay_that_waits_survives_any_number_of_restarts(replayed, start_consumer, effects):
    replayed("A")
    for _ in range(4):
        has_run = threading.Event()

        def wait(session, event, has_run=has_run):
            has_run.set()
            raise RetryLater("not yet", after=3600)

        relay = start_consumer(wait)
        assert has_run.wait(MAX_WAIT)
        relay.stop()
    start_consumer()
    effects.wait_for(1)


@pytest.mark.extended
def test_a_replay_needs_no_redis(replayed, start_consumer, effects, redis_proxy, proxied_url):
    replayed("A")
    redis_proxy.refuse()
    start_consumer(redis_url=proxied_url)
    effects.wait_for(1)


@pytest.mark.extended
def test_the_search_for_a_replay_does_not_grow_with_those_that_wait(replayed, start_consumer, engine, effects):
    replayed(*(f"C{number}" for number in range(60)))
    sizes = []

    def note_size(connection, cursor, statement, parameters, *_):
        if statement.startswith("SELECT") and "zzol_inbox_dead_letter" in statement:
            sizes.append(len(parameters))

    (last,) = column(engine, "SELECT channel FROM zzol_inbox_dead_letter ORDER BY id DESC LIMIT 1")

    def wait_but_for_the_last(session, event):
        if event.channel != last:
            raise RetryLater("not yet", after=3600)
        write(session, event)

    events.listen(engine, "before_cursor_execute", note_size)
    start_consumer(wait_but_for_the_last)
    effects.wait_for(1)
    assert 0 < max(sizes) <= 5


@pytest.mark.extended
def test_an_older_replay_goes_first_in_its_channel_while_others_wait(start_consumer, redis_client, engine, effects):
    """The search has passed the older one's place when the operator replays it."""
    ids = [uuid.uuid4() for _ in range(4)]

    def handler(session, event):
        if not event.replayed:
            raise ValueError("a bug")
        if event.key == "W":
            raise RetryLater("not yet", after=3600)
        if event.key == "B":
            with engine.begin() as connection:
                connection.execute(text("UPDATE zzol_inbox_dead_letter SET status = 'PENDING' WHERE id IN :ids"), of_a)
        write(session, event)

    relay = start_consumer(handler, max_attempts=1)
    for count, (channel, number) in enumerate([("A", 1), ("W", 1), ("B", 1), ("A", 2)], 1):
        add_numbers(redis_client, channel, [number], id=str(ids[count - 1]))
        relay.facts.wait_for(ConsumerDeadLettered, count=count)
    first, waiting, between, last = column(engine, "SELECT id FROM zzol_inbox_dead_letter ORDER BY id")
    of_a = {"ids": (first, last)}
    relay.consumer_dead_letters.replay([waiting, between])
    effects.wait_for(3)
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
@pytest.mark.timed
@pytest.mark.parametrize(("seconds", "is_committed"), [(6.5, True), (60, False)])
async def test_a_stop_gives_a_handler_nearly_all_of_its_time(
    seconds, is_committed, engine, make_shop, redis_client, effects, caplog
):
    on = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_shop(on=on, shutdown_timeout=8.0)
    runs = asyncio.Event()

    @relay.consumer("billing", stream="orders")
    async def send_mail(session, event):
        await session.run_sync(write, event)
        runs.set()
        await asyncio.sleep(seconds)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await asyncio.wait_for(runs.wait(), MAX_WAIT)
    await on.dispose()
    assert (effects.count(), "has not ended in time" in caplog.text) == (int(is_committed), not is_committed)
    assert "keeps the process alive" not in caplog.text


@pytest.mark.extended
def test_a_stop_says_that_a_hung_thread_keeps_the_process_alive(make_shop, redis_client, caplog):
    relay = make_shop(shutdown_timeout=1.0)
    runs = threading.Event()
    may_end = threading.Event()
    threads = []

    @relay.consumer("billing", stream="orders")
    def hang(session, event):
        threads.append(threading.current_thread())
        runs.set()
        may_end.wait(MAX_WAIT)

    add_numbers(redis_client, "A", [1])
    with relay:
        assert runs.wait(MAX_WAIT)
    wait_until(lambda: "keeps the process alive" in caplog.text)
    may_end.set()
    threads[0].join(MAX_WAIT)
    assert "has not ended in time" in caplog.text
    assert "zzol-relay worker" in caplog.text

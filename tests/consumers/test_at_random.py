"""Consumers and tasks with random configurations and events do what ``model.py`` predicts.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-200 .venv/bin/python -m pytest -m 'not variant' tests/consumers/test_at_random.py

A seed fixes the configuration and the events, but not the timing, so a failure may take several runs to reproduce.
Each "process" is a relay with its own engine and threads, which starts much faster than a Python program.
"""

import asyncio
import contextlib
import itertools
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

from tests.consumers.model import predict
from tests.consumers.scenarios import as_task, draw
from tests.consumers.stopping import shorten_stops
from tests.support.consumers import WRITE, group_is_done, order, record, write
from tests.support.outbox import column, execute
from tests.support.selection import seeds
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import DeadLetterFilter, GiveUp, RejectedError, RelayError, RetryLater, Stream
from zzol_relay.testing.publishing import count_unpublished

USUAL_SEEDS = (16, 7, 32, 35, 8894)
"""Between them, these draw every kind of channel and policy. The last fills the buffer from ten shards at once."""
PAUSES = (
    "runner._POLL_SECONDS",
    "runner._REPLAY_POLL_SECONDS",
    "shard_reader._MAX_POLL_SECONDS",
    "redis.group._BLOCK_SECONDS",
    "scheduling.deferred_lanes.DEFER_SECONDS",
    "failures.failure_policy._BLOCKED_RETRY_SECONDS",
    "calls.inbox._BLOCKED_RETRY_SECONDS",
)


READ = text("SELECT number FROM effect")
GIVEN_UP = "SELECT number FROM given_up ORDER BY number"
STRAY = {"channel": "stray", "number": 0}
"""A row that only a leftover task or thread writes, and that must never commit."""


class Handler:
    """Writes a row for each event, and then leaves work behind or fails if the scenario says so."""

    def __init__(self, scenario, pool):
        self.scenario = scenario
        self.is_async = scenario.driver != "pymysql"
        self.is_fixed = False
        self.fails_again = set()
        self.gaps = {}
        self.pool = pool
        self.leftovers = []
        self.streams = []
        self.calls = 0
        self.interrupted_calls = 0
        self.hanging = []
        """An event for each call that waits for a stop. Setting it ends the call, as the process's exit would."""

    def declare(self, relay, options):
        relay.consumer("billing", stream="orders", **options)(self.handle_async if self.is_async else self.handle)

    async def handle_async(self, session, event):
        await session.run_sync(self.handle, event)

    async def give_up_async(self, session, event, error):
        await session.run_sync(self.give_up, event, error)

    def give_up(self, session, event, error):
        session.execute(text("INSERT INTO given_up VALUES (:number)"), {"number": event.data})

    def handle(self, session, event):
        if event.data == self.scenario.interrupted and not self.is_fixed:
            self.fail_or_hang()
        error = self.error_for(event)
        write(session, event)
        match self.scenario.leftovers.get(event.data):
            case "running statements":
                self.leave_behind(session, writes=error is not None, delay=0)
            case "late statement":
                # A plain thread that writes after a success would count as the next handler's.
                self.leave_behind(session, writes=error is not None or self.is_async, delay=0.003)
            case "open stream":
                self.streams.append(session.execute(READ, execution_options={"yield_per": 1}))
        if error is not None:
            raise error

    def fail_or_hang(self):
        self.interrupted_calls += 1
        # Leave only the last attempt, unless a handover may cost the event another.
        failures = self.scenario.options["max_attempts"] - 1 if self.scenario.processes == 1 else 1
        if self.interrupted_calls <= failures:
            raise ValueError("bad luck")
        if self.scenario.stops is None or self.interrupted_calls <= failures + self.scenario.stops:
            exited = threading.Event()
            self.hanging.append(exited)
            await_only(asyncio.Event().wait()) if self.is_async else exited.wait(MAX_WAIT)
            raise ValueError("the process has exited")

    def error_for(self, event):
        self.calls += 1
        is_first_call = event.data not in self.gaps
        self.gaps[event.data] = event.gap
        match self.scenario.events[event.data].fault:
            case "fails once" if is_first_call:
                return ValueError("bad luck")
            case "asks to wait" if is_first_call:
                return RetryLater("busy", after=0.1)
            case "rejects":
                return RejectedError("not allowed")
            case "has a bug" if not self.is_fixed:
                return (GiveUp if self.scenario.gives_up(self.scenario.events[event.data]) else ValueError)("a bug")
            case "has a bug" if event.data in self.fails_again:
                return ValueError("another bug")
        return None

    def leave_behind(self, session, *, writes, delay):
        def work():
            if delay:
                await_only(asyncio.sleep(delay)) if self.is_async else time.sleep(delay)
            for _ in range(3):
                session.execute(WRITE, STRAY) if writes else session.execute(READ).all()

        if self.is_async:
            self.leftovers.append(asyncio.ensure_future(greenlet_spawn(work)))
            if not delay:
                await_only(asyncio.sleep(0))
        else:
            self.leftovers.append(self.pool.submit(work))


class TaskFunction(Handler):
    """Fails as the handler does, and checks the promises about a task's calls."""

    def __init__(self, scenario, engine):
        super().__init__(scenario, pool=None)
        self.engine = engine
        self.running = {}
        self.overlaps = []
        self.endings = Counter()
        """For each event, the number of calls that have succeeded or given up."""
        self.failed_callbacks = set()

    async def call_async(self, event):
        return await greenlet_spawn(self.call, event)

    async def book_async(self, session, event, result):
        await session.run_sync(self.book, event, result)

    def call(self, event):
        if event.data == self.scenario.interrupted and not self.is_fixed:
            self.fail_or_hang()
        place = event.key or event.data
        if self.running.setdefault(place, event) is not event:
            self.overlaps.append(event.data)
        try:
            seconds = event.data % 3 / 1000
            await_only(asyncio.sleep(seconds)) if self.is_async else time.sleep(seconds)
            error = self.error_for(event)
            if error is None or isinstance(error, GiveUp):
                self.endings[event.data, error is None] += 1
            if error is not None:
                raise error
            if not self.scenario.has_on_success:
                with self.engine.begin() as connection:
                    write(connection, event)
        finally:
            self.running.pop(place, None)
        return -event.data

    def book(self, session, event, result):
        assert result == -event.data
        write(session, event)
        # A failing callback must not repeat the call. Leave the other events' attempts to their own faults.
        is_plain = not self.scenario.events[event.data].fault and event.data != self.scenario.interrupted
        if is_plain and event.data % 17 == 0 and event.data not in self.failed_callbacks:
            self.failed_callbacks.add(event.data)
            raise ValueError("bad luck")

    def declare(self, relay, options):
        if self.scenario.has_on_success:
            options["on_success"] = self.book_async if self.is_async else self.book
        relay.task("billing", stream="orders", **options)(self.call_async if self.is_async else self.call)

    def assert_promises(self):
        if self.scenario.interrupted is not None:
            # A call may have outlasted its stop.
            return
        assert not self.overlaps
        # Only the process that made a call remembers its result.
        forgotten = self.failed_callbacks if self.scenario.processes > 1 else ()
        assert not [number for (number, _), count in self.endings.items() if count > 1 + (number in forgotten)]


def id_of(number):
    return uuid.UUID(int=number + 1)


def event_of(sent):
    sequence = sent.sequence if sent.is_self_numbered else None
    return order(sent.key, sent.number, sent.type, sequence=sequence, event_id=id_of(sent.number))


def send(relay, engine, events):
    for is_direct, run in itertools.groupby(events, lambda sent: sent.is_direct):
        if is_direct:
            for sent in run:
                relay.publish_sync(event_of(sent))
                if sent.is_sent_twice:
                    relay.publish_sync(event_of(sent))
        else:
            record(relay, engine, [event_of(sent) for sent in run])


def shard_keys(client):
    return set(client.scan_iter("zzol:{orders:*}", count=10_000, _type="stream"))


def delete_missing(client, events):
    for key in shard_keys(client):
        for entry_id, fields in client.xrange(key):
            if events[int(fields["data"])].is_missing:
                client.xdel(key, entry_id)


def trim(client, count):
    for key in shard_keys(client):
        kept = sum(int(fields["data"]) >= count for _, fields in client.xrange(key))
        client.xtrim(key, maxlen=kept, approximate=False)


def wait_for_count(count, total):
    """Only a stall ends the wait early, since tiny buffers are slow. The next comparison then shows what is missing."""
    with contextlib.suppress(AssertionError):
        while (so_far := count()) < total:
            wait_until(lambda so_far=so_far: count() > so_far)


def assert_effects(effects, model, expected):
    """Wait for as many rows as expected, and compare them."""
    wait_for_count(effects.count, sum(map(len, expected.values())))
    rows = effects.all()
    for key, numbers in expected.items():
        applied = [number for channel, number in rows if channel == key]
        assert sorted(applied) == sorted(numbers), key
        for group in model[key].ordered:
            assert [one for one in applied if one in group] == [one for one in numbers if one in group], key


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "task"])
@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
async def test_the_effects_match_the_model(
    seed, kind, engine, effects, redis_client, make_shop, make_engine, monkeypatch
):
    for name in PAUSES:
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.1)
    scenario = as_task(draw(seed), seed) if kind == "task" else draw(seed)
    print(scenario)
    if scenario.interrupted is not None:
        shorten_stops(monkeypatch, 0.2)
    stream = Stream(name="orders", shards=scenario.shards, groups=True)
    loop = asyncio.get_running_loop()

    async def start_process():
        if handler.is_async:
            own = create_async_engine(engine.url.set(drivername=f"mysql+{scenario.driver}"))
            stack.push_async_callback(own.dispose)
        else:
            own = make_engine(engine.url)
        relay = make_shop(stream, own, consumer_gap_wait=0.1, **scenario.settings)
        options = scenario.options | {"on_replay": scenario.on_replay, "compensates": scenario.compensates}
        if scenario.compensates is not None:
            options["on_give_up"] = handler.give_up_async if handler.is_async else handler.give_up
        handler.declare(relay, options)
        await processes.enter_async_context(relay)

    def start():
        asyncio.run_coroutine_threadsafe(start_process(), loop).result()

    def restart():
        hanging = handler.hanging.pop()
        asyncio.run_coroutine_threadsafe(processes.aclose(), loop).result()
        hanging.set()
        for _ in range(scenario.processes):
            start()

    async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as processes:
        pool = stack.enter_context(ThreadPoolExecutor(8))
        handler = TaskFunction(scenario, engine) if scenario.is_task else Handler(scenario, pool)
        if scenario.trimmed:
            earlier = make_shop(stream)
            earlier.consumer("billing", stream="orders")(write)
            async with earlier:
                await until(lambda: len(redis_client.keys("*:group:billing:tally")) == scenario.shards)
        producer = make_shop(stream).start()
        await asyncio.to_thread(play, scenario, handler, producer, start, restart, effects, redis_client)
        await until(lambda: all(each.done() for each in handler.leftovers))
    errors = {type(each.exception()) for each in handler.leftovers}
    # The drivers warn about a late read that interrupts the next handler's stream.
    assert errors <= {type(None), RelayError, UserWarning}
    assert effects.of(STRAY["channel"]) == []
    if scenario.is_task:
        handler.assert_promises()


def interrupt(scenario, handler, engine, restart):
    """Restart all processes whenever the chosen event hangs, until it has been applied or is a dead letter."""

    def has_ended():
        outcome = f"SELECT outcome FROM zzol_inbox_event WHERE event_id = x'{id_of(scenario.interrupted).hex}'"
        return column(engine, outcome)

    for _ in range(scenario.options["max_attempts"] + 4):
        # Only a stall ends the wait, since the event may be behind a slow backlog.
        while not (handler.hanging or has_ended()):
            wait_until(lambda calls=handler.calls: handler.calls > calls or handler.hanging or has_ended())
        if handler.hanging:
            restart()
    assert has_ended() == ["applied" if scenario.stops else "dead"]


def replay_chosen(scenario, handler, model, letters, engine):
    numbers = {number for channel in model.values() for number in channel.dead_letters}
    ids = {letter.event_id: letter.id for letter in letters.list(limit=len(numbers) + 1)}
    handler.fails_again = numbers & scenario.fails_again
    letters.replay([ids[id_of(number)] for number in numbers & scenario.chosen])
    wait_until(lambda: "PENDING" not in column(engine, "SELECT status FROM zzol_inbox_dead_letter"))
    left = numbers.difference(*(channel.replayed_first for channel in model.values()))
    assert {letter.event_id for letter in letters.list(limit=len(numbers) + 1)} == set(map(id_of, left))
    handler.fails_again = set()


def play(scenario, handler, producer, start_process, restart, effects, redis_client):
    model = predict(scenario)
    engine = effects.engine
    letters = producer.consumer_dead_letters
    execute(engine, "CREATE TABLE given_up (number INT)")
    given_up = sorted(number for channel in model.values() for number in channel.given_up)

    send(producer, engine, scenario.events[: scenario.backlog])
    if scenario.trimmed:
        wait_until(lambda: not count_unpublished(producer))
        trim(redis_client, scenario.trimmed)
    else:
        delete_missing(redis_client, scenario.events)
    for _ in range(scenario.processes):
        start_process()
        # The second process joins while the first one is working on the backlog.
        if not all(sent.is_missing for sent in scenario.events[: scenario.backlog]):
            wait_until(lambda: handler.gaps or handler.hanging)
    send(producer, engine, scenario.events[scenario.backlog :])
    if scenario.interrupted is not None:
        interrupt(scenario, handler, engine, restart)

    assert_effects(effects, model, {key: channel.applied for key, channel in model.items()})
    dead_letters = sorted(id_of(number) for channel in model.values() for number in channel.dead_letters)
    wait_for_count(letters.count, len(dead_letters))
    assert sorted(letter.event_id for letter in letters.list()) == dead_letters

    wait_until(lambda: len(column(engine, GIVEN_UP)) >= len(given_up))

    handler.is_fixed = True
    if scenario.chosen:
        replay_chosen(scenario, handler, model, letters, engine)
    if scenario.action == "replay":
        letters.replay(DeadLetterFilter(), out_of_order=scenario.out_of_order)
    else:
        letters.discard(DeadLetterFilter())
    wait_until(lambda: "PENDING" not in column(engine, "SELECT status FROM zzol_inbox_dead_letter"))
    expected = {key: channel.applied + channel.applied_later for key, channel in model.items()}
    # A channel that was blocked may have a slow backlog. Once that is done, check that nothing more follows.
    assert_effects(effects, model, expected)
    wait_until(lambda: all(group_is_done(redis_client, key=key) for key in shard_keys(redis_client)))
    assert_effects(effects, model, expected)
    declined = sorted(id_of(number) for channel in model.values() for number in channel.declined)
    assert sorted(letter.event_id for letter in letters.list()) == declined
    assert column(engine, GIVEN_UP) == given_up
    for key, channel in model.items():
        wrong_gaps = {number: not gap for number, gap in channel.gaps.items() if handler.gaps.get(number, gap) != gap}
        assert not wrong_gaps, key

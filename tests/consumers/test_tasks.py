"""A task calls its function at least once and in order, and compensates only if the function asks for it."""

import asyncio
import contextvars
import threading
import uuid
from collections.abc import Coroutine

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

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
    record,
    write,
)
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.tasks import book
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, GiveUp, InboundEvent, RejectedError, RetryLater
from zzol_relay.consumers.transactions.transaction import Transaction
from zzol_relay.telemetry import ConsumerFailed
from zzol_relay.testing import pass_time, run_consumers

STATUSES = "SELECT status FROM zzol_inbox_dead_letter ORDER BY sequence"


def refund(session, event, error):
    session.execute(WRITE, {"channel": "refund", "number": event.data})


@pytest.mark.parametrize("on_success", [None, book])
def test_each_event_is_called_once_and_in_order(on_success, start_task, service, engine, effects, redis_client):
    for channel in "ABC":
        for number in range(1, 41):
            add_entry(redis_client, channel, number, sequence=number, type="paid" if number % 4 else "viewed")
    redis_client.xadd(KEY, redis_client.xrange(KEY)[0][1])
    keyless = str(uuid.uuid4())
    for _ in range(3):
        add_entry(redis_client, None, 7, id=keyless, type="paid")
    start_task(types=["paid"], on_success=on_success)
    wait_until(lambda: group_is_done(redis_client))
    paid = [number for number in range(1, 41) if number % 4]
    assert [service.of(channel) for channel in (*"ABC", None)] == [paid, paid, paid, [7]]
    assert inbox(engine) == {"applied": 91}
    assert effects.of("A") == ([10 * number for number in paid] if on_success else [])
    checkpoints = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:_'"
    assert column(engine, checkpoints) == [40] * 3


def test_a_lone_event_is_checked_with_one_statement_that_is_rolled_back(start_task, engine, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    screens = []
    screen = Transaction.screen
    monkeypatch.setattr(Transaction, "screen", lambda steps, batches: screens.extend(batches) or screen(steps, batches))
    stored = []

    def function(event):
        checkpoints = column(engine, "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel = 'orders:A'")
        stored.append((checkpoints, inbox(engine).get("applied", 0)))

    start_task(function)
    for number in (1, 2, 3):
        add_entry(redis_client, "A", number, sequence=number)
        wait_until(lambda number=number: inbox(engine) == {"applied": number} and group_is_done(redis_client))
    assert stored == [([], 0), ([1], 1), ([2], 2)]
    # The first check reads the database's clock.
    assert [batch.entries[0].entry.sequence for batch in screens] == [1]


@ON_ONE_DATABASE
@pytest.mark.parametrize("has_keys", [True, False])
def test_calls_run_up_to_the_concurrency_and_hold_no_connection(has_keys, start_task, service, engine, redis_client):
    service.slow = {1}
    for channel in range(120):
        add_entry(redis_client, str(channel) if has_keys else None, 1)
    start_task(concurrency=100, on_success=lambda session, event, result: None)
    service.wait_for(100)
    wait_until(lambda: engine.pool.checkedout() == 0)
    assert len(service.calls) == 100
    service.gate.set()
    wait_until(lambda: inbox(engine) == {"applied": 120})
    assert len(service.calls) == 120


@ON_ONE_DATABASE
def test_a_consumer_has_its_own_concurrency(start_consumer, service, effects, redis_client):
    service.slow = {1}
    for channel in range(8):
        add_numbers(redis_client, str(channel), [1])
    start_consumer(lambda session, event: service(event), declare={"concurrency": 6}, consumer_concurrency=1)
    service.wait_for(6)
    service.gate.set()


@ON_ONE_DATABASE
def test_failures_hold_up_only_their_channel(start_task, service, engine, redis_client):
    service.errors = {2: [ValueError(), RetryLater(after=0), SystemExit()], 3: [RejectedError("no")]}
    add_numbers(redis_client, "A", range(1, 5))
    relay = start_task(max_attempts=3)
    wait_until(lambda: group_is_done(redis_client))
    assert service.of("A") == [1, 2, 2, 2, 2, 3, 4]
    assert inbox(engine) == {"applied": 3, "rejected": 1}
    assert [each.deliveries for each in relay.facts.of(ConsumerFailed)] == [1, 2]


@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("compensates", "refunded", "statuses"),
    [(True, [2], ["DEAD_LETTER", "COMPENSATED"]), (False, [1, 2], ["DEAD_LETTER", "DEAD_LETTER"])],
)
def test_only_giving_up_compensates(compensates, refunded, statuses, start_task, service, effects, redis_client):
    service.errors = {1: [ConnectionResetError()] * 3, 2: [GiveUp("the account is closed")]}
    add_numbers(redis_client, "A", [1, 2, 3])
    start_task(on_give_up=refund, compensates=compensates, max_attempts=3)
    wait_until(lambda: group_is_done(redis_client))
    assert service.of("A") == [1, 1, 1, 2, 3]
    assert (effects.of("refund"), column(effects.engine, STATUSES)) == (refunded, statuses)


@ON_ONE_DATABASE
def test_crashes_do_not_compensate(start_task, service, effects, redis_client):
    (entry_id,) = add_numbers(redis_client, "A", [1])
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "crashed", {KEY: ">"})
    redis_client.xclaim(KEY, "billing", "crashed", 0, [entry_id], retrycount=3)
    start_task(on_give_up=refund, compensates=True, max_attempts=3)
    wait_until(lambda: group_is_done(redis_client))
    assert (service.calls, effects.all(), column(effects.engine, STATUSES)) == ([], [], ["DEAD_LETTER"])


@ON_ONE_DATABASE
@pytest.mark.parametrize("error", [ValueError(), GiveUp("no"), RejectedError("no")], ids=repr)
def test_only_a_replay_repeats_the_call_of_a_failing_callback(error, start_task, service, effects, redis_client):
    errors = {1: [error] * 2, 2: [error] * 3}

    def on_success(session, event, result):
        book(session, event, result)
        if errors[event.data]:
            raise errors[event.data].pop()

    add_numbers(redis_client, "A", [1, 2])
    relay = start_task(on_success=on_success, on_give_up=refund, compensates=True, max_attempts=3)
    wait_until(lambda: group_is_done(redis_client))
    assert (service.of("A"), effects.all(), column(effects.engine, STATUSES)) == ([1, 2], [("A", 10)], ["DEAD_LETTER"])
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: inbox(effects.engine) == {"applied": 2})
    assert (service.of("A"), effects.of("A")) == ([1, 2, 2], [10, 20])


@pytest.mark.usefixtures("after_a_burst")
def test_callbacks_can_share_a_transaction(start_task, service, effects, redis_client):
    sessions = []
    failing = {5, 17, 18}

    def on_success(session, event, result):
        sessions.append(session)
        book(session, event, result)
        if event.data in failing:
            failing.remove(event.data)
            raise ValueError("bad luck")

    for number in range(1, 121):
        add_entry(redis_client, str(number % 40) if number % 3 else None, number)
    start_task(on_success=on_success, own_transaction=False, concurrency=60, settings={"consumer_concurrency": 2})
    wait_until(lambda: group_is_done(redis_client))
    assert sorted(data for _, data in service.calls) == list(range(1, 121))
    assert sorted(number for _, number in effects.all()) == list(range(10, 1210, 10))
    assert len(set(sessions)) < 100


@ON_ONE_DATABASE
def test_async_calls_are_isolated_and_have_a_timeout(start_task, engine, redis_client):
    variable = contextvars.ContextVar("variable", default=None)
    seen = []

    async def inner():
        seen.append("awaited")

    async def call(event):
        seen.append(variable.get())
        variable.set(event.data)
        if event.deliveries == 1 and event.data == 1:
            await asyncio.Event().wait()
        if event.deliveries == 1 and event.data == 2:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)
        return inner() if event.data == 4 else None

    add_numbers(redis_client, "A", range(1, 5))
    relay = start_task(call, timeout=0.2)
    wait_until(lambda: inbox(engine) == {"applied": 4})
    assert seen == [None] * 6 + ["awaited"]
    timed_out, canceled = (each.error for each in relay.facts.of(ConsumerFailed))
    assert "timeout of 0.2 s" in timed_out
    assert "CancelledError" in canceled


@ON_ONE_DATABASE
def test_a_call_that_cancels_itself_ends_with_its_own_outcome(start_task, engine, redis_client):
    calls = []

    async def call(event):
        calls.append(event.key)
        asyncio.current_task().cancel()
        if event.key == "A":
            raise ValueError("no")

    add_numbers(redis_client, "A", [1])
    add_replays(engine, [("B", 1)])
    start_task(call, max_attempts=2)
    wait_until(lambda: inbox(engine) == {"dead": 1, "applied": 1} or len(calls) > 3)
    assert sorted(calls) == ["A", "A", "B"]


@ON_ONE_DATABASE
async def test_a_plain_function_with_async_callbacks(engine, effects, service, make_shop, redis_client):
    async def on_success(session, event, result):
        await session.run_sync(book, event, result)

    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_shop(on=async_engine)
    relay.task("billing", stream="orders", on_success=on_success)(service)
    add_numbers(redis_client, "A", [1, 2])
    async with relay:
        await until(lambda: effects.of("A") == [10, 20])
    await async_engine.dispose()


class Paid(BaseModel):
    cents: int


async def test_typed_events_and_the_testing_tools(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS], start=False, **FAST)
    relay.declare("orders", paid=Paid)
    booked = []

    def on_success(session, event: InboundEvent[Paid], result):
        booked.append((event.data, result))

    @relay.task("billing", stream="orders", on_success=on_success, retry_delay="1h")
    async def pay(event: InboundEvent[Paid]):
        if event.data.cents == 2 and event.deliveries == 1:
            raise ValueError("not now")
        return event.data.cents

    record(relay, sqlite_engine, [order("A", Paid(cents=1), "paid")])
    await run_consumers(relay)
    assert booked == [(Paid(cents=1), 1)]
    with Session(sqlite_engine) as session, session.begin():
        relay.record(session, "orders:A", "paid", Paid(cents=2))
    await pass_time(relay, 3601, allow_failures=True)
    assert booked[1:] == [(Paid(cents=2), 2)]


def plain(event): ...


@ON_ONE_DATABASE
@pytest.mark.parametrize("is_async", [False, True])
def test_a_request_that_was_never_awaited_is_no_success(is_async, start_task, engine, redis_client):
    class Request(Coroutine):
        """Like the result of aiohttp's ``session.post()``."""

        send = throw = __await__ = None

        def close(self):
            pass

    async def forget_await(event):
        return Request()

    add_numbers(redis_client, "A", [1])
    start_task(forget_await if is_async else lambda event: Request(), max_attempts=1)
    wait_until(lambda: inbox(engine))
    assert "await" in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter")[0]


async def coroutine(event): ...


async def async_callback(session, event, outcome): ...


def generator(event):
    yield


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (write, {}, r"its function must be a function that takes \(event\)"),
        (None, {}, "must be a function"),
        (generator, {}, "must not yield"),
        *((plain, {"concurrency": bad}, "concurrency.* must be a whole number") for bad in (0, 1.5, True, "2", None)),
        *((plain, {"rate": bad}, '"20/s"') for bad in (20, "20", "0/s", "-1/s", "nan/s", "20/d", "20/s\n", "")),
        (coroutine, {"timeout": 0}, "timeout"),
        (plain, {"on_success": write}, r"on_success must be a function that takes \(session, event, result\)"),
        (plain, {"on_success": async_callback}, "as plain def"),
        (plain, {"on_success": book, "on_give_up": async_callback, "compensates": True}, "both be def"),
        (plain, {"on_give_up": refund}, "needs compensates"),
        (plain, {"compensates": True}, "describes on_give_up"),
        (plain, {"on_gap": "never"}, "is not known"),
    ],
)
def test_bad_options_are_refused(function, options, message, sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS], start=False)
    with pytest.raises(ConfigurationError, match=message):
        relay.task("billing", stream="orders", **options)(function)


def test_to_thread_has_a_thread_for_each_call_on_the_relays_own_loop(start_task, redis_client):
    together, met = threading.Barrier(40), []

    async def meet(event):
        met.append(await asyncio.to_thread(together.wait, MAX_WAIT))

    for channel in range(40):
        add_numbers(redis_client, str(channel), [1])
    start_task(meet, concurrency=40)
    wait_until(lambda: len(met) == 40)

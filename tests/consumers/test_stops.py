"""A graceful stop gives the attempt that it interrupts back, three times for each event."""

import asyncio
import contextlib
import itertools

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from tests.consumers.stopping import shorten_stops
from tests.support.consumers import FAST, KEY, add_entry, group_is_done, order, pending, record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from zzol_relay import RetryLater, Stream
from zzol_relay.base.redis.keys import shard_of, stream_keys

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects", "start_consumer")]


class Payouts:
    """A consumer with two attempts. Its first call fails, and the later ones hang until ``is_slow`` is cleared."""

    def __init__(self, make_shop, engine):
        self.make_shop, self.engine = make_shop, engine
        self.is_slow = True
        self.calls = 0
        self.given_up = []

    async def pay(self, session, event):
        self.calls += 1
        if self.calls == 1:
            raise OSError("the bank is down")
        if self.is_slow:
            await asyncio.Event().wait()
        await session.run_sync(write, event)

    async def give_up(self, session, event, error):
        self.given_up.append(error)

    @contextlib.asynccontextmanager
    async def running(self):
        on = create_async_engine(self.engine.url.set(drivername="mysql+asyncmy"))
        relay = self.make_shop(on=on)
        options = {"max_attempts": 2, "on_give_up": self.give_up, "compensates": True}
        relay.consumer("billing", stream="orders", **options)(self.pay)
        async with relay:
            yield relay
        await on.dispose()

    async def interrupt(self, times):
        for _ in range(times):
            expected = max(2, self.calls + 1)
            async with self.running():
                await until(lambda expected=expected: self.calls == expected or self.given_up)
            assert not self.given_up


@pytest.fixture
def payouts(make_shop, engine, redis_client, monkeypatch):
    shorten_stops(monkeypatch)
    add_entry(redis_client, "A", 1)
    return Payouts(make_shop, engine)


async def test_three_stops_during_the_last_attempt_cost_nothing(payouts, effects):
    await payouts.interrupt(3)
    payouts.is_slow = False
    async with payouts.running():
        await until(lambda: effects.count() or payouts.given_up)
    assert (effects.all(), payouts.given_up) == ([("A", 1)], [])


async def test_a_fourth_stop_leaves_an_open_dead_letter_without_the_callback(payouts, redis_client):
    await payouts.interrupt(4)
    async with payouts.running() as relay:
        await until(lambda: group_is_done(redis_client))
        (letter,) = await asyncio.to_thread(relay.consumer_dead_letters.list)
    assert "interrupted by 4 stops" in letter.last_error
    assert (payouts.calls, payouts.given_up) == (5, [])


async def test_a_failure_after_four_stops_keeps_its_postponed_callback(payouts, redis_client):
    async def pay(session, event):
        payouts.calls += 1
        if payouts.calls <= 4:
            await asyncio.Event().wait()
        raise OSError("the bank is down")

    async def give_up(session, event, error):
        payouts.given_up.append(error)
        if len(payouts.given_up) == 1:
            raise RetryLater("not yet", after=0)

    payouts.pay, payouts.give_up = pay, give_up
    for calls in range(1, 5):
        async with payouts.running():
            await until(lambda calls=calls: payouts.calls == calls)
    async with payouts.running():
        await until(lambda: group_is_done(redis_client))
    assert payouts.given_up == 2 * ["OSError: the bank is down"]


async def test_a_crash_after_a_stop_still_calls_the_callback(payouts, redis_client):
    await payouts.interrupt(1)
    (entry,) = pending(redis_client)
    redis_client.xclaim(KEY, "billing", "crashed", 0, [entry["message_id"]], retrycount=2)
    async with payouts.running():
        await until(lambda: payouts.given_up)
    assert "end the process" in payouts.given_up[0]


async def test_a_handover_before_the_stop_costs_nothing_either(payouts, effects, redis_client):
    async with payouts.running():
        await until(lambda: payouts.calls == 2)
        payouts.is_slow = False
        # The shard goes to the member with the lowest token.
        redis_client.zadd(f"{KEY}:group:billing:members", {"0": 2**50})
        await until(lambda: not redis_client.exists(f"{KEY}:group:billing:turn"))
    redis_client.zrem(f"{KEY}:group:billing:members", "0")
    async with payouts.running():
        await until(lambda: effects.count() or payouts.given_up)
    assert (effects.all(), payouts.given_up) == ([("A", 1)], [])


async def test_a_stop_releases_an_idle_shard_while_a_call_runs_in_another(make_relay, engine, redis_client):
    relay = make_relay(engine, [Stream(name="orders", groups=True, shards=2)], start=False, **FAST)
    channels = (f"orders:{number}" for number in itertools.count())
    busy = next(channel for channel in channels if shard_of(channel, 2) == 0)
    leases = [f"{key}:group:billing:turn" for key in stream_keys(relay.settings.key_prefix, "orders", 2)]
    runs, gate, ended = asyncio.Event(), asyncio.Event(), []

    @relay.task("billing", stream="orders")
    async def pay(event):
        runs.set()
        ended.append(await gate.wait())

    async def finish_the_call():
        await until(lambda: not redis_client.exists(leases[1]))
        is_leased = redis_client.exists(leases[0])
        gate.set()
        return is_leased

    async with relay:
        await asyncio.to_thread(record, relay, engine, [order(busy.partition(":")[2], 1)])
        await until(lambda: runs.is_set() and redis_client.exists(*leases) == 2)
        finishing = asyncio.create_task(finish_the_call())
    assert (await finishing, ended, redis_client.exists(*leases)) == (1, [True], 0)


async def test_a_call_that_ignores_its_cancellation_gets_its_attempt_back(make_shop, redis_client, monkeypatch):
    shorten_stops(monkeypatch)
    relay = make_shop()
    runs, given_back = asyncio.Event(), []

    @relay.task("billing", stream="orders")
    async def pay(event):
        runs.set()
        # The stop cancels the call twice a second. A worker command would exit before the last round.
        for _ in range(20):
            with contextlib.suppress(asyncio.CancelledError):
                await until(lambda: pending(redis_client)[0]["times_delivered"] == 0)
                given_back.append(True)
                break
        raise asyncio.CancelledError

    add_entry(redis_client, "A", 1)
    async with relay:
        await until(runs.is_set)
    assert given_back

"""A relay starts completely or not at all, and stops within ``shutdown_timeout``, whatever hangs."""

import asyncio
import gc
import signal
import threading
import time
import weakref
from typing import Any

import anyio
import pytest
from sqlalchemy import event as sql_event
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import ORDERS, order
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import ConfigurationError, Relay
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.embedded import free_port
from zzol_relay.testing import run_relay_once


def relay_threads() -> set[str]:
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("zzol-relay")}


def test_a_running_relay_needs_no_reference(sqlite_url, redis_server):
    """Otherwise a fork would not reset its parts, and the child would close the parent's connections."""
    found = weakref.ref(Relay(sqlite_url, redis_url=redis_server.url, worker=False).start())
    gc.collect()
    relay = found()
    assert relay is not None
    relay.stop()


def test_a_relay_that_was_never_started_leaves_no_threads(sqlite_engine):
    before = set(threading.enumerate())
    # Nothing listens there.
    relay = Relay(sqlite_engine, redis_url=f"redis://127.0.0.1:{free_port()}", streams=[ORDERS])
    with relay.begin(sqlite_engine) as connection:
        relay.record(connection, "orders:1", "t")
    with pytest.raises(AssertionError, match="Redis cannot be reached"):
        run_relay_once(relay, timeout=0.05)
    relay.stop()
    assert [each.name for each in set(threading.enumerate()) - before if each.name.startswith("zzol-relay")] == []


def test_a_signal_handler_may_stop_a_relay_while_its_threads_start(sqlite_engine, make_relay, monkeypatch):
    before = relay_threads()
    relay = make_relay(sqlite_engine, [ORDERS], start=False)
    start_thread = threading.Thread.start

    def start_and_signal(thread):
        start_thread(thread)
        if thread.name == "zzol-relay-heartbeat":
            signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: relay.stop())
    try:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", start_and_signal)
            relay.start()
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert relay.health().reasons == ("stopping or stopped",)
    assert relay_threads() <= before
    with relay:
        assert "zzol-relay-heartbeat" in relay_threads()


def test_a_stopped_relay_warns_instead_of_publishing_or_cleaning_up(sqlite_engine, make_relay, caplog):
    relay = make_relay(sqlite_engine, [ORDERS], start=False)
    relay.stop()
    assert [relay.run_once(), relay.run_once(), relay.cleanup()] == [0, 0, 0]
    assert [record.call for record in caplog.records if "relay is stopped" in record.message] == ["run_once", "cleanup"]
    other = make_relay(sqlite_engine, [ORDERS], start=False)
    assert other.cleanup() == 0, "the stopped relay holds the cleanup lease"


def test_a_failed_start_leaves_no_threads(make_relay):
    before = relay_threads()
    # Nothing listens there.
    relay = make_relay(create_async_engine(f"mysql+aiomysql://u:p@127.0.0.1:{free_port()}/game"), [ORDERS], start=False)

    @relay.consumer("billing", stream="orders")
    async def write(session: Any, event: Any) -> None: ...

    with pytest.raises(ConfigurationError, match="async def"):
        relay.start()
    assert relay_threads() <= before
    assert relay.health().reasons == ("stopping or stopped",)


async def test_a_cancelled_start_leaves_no_threads(sqlite_engine, make_relay, monkeypatch):
    before = relay_threads()
    relay = make_relay(sqlite_engine, start=False)
    learning, go_on = threading.Event(), threading.Event()

    def learn() -> None:
        learning.set()
        assert go_on.wait(MAX_WAIT)

    monkeypatch.setattr(relay._process.deployment, "learn", learn)
    starting = asyncio.create_task(relay.__aenter__())
    await asyncio.to_thread(learning.wait, MAX_WAIT)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    go_on.set()
    # The call that was starting it ends first.
    await until(lambda: relay_threads() <= before)


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.timed
async def test_a_relay_stops_in_time_while_a_handler_and_the_database_hang(engine, make_relay, database_server):
    relay = make_relay(engine, [ORDERS], start=False, shutdown_timeout=2.0)
    entered, let_go = threading.Event(), threading.Event()

    @relay.consumer("billing", stream="orders")
    def hang(session: Any, event: Any) -> None:
        entered.set()
        assert let_go.wait(30)

    try:
        async with relay:
            await relay.publish(order("A", 1))
            assert await asyncio.to_thread(entered.wait, 10)
            database_server.pause()
            began = time.monotonic()
        assert time.monotonic() - began < 3.8
    finally:
        database_server.resume()
        let_go.set()


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
async def test_a_stop_lets_the_search_for_replays_give_its_connection_back(engine, make_relay):
    theirs: Any = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(theirs, [ORDERS], start=False)
    returning = asyncio.Event()

    @sql_event.listens_for(theirs.sync_engine, "reset")
    def slow_network(connection, record, state):
        # The next step resets the isolation level. The stop comes while that takes its time.
        record.finalize_callback.append(lambda _: await_(asyncio.sleep(0.3)))
        returning.set()

    @relay.consumer("billing", stream="orders")
    async def write(session: Any, event: Any) -> None: ...

    async with relay:
        await asyncio.wait_for(returning.wait(), 30)
    assert theirs.pool.checkedout() == 0
    await theirs.dispose()


async def test_everything_stops_in_a_canceled_anyio_scope(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, streams=[ORDERS], start=False)
    hub = relay.hub("orders", tokens=None)
    projection = relay.projection("count", stream="orders", state=int, apply=lambda state, entry: (1, None))
    with anyio.CancelScope() as outer:
        async with relay:
            for reader in (hub, projection, relay.subscribe("orders")):
                before = asyncio.all_tasks()
                with anyio.CancelScope() as inner:
                    async with reader:
                        inner.cancel()
                        await anyio.sleep_forever()
                assert inner.cancelled_caught
                assert asyncio.all_tasks() <= before
                assert relay.subscriptions() == ()
            await relay.publish(order("A", 1))
            outer.cancel()
            await anyio.sleep_forever()
    assert outer.cancelled_caught
    async with relay:
        pass


async def test_a_relay_finishes_stopping_after_its_task_is_canceled(sqlite_engine, make_relay, monkeypatch):
    relay = make_relay(sqlite_engine, start=False)
    closing, go_on = asyncio.Event(), asyncio.Event()

    async def close(deadline) -> None:
        closing.set()
        await go_on.wait()

    before = relay_threads()
    await relay.__aenter__()
    monkeypatch.setattr(relay._process.realtime, "close", close)
    stopping = asyncio.create_task(relay.__aexit__())
    await closing.wait()
    stopping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await stopping
    go_on.set()
    await until(lambda: relay_threads() <= before)


def test_a_relay_stops_if_its_block_ends_just_before_the_event_loop(sqlite_engine, make_relay):
    """``asyncio.run()`` cancels every remaining task, including those that haven't begun."""
    relay = make_relay(sqlite_engine, start=False)

    async def serve(started) -> None:
        async with relay:
            started.set()
            await asyncio.Future()

    async def main() -> None:
        started = asyncio.Event()
        serving = asyncio.create_task(serve(started))
        await started.wait()
        serving.cancel()

    asyncio.run(main())
    assert relay.health().reasons == ("stopping or stopped",)

"""A long-lived task or thread that ends too early is logged, and fails the liveness probe."""

import asyncio
import sys
import threading

import pytest
import uvloop

from tests.support.consumers import FAST, ORDERS
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.telemetry import LoopSucceeded

MESSAGE = "a background loop has ended unexpectedly"


@pytest.fixture(autouse=True)
def _report_at_once(monkeypatch):
    monkeypatch.setattr("zzol_relay.base.background.supervisor._SHUTDOWN_GRACE_SECONDS", 0.0)


@pytest.mark.parametrize(
    "loop", ["hub presence", "subscription-all", "projection-zzol:{orders:0}", "consumer billing worker 0"]
)
async def test_a_task_that_ends_fails_liveness_until_its_owner_restarts(sqlite_engine, make_relay, caplog, loop):
    relay = make_relay(sqlite_engine, [ORDERS], start=False, **FAST)
    relay.consumer("billing", stream="orders")(lambda session, event: None)
    hub = relay.hub("orders", tokens=None)
    projection = relay.projection("none", stream="orders", state=int, apply=lambda state, entry: (state, None))
    async with relay, hub, projection:
        assert relay.health().live
        for task in asyncio.all_tasks():
            if task.get_name() == f"zzol-relay-{loop}":
                task.cancel()
        await until(lambda: not relay.health().live)
        assert f"loop {loop} has ended unexpectedly" in relay.health().reasons
    async with relay, hub, projection:
        assert relay.health().live
    assert [record.loop for record in caplog.records if MESSAGE in record.message] == [loop]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("loop", ["heartbeat", "dispatcher", "settler", "consumers"])
def test_a_thread_that_ends_fails_liveness(sqlite_engine, make_relay, caplog, loop):
    secret = "-".join(["a", "secret"])
    exits = [SystemExit(secret)]

    def observer(event):
        if exits and type(event) is LoopSucceeded and threading.current_thread().name == f"zzol-relay-{loop}":
            raise exits.pop()

    relay = make_relay(sqlite_engine, [ORDERS], start=False, observers=[observer], heartbeat_interval=0.1, **FAST)
    relay.consumer("billing", stream="orders")(lambda session, event: None)
    with relay:
        wait_until(lambda: not relay.health().live)
        assert f"loop {loop} has ended unexpectedly" in relay.health().reasons
    reports = [str(vars(record)) for record in caplog.records if MESSAGE in record.message]
    assert "SystemExit" in reports[0]
    assert secret not in reports[0]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_stop_returns_if_the_consumers_thread_is_just_ending(sqlite_engine, make_relay, monkeypatch):
    exits = [SystemExit()]
    loop_has_ended = threading.Event()
    stop_is_submitted = threading.Event()
    run_forever = asyncio.BaseEventLoop.run_forever
    submit = asyncio.run_coroutine_threadsafe

    def observer(event):
        if exits and type(event) is LoopSucceeded and threading.current_thread().name == "zzol-relay-consumers":
            raise exits.pop()

    def run_and_linger(loop):
        try:
            run_forever(loop)
        finally:
            loop_has_ended.set()
            stop_is_submitted.wait(MAX_WAIT)

    def submit_and_report(coroutine, loop):
        future = submit(coroutine, loop)
        if loop_has_ended.is_set():
            stop_is_submitted.set()
        return future

    monkeypatch.setattr("zzol_relay.consumers.consumers.new_event_loop", asyncio.SelectorEventLoop)
    monkeypatch.setattr(asyncio.BaseEventLoop, "run_forever", run_and_linger)
    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", submit_and_report)
    relay = make_relay(sqlite_engine, [ORDERS], start=False, observers=[observer], **FAST)
    relay.consumer("billing", stream="orders")(lambda session, event: None)
    with relay:
        assert loop_has_ended.wait(MAX_WAIT)
    assert stop_is_submitted.is_set()
    assert "zzol-relay-consumers" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.extended
def test_stop_returns_if_a_background_listener_has_ended_its_thread(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS], start=False, **FAST)
    process_of(relay).subscribe_in_background("orders", lambda stream, entries: sys.exit(), print)
    with relay:
        relay.publish_sync("orders:A", "placed")
        wait_until(lambda: "loop consumers has ended unexpectedly" in relay.health().reasons)
    assert "zzol-relay-consumers" not in {thread.name for thread in threading.enumerate()}


async def start_endless_task(supervisor):
    return supervisor.start_task(asyncio.Event().wait(), name="endless", is_needed=lambda task: True)


async def cancel_a_needed_task(supervisor):
    task = await start_endless_task(supervisor)
    task.cancel()
    await until(supervisor.ended)


@pytest.mark.parametrize("library", [asyncio, uvloop])
def test_the_shutdown_of_an_event_loop_is_no_failure(caplog, library):
    supervisor = Supervisor()
    # Without a grace period, every shutdown is a slow one.
    with asyncio.Runner(loop_factory=library.new_event_loop) as runner:
        task = runner.run(start_endless_task(supervisor))
    assert task.cancelled()
    assert supervisor.ended() == []
    assert MESSAGE not in caplog.text


def test_a_canceled_task_is_forgotten_when_its_event_loop_closes():
    supervisor = Supervisor()
    asyncio.run(cancel_a_needed_task(supervisor))
    assert supervisor.ended() == []


def test_stop_clears_the_alarm_unless_the_event_loop_still_runs(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS], **FAST)

    async def job():
        await cancel_a_needed_task(process_of(relay).supervisor)
        relay.stop()
        assert not relay.start().health().live

    with asyncio.Runner() as runner:
        runner.run(job())
        relay.stop()
        assert relay.start().health().live

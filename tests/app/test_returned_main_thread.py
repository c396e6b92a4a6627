"""A program may run its server on a thread, and let the main thread return."""

import sys

import pytest

from tests.support.consumers import add_numbers, wait_until_reading
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

NEEDS_THREADS = pytest.mark.skipif((3, 12) <= sys.version_info < (3, 12, 3), reason="Python starts no threads then")

SERVER = """
import asyncio, os, sys, threading
from aiohttp import web
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from zzol_relay import Event, Relay, Stream
from zzol_relay.embedded import free_port

engine = create_engine(os.environ["DATABASE_URL"])
streams = [Stream(name="orders", groups=True)]
relay = Relay(engine, streams, redis_url=os.environ["REDIS_URL"], mode="polling", batch_rows=2)
handled, requests, port, may_return = [], [], free_port(), threading.Event()
relay.consumer("billing", stream="orders")(lambda session, event: handled.append(event.data))
relay.webhook("backend", stream="orders", url=f"http://localhost:{port}/", secret="s" * 32)

async def backend(request):
    requests.append(await request.read())
    return web.Response()

def let_main_thread_return():
    may_return.set()
    threading.main_thread().join()

def record():
    with Session(engine) as session, session.begin():
        relay.record_all(session, [Event("orders:A", "paid", number) for number in range(6)])

async def serve():
    await asyncio.get_running_loop().create_server(web.Server(backend), "127.0.0.1", port)
    if sys.argv[1] == "before":
        let_main_thread_return()
    async with relay:
        let_main_thread_return()
        record()
        while len(handled) < 6 or not requests:
            await asyncio.sleep(0.01)
        await asyncio.to_thread(print, handled)

threading.Thread(target=asyncio.run, args=(serve(),)).start()
may_return.wait()
"""


@NEEDS_THREADS
@pytest.mark.parametrize("returns", ["before", "after"], ids=["before the start", "after the start"])
@ON_ONE_DATABASE
def test_the_poller_consumers_and_webhooks_keep_working(returns, relay_tables, run_child, child_env):
    child = run_child(SERVER, returns, **child_env)
    assert child.output(30) == ["[0, 1, 2, 3, 4, 5]"]
    assert "RuntimeError" not in child.errors


@ON_ONE_DATABASE
def test_consumers_hand_over_if_python_starts_no_more_threads(
    start_consumer, redis_client, effects, monkeypatch, caplog
):
    start_consumer(lambda session, event: None, consumer_lease=600)
    wait_until_reading(redis_client)
    with monkeypatch.context() as patch:
        patch.setattr("zzol_relay.consumers.consumers.are_new_threads_refused", lambda: True)
        wait_until(lambda: "the main thread has ended" in caplog.text)
    start_consumer()
    add_numbers(redis_client, "A", [1])
    effects.wait_for(1)


@NEEDS_THREADS
def test_calls_keep_their_order_and_do_not_keep_a_finished_program_alive(run_child):
    script = """
        import atexit, threading, time
        from zzol_relay.base.background.executors import ResilientExecutor

        executor, steps, enough = ResilientExecutor("test"), [], threading.Event()

        def work(number):
            steps.append(number)
            time.sleep(0.01)
            try:
                executor.submit(work, number + 1)
            finally:
                time.sleep(0.01)
                steps.append(number)
            if not threading.main_thread().is_alive():
                enough.set()

        atexit.register(lambda: print(steps == sorted(steps), steps[-1] == steps[-2]))
        threading.Thread(target=enough.wait).start()
        executor.submit(work, 0)
    """
    assert run_child(script).output(30) == ["True True"]


@NEEDS_THREADS
@pytest.mark.parametrize("daemon", [True, False])
def test_calls_inherit_daemon_share_thread_locals_and_finish_before_exit(run_child, daemon):
    script = f"""
        import threading, time
        from zzol_relay.base.background.executors import ResilientExecutor

        executor, local, submitted = ResilientExecutor("test"), threading.local(), threading.Event()

        def first():
            application.join()
            time.sleep(0.1)  # Slow work, which an exit would interrupt.
            local.value = "kept"

        def submit():
            threading.main_thread().join()
            executor.submit(first)
            executor.submit(lambda: print(threading.Timer(1, print).daemon, local.value))
            submitted.set()

        application = threading.Thread(target=submitted.wait)
        application.start()
        threading.Thread(target=submit, daemon={daemon}).start()
    """
    assert run_child(script).output(30) == [f"{daemon} kept"]

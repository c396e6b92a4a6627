"""Under gevent, threads are greenlets. gunicorn with ``--preload`` patches after the relay was imported and made."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.streams import entries_in_order, statuses
from tests.support.waiting import wait_until
from tests.support.web import answers, request
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.integration, pytest.mark.release]

APPLICATION = """
import os
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from zzol_relay import Relay, Stream

engine = create_engine(os.environ["DATABASE_URL"])
relay = Relay(engine, [Stream(name="room", groups=True)], redis_url=os.environ["REDIS_URL"], redis_timeout=10)

@relay.consumer("note", stream="room")
def note(session, event):
    session.execute(text("INSERT INTO effect (channel) VALUES (:channel)"), {"channel": event.key})

def app(environ, start_response):
    channel = "room:" + environ["PATH_INFO"][1:]
    with Session(engine) as session, session.begin():
        relay.record(session, channel, "recorded")
    relay.publish_sync(channel, "published")
    start_response("200 OK", [])
    return []
"""
CONFIGURATION = """
def post_worker_init(worker):
    from application import engine, relay
    engine.dispose(close=False)
    relay.start()
    print("started", flush=True)

def worker_exit(server, worker):
    from application import relay
    relay.stop()
"""


@ON_ONE_DATABASE
@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["patched first", "preloaded"])
def test_a_gevent_worker_of_gunicorn(options, tmp_path, engine, effects, redis_client, child_env, run_child):
    (tmp_path / "application.py").write_text(APPLICATION)
    (tmp_path / "configuration.py").write_text(CONFIGURATION)
    port = free_port()
    server = run_child(
        "from gunicorn.app.wsgiapp import run; run()", "--pythonpath", str(tmp_path),
        "-c", str(tmp_path / "configuration.py"), "-k", "gevent", "--bind", f"127.0.0.1:{port}", *options,
        "application:app", XDG_RUNTIME_DIR=str(tmp_path), **child_env,
    )  # fmt: skip
    server.wait_for_line("started", 60)
    answers(server, port)
    with ThreadPoolExecutor(4) as clients:
        assert set(clients.map(lambda number: request(port, f"/{number}")[0], range(8))) == {200}
    effects.wait_for(16)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 8})
    assert len(entries_in_order(redis_client)) == 16
    server.kill(signal.SIGTERM)
    assert server.wait(60) == 0
    assert column(engine, "SELECT name FROM zzol_relay_instance") == [], server.errors


def test_greenlets_can_start_threads_of_pools_at_the_same_time(sqlite_engine, sqlite_url, redis_server, run_child):
    """The poller and the consumers do. Before 26.8, gevent left a lock of ``concurrent.futures`` unpatched."""
    script = """
        import concurrent.futures.thread as pools, sys
        from zzol_relay import Relay

        relay = Relay(sys.argv[1], redis_url=sys.argv[2], worker=False)
        unpatched = pools._global_shutdown_lock
        import gevent.monkey
        gevent.monkey.patch_all()
        pools._global_shutdown_lock = unpatched

        def add(number):
            with pools.ThreadPoolExecutor(1) as pool:
                return pool.submit(sum, [number, 1]).result()

        with relay:
            print([each.get() for each in [gevent.spawn(add, number) for number in range(3)]])
    """
    assert run_child(script, sqlite_url, redis_server.url).output(45) == ["[1, 2, 3]"]


OVERLAPPING_HANDLERS = """
import os, sys
if sys.argv[1] == "preloaded":
    import asyncio
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, queue, threading
from sqlalchemy import create_engine
from zzol_relay import Relay, Stream

engine = create_engine(os.environ["DATABASE_URL"])
relay = Relay(engine, [Stream(name="room", groups=True)], redis_url=os.environ["REDIS_URL"], redis_timeout=10)
begun, results = queue.Queue(), queue.Queue()
view_has_ended = threading.Event()

async def work():
    begun.put(None)
    while not view_has_ended.is_set():
        await asyncio.sleep(0.001)
    return "done"

def send():
    return asyncio.run_coroutine_threadsafe(work(), asyncio.get_event_loop()).result(10)

def run():
    return asyncio.run(work())

def complete():
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:
        loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(work())
    finally:
        loop.close()

@relay.consumer("note", stream="room", own_transaction=True)
def note(session, event):
    try:
        globals()[event.type]()
        results.put(globals()[event.type]())
    except Exception as error:
        begun.put(None)
        results.put(repr(error))

async def view(way):
    own = asyncio.get_running_loop()
    for key in "AB":
        relay.publish_sync(f"room:{key}", way)
        begun.get(timeout=20)
    assert asyncio.get_running_loop() is own

with relay:
    for way in sys.argv[2:]:
        begun = queue.Queue()
        view_has_ended.clear()
        # A server runs each view in a greenlet of its own.
        gevent.spawn(asyncio.run, view(way)).get()
        view_has_ended.set()
        print(way, results.get(timeout=20), results.get(timeout=20))
"""


@ON_ONE_DATABASE
@pytest.mark.parametrize("order", ["patched first", "preloaded"])
def test_overlapping_handlers_run_coroutines_beside_an_async_view(order, effects, child_env, run_child):
    ways = ["run", "complete", "send"]
    child = run_child(OVERLAPPING_HANDLERS, order, *ways, **child_env)
    assert child.output(60) == [f"{way} done done" for way in ways]


@ON_ONE_DATABASE
def test_the_task_of_a_listener_commits_with_an_async_session(effects, child_env, run_child):
    script = """
        from gevent import monkey; monkey.patch_all()
        import asyncio, os, queue
        from sqlalchemy import make_url
        from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
        from zzol_relay import Relay, Stream
        from zzol_relay.app.internals import process_of

        engine = create_async_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="mysql+aiomysql"))
        relay = Relay(engine, [Stream(name="room")], redis_url=os.environ["REDIS_URL"], redis_timeout=10, worker=False)
        tasks, ended = [], queue.Queue()

        async def answer():
            async with AsyncSession(engine) as session, session.begin():
                await relay.arecord(session, "room:A", "pong")
            await engine.dispose()

        def listen(stream, entries):
            if entries[0].type == "ping":
                tasks.append(asyncio.create_task(answer()))
            else:
                tasks[0].add_done_callback(ended.put)

        process_of(relay).subscribe_in_background("room", listen, print)
        with relay:
            relay.publish_sync("room:A", "ping")
            print(ended.get(timeout=10).exception())
    """
    child = run_child(script, **child_env)
    assert child.output(60) == ["None"]
    assert "RuntimeError" not in str(child.errors)


FORKING = """
from gevent import monkey
monkey.patch_all()

import os, threading
from zzol_relay import Relay
from zzol_relay.operations.statistics import history_writer

history_writer._SAMPLE_SECONDS = 0.01
relay = Relay(os.environ["DATABASE_URL"], redis_url=os.environ["REDIS_URL"])
relay.start()
if os.fork() == 0:
    relay.start()
    # By the second sample of the child's own writer, the inherited one has woken up too.
    samples = threading.Semaphore(0)
    relay._process.history.run_once = samples.release
    assert samples.acquire(timeout=60) and samples.acquire(timeout=60)
    print("ended:", relay._process.supervisor.ended(), flush=True)
    os._exit(0)
os.wait()
relay.stop()
"""


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_greenlets_that_survive_a_fork_do_not_fail_the_childs_liveness_check(child_env, run_child):
    assert run_child(FORKING, **child_env).wait_for_line("ended:", 60).strip() == "ended: []"

"""The start of the relay does not depend on the request that triggers it."""

import pytest

from tests.support.databases import ON_ONE_DATABASE

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

APPLICATION = """
import logging, os, signal, sys, threading
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from zzol_relay import Stream
from zzol_relay.flask import FlaskRelay

logging.basicConfig(stream=sys.stdout, format="%(message)s")
app = Flask("game")
app.config.update(SQLALCHEMY_DATABASE_URI=os.environ["DATABASE_URL"], ZZOL_REDIS_URL=os.environ["REDIS_URL"])
relay = FlaskRelay(SQLAlchemy(app), [Stream(name="room")])
relay.init_app(app)
request = lambda: app.test_client().get("/")
"""
INTERRUPTED = """
process = relay.current._process
connect, was_interrupted = process._connect, threading.Event()

def slow_connect():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    was_interrupted.wait(10)
    connect()

signal.signal(signal.SIGINT, signal.default_int_handler)
process._connect = slow_connect
try:
    request()
except KeyboardInterrupt:
    was_interrupted.set()
request()
print("state", process._state)
"""
IN_THREAD = """
def serve():
    threading.main_thread().join()
    print("status", request().status_code)

threading.Thread(target=serve).start()
"""
ASYNC_VIEWS = """
import asyncio, queue
received, may_return = queue.Queue(), threading.Event()

@relay.listener("room")
def forward(stream, entries):
    received.put(entries[0].type)
    may_return.wait(20)

@app.get("/async")
async def view():
    return await asyncio.sleep(0.001, "done")

app.get("/run")(lambda: asyncio.run(view()))
statuses = lambda: [app.test_client().get(path).status_code for path in ("/async", "/run")]
print("idle", *statuses())
relay.current.publish_sync("room:A", "first")
received.get(timeout=20)
print("in a listener", *statuses())
may_return.set()
relay.current.publish_soon("room:A", "second")  # Any greenlet may use the relay's loop.
print(received.get(timeout=20))
# Also while another greenlet runs a loop of its own.
asyncio.run(asyncio.to_thread(relay.current.publish_soon, "room:A", "third"))
print(received.get(timeout=20))
"""


@pytest.mark.extended
def test_an_interrupted_request_does_not_abort_the_start(run_child, child_env):
    run_child(APPLICATION + INTERRUPTED, **child_env).wait_for_line("state started")


@pytest.mark.extended
@pytest.mark.parametrize("earlier", ["", "request()"])
def test_a_server_that_outlives_the_main_thread_is_reported(earlier, run_child, child_env):
    child = run_child(APPLICATION + earlier + IN_THREAD, **child_env)
    child.wait_for_line("the main thread has ended")
    child.wait_for_line("status 404")


@pytest.mark.extended
def test_async_views_work_beside_a_listener_under_gevent(run_child, child_env):
    program = "from gevent import monkey; monkey.patch_all()" + APPLICATION + ASYNC_VIEWS
    lines = run_child(program, **child_env).output()
    assert lines[-4:] == ["idle 200 200", "in a listener 200 200", "second", "third"]

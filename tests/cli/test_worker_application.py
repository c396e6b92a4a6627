"""``zzol-relay worker game.app:relay``: it also runs the consumers of the application."""

import signal
import sys
import urllib.request

import pytest

from tests.support.cli import WORKER, run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import Stream, migrate
from zzol_relay.embedded import free_port

APPLICATION = """
import asyncio, multiprocessing, os, pathlib, subprocess, threading, time
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from zzol_relay import Relay, Stream
from zzol_relay.metrics import Metrics

url = os.environ["DATABASE_URL"]
is_async = os.environ["KIND"] == "async"
engine = create_async_engine(url.replace("pymysql", "aiomysql")) if is_async else create_engine(url)
relay = Relay(engine, [Stream(name="room", groups=True)], redis_url=os.environ["REDIS_URL"], worker=False)
SAVE = text("INSERT INTO seen VALUES (:type)")

def wait_for_the_test():
    print("handling")
    while not pathlib.Path("go").exists():
        time.sleep(0.01)

def end_children():
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    ours, theirs = multiprocessing.Pipe()
    fork = multiprocessing.get_context("fork").Process(target=lambda: (theirs.send(1), time.sleep(600)))
    fork.start()
    ours.recv()
    fork.terminate()
    fork.join()
    print("children", program.wait(), fork.exitcode)

if os.environ["KIND"] == "task":
    together = threading.Barrier(40, lambda: print("handling"))

    @relay.task("seen", stream="room", concurrency=40)
    async def call(event):
        await asyncio.to_thread(together.wait)
elif is_async:
    @relay.consumer("seen", stream="room")
    async def handle(session, event):
        if event.type == "blocking":
            wait_for_the_test()
        await asyncio.to_thread(wait_for_the_test)
        await session.execute(SAVE, {"type": event.type})
else:
    Metrics().attach(relay)

    @relay.consumer("seen", stream="room")
    def handle(session, event):
        if event.type == "children":
            end_children()
        wait_for_the_test()
        session.execute(SAVE, {"type": event.type})
"""


@pytest.fixture
def start(tmp_path, engine, make_relay, child_env, run_child):
    """``start(kind, type)`` leaves an event to the poller, and starts a worker in the application's folder."""
    (tmp_path / "game").mkdir()
    (tmp_path / "game" / "app.py").write_text(APPLICATION)
    migrate(engine)
    execute(engine, "CREATE TABLE seen (type VARCHAR(20))")
    producer = make_relay(engine, [Stream(name="room", groups=True)], start=False, mode="polling")

    def start(kind, type, *options, channels=("A",), **env):
        with producer.begin(engine) as connection:
            for channel in channels:
                producer.record(connection, f"room:{channel}", type)
        # As in the installed program, the current folder is not on the path.
        script = f"    import os, sys; sys.path.remove(''); os.chdir({str(tmp_path)!r}){WORKER}"
        child = run_child(script, "worker", "game.app:relay", *options, KIND=kind, **child_env, **env)
        child.wait_for_line("handling")
        return child

    return start


@ON_ONE_DATABASE
@pytest.mark.parametrize("kind", ["def", "async"])
def test_the_worker_polls_consumes_and_lets_a_handler_finish(kind, start, engine, tmp_path):
    port = free_port()
    child = start(kind, "created", "--probe-port", str(port), ZZOL_SHUTDOWN_TIMEOUT="60")
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as answer:
        assert b"zzol_live 1.0" in answer.read()
    child.kill(signal.SIGTERM)
    wait_until(lambda: any("stopping" in line for line in child.lines))
    (tmp_path / "go").touch()
    assert child.wait(60) == 0
    assert column(engine, "SELECT type FROM seen") == ["created"]
    assert "relay stopped" in child.lines[-1]
    assert not any("is not served" in line or "Traceback" in line for line in child.lines)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_to_thread_has_a_thread_for_each_call(start):
    child = start("task", "created", channels=range(40))
    child.kill(signal.SIGTERM)
    assert child.wait(60) == 0


@pytest.mark.release
@ON_ONE_DATABASE
@pytest.mark.parametrize("kind", ["def", "async"])
def test_a_handler_that_hangs_cannot_keep_it_alive(kind, start, engine):
    child = start(kind, "blocking", ZZOL_SHUTDOWN_TIMEOUT="0.5")
    child.kill(signal.SIGTERM)
    assert child.wait(60) == 1
    assert column(engine, "SELECT type FROM seen") == []


@pytest.mark.release
@ON_ONE_DATABASE
def test_a_signal_ends_the_children_of_a_handler(start):
    assert "children -15 -15" in start("def", "children").lines


RELAY = "from zzol_relay import Relay\nbus = Relay('sqlite:///game.db')\n"


@pytest.mark.parametrize(
    ("arguments", "source", "code", "text"),
    [
        ("worker mygame", RELAY, 2, "as MODULE:NAME"),
        ("worker my/game.py:relay", RELAY, 2, "as MODULE:NAME"),
        ("worker nogame.app:relay", RELAY, 2, "there is no module nogame.app"),
        ("worker mygame:relay", RELAY, 2, "mygame has no 'relay'; try mygame:bus"),
        ("worker mygame:app", "app = 1", 2, "mygame:app is not a Relay"),
        ("worker mygame:relay", "import my", 1, 'mygame.py", line 1'),
        ("worker mygame:bus", RELAY + "bus.stop()", 2, "because the worker starts the relay"),
        ("--key-prefix other worker mygame:bus", RELAY, 2, "remove --key-prefix"),
    ],
)
def test_a_wrong_application_is_explained(arguments, source, code, text, tmp_path, monkeypatch):
    (tmp_path / "mygame.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    try:
        answer = run_cli(*arguments.split())
    finally:
        sys.modules.pop("mygame", None)
    assert answer.code == code
    assert text in answer.err


def test_the_help_names_the_fallback_scheduler():
    assert "fallback scheduler" in run_cli("worker", "--help").out

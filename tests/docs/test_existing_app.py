"""The programs of docs/tutorials/existing-app.md and its reference, in two server processes and with real clients."""

import json
import re
import signal
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import socketio
from sqlalchemy.orm import Session
from websockets.sync.client import connect

from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.processes import ROOT
from tests.support.streams import entries
from tests.support.waiting import until, wait_until
from tests.support.web import request
from zzol_relay import Event, InvalidEventError
from zzol_relay.base.events.event import validate
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.docs

UVICORN = "from uvicorn.main import main; main()"
GUNICORN = "from gunicorn.app.wsgiapp import run; run()"
MOVES = 10
LAST = 99


@pytest.fixture
def guide(page, engine, relay_tables):
    execute(engine, "CREATE TABLE move (id INT PRIMARY KEY AUTO_INCREMENT, room VARCHAR(20), square INT)")
    guide = page("tutorials/existing-app.md")
    guide.programs |= page("reference/frameworks.md").programs
    return guide


def wait_for_log(servers, text):
    """A request would start the relay, and the clients' sockets must do that."""
    for server in servers:
        wait_until(lambda server=server: text in server.errors)


def moves_in(redis_client, stream):
    """The room and the square of each move, in commit order."""
    found = sorted(entries(redis_client, stream), key=lambda each: each.sequence)
    if stream == "room":
        return [(each.subject.removeprefix("room:"), each.data["square"]) for each in found]
    return [(each.data["rooms"][0], json.loads(each.data["frames"][0][1:])[1]["square"]) for each in found]


def play(move, redis_client, stream="room"):
    """Both processes move in room A at the same time. Returns the squares that each room must get."""
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda process: [move(process, "A", process * MOVES + n) for n in range(MOVES)], range(2)))
    move(0, "A", LAST)
    move(1, "B", LAST)
    wait_until(lambda: len(moves_in(redis_client, stream)) == 2 * MOVES + 2)
    return {"A": [square for room, square in moves_in(redis_client, stream) if room == "A"], "B": [LAST]}


def check_socketio_clients(ports, redis_client):
    clients = {(port, room): socketio.Client(reconnection=False) for port in ports for room in "AB"}
    received = {key: [] for key in clients}
    try:
        for (port, room), client in clients.items():
            # The client would call each handler on a new thread, which hides the order on the wire.
            trigger = client.eio._trigger_event
            client.eio._trigger_event = lambda *arguments, trigger=trigger, **_: trigger(*arguments, run_async=False)
            client.on("moved", lambda data, squares=received[port, room]: squares.append(data["square"]))
            client.eio.request_timeout = 30
            client.connect(f"http://127.0.0.1:{port}", transports=["websocket"], wait_timeout=30)
            client.call("join", room)
        expected = play(
            lambda process, *move: clients[ports[process], "A"].call("move", move), redis_client, "socketio"
        )
        wait_until(lambda: all(LAST in squares for squares in received.values()))
    finally:
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(socketio.Client.disconnect, clients.values()))
    assert received == {(port, room): expected[room] for port, room in clients}


def check_clean_stop(servers, engine):
    wait_until(lambda: len(column(engine, "SELECT name FROM zzol_relay_instance")) == 2)
    for server in servers:
        server.kill(signal.SIGTERM)
    for server in servers:
        assert server.wait(40) in (0, -signal.SIGTERM), server.errors
        assert "zzol_relay/" not in server.errors
    assert column(engine, "SELECT name FROM zzol_relay_instance") == []


@pytest.mark.parametrize(
    ("options", "has_queue"),
    [
        pytest.param("--threads 50 flask_game:create_app()", True, marks=pytest.mark.release),
        pytest.param("--threads 50 --preload flask_scores:create_app()", False, marks=pytest.mark.release),
        pytest.param('-k gevent flask_scores:create_app("gevent")', True, marks=pytest.mark.release),
        ('-k gevent --preload flask_scores:create_app("gevent")', False),
    ],
    ids=["threads-queue", "threads-preload", "gevent-queue", "gevent-preload"],
)
def test_flask_socketio(options, has_queue, guide, run_program, engine, redis_server, redis_client):
    has_consumer = "flask_scores" in options
    if has_consumer:
        execute(engine, "CREATE TABLE score (room VARCHAR(20) PRIMARY KEY, moves INT)")
        program = guide.programs["flask_game.py"]
        program = program.replace("[Stream(", '[Stream(name="room", groups=True), Stream(')
        record = 'relay.record(db.session, f"room:{room}", "moved")'
        guide.programs["flask_game.py"] = program.replace("db.session.commit()", f"{record}; db.session.commit()")
    env = {"MESSAGE_QUEUE": redis_server.url} if has_queue else {}
    ports = [free_port(), free_port()]
    servers = [run_program(guide, GUNICORN, "--bind", f"127.0.0.1:{port}", *options.split(), **env) for port in ports]
    wait_for_log(servers, "Booting worker")
    check_socketio_clients(ports, redis_client)
    if has_consumer:
        wait_until(lambda: column(engine, "SELECT moves FROM score ORDER BY room") == [2 * MOVES + 1, 1])
    check_clean_stop(servers, engine)


@pytest.mark.parametrize("has_queue", [pytest.param(False, marks=pytest.mark.release), True])
def test_python_socketio(has_queue, guide, run_program, engine, redis_server, redis_client):
    env = {"MESSAGE_QUEUE": redis_server.url} if has_queue else {}
    ports = [free_port(), free_port()]
    servers = [run_program(guide, UVICORN, "socketio_game:app", f"--port={n}", driver="aiomysql", **env) for n in ports]
    wait_for_log(servers, "Uvicorn running")
    check_socketio_clients(ports, redis_client)
    check_clean_stop(servers, engine)


@pytest.mark.release
def test_fastapi_websocket(guide, run_program, engine, redis_client):
    ports = [free_port(), free_port()]
    servers = [run_program(guide, UVICORN, "websocket_game:app", f"--port={port}") for port in ports]
    wait_for_log(servers, "Uvicorn running")
    with ExitStack() as stack:
        urls = [(room, f"ws://127.0.0.1:{port}/rooms/{room}") for port in ports for room in "AB"]
        clients = [(room, stack.enter_context(connect(url))) for room, url in urls]
        expected = play(lambda process, room, n: request(ports[process], f"/rooms/{room}/moves/{n}"), redis_client)
        for room, client in clients:
            for square in expected[room]:
                assert json.loads(client.recv(30)) == {"type": "moved", "data": {"square": square}}
    check_clean_stop(servers, engine)


@pytest.mark.release
def test_flask_db_keeps_our_tables_and_starts_no_relay(page, run_program, engine, tmp_path):
    guide = page("tutorials/existing-app.md")
    subprocess.run(["/bin/sh", "-ec", guide.commands[0]], env={"PATH": str(Path(sys.executable).parent)}, check=True)
    program = """
        import os, sys, threading
        from flask.cli import cli

        os.chdir(sys.argv[1])
        for command in ("init", "migrate", "upgrade"):
            cli.main(["--app", "flask_game", "db", command], standalone_mode=False)
        print(threading.active_count())
    """
    assert run_program(guide, program, str(tmp_path)).output()[-1] == "1"
    (revision,) = tmp_path.glob("migrations/versions/*.py")
    assert "create_table('move'" in revision.read_text()
    assert "zzol" not in revision.read_text()
    assert column(engine, "SELECT name FROM zzol_relay_instance") == []


@pytest.mark.parametrize("name", ["new message", "order:paid"])
def test_the_error_for_a_type_points_to_the_emitter(name):
    with pytest.raises(InvalidEventError, match=r"existing-app\.md#keep-your-event-names"):
        validate(Event("room:A", name))


def test_the_bounds_are_those_of_the_package():
    bounds = set(re.findall(r"`(\w+>=[^`]+)`", Page("tutorials/existing-app.md").text))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert bounds
    assert bounds <= set(project["dependencies"])


async def test_the_listener_for_a_synchronous_server(sqlite_engine, make_relay):
    (call,) = re.findall(r"`(sio\.emit\(entry.*?)`", Page("reference/frameworks.md").text)
    manager = socketio.PubSubManager()
    manager._publish = mock.Mock()
    sio = socketio.Server(async_mode="threading", client_manager=manager)
    sio.eio.send_packet = send = mock.Mock()
    manager.basic_enter_room("sid", "/", "A", eio_sid="socket")

    def listener(stream, entries):
        for entry in entries:
            eval(call, {"sio": sio, "entry": entry})

    relay = make_relay(sqlite_engine)
    async with relay.subscribe("room", listener):
        with Session(sqlite_engine) as session:
            relay.record(session, "room:A", "moved", {"square": 4})
            session.commit()
        await until(lambda: send.called)
    assert send.call_args.args[1].data == '2["moved",{"square":4}]'
    manager._publish.assert_not_called()

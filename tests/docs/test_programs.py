"""The programs on the pages run as they are written, under the servers that the pages name."""

import asyncio
import functools
import signal
import uuid

import pytest

from tests.support.hub import Peer
from tests.support.outbox import column, execute
from tests.support.streams import check_order, entries, outbox_rows, statuses
from tests.support.waiting import wait_until
from tests.support.web import answers, request
from zzol_relay import Event, Relay, Settings, Stream
from zzol_relay.embedded import free_port
from zzol_relay.hub import Tokens

pytestmark = pytest.mark.docs

UVICORN = "import sys; from uvicorn.main import main; main()"
GUNICORN = "import sys; from gunicorn.app.wsgiapp import run; run()"
ROOMS = [f"R{number}" for number in range(10)]
KEY = "k" * 32


@pytest.fixture
def embedding(page, engine, relay_tables):
    execute(engine, "CREATE TABLE room (code VARCHAR(20) PRIMARY KEY)")
    return page("guides/embedding.md")


@pytest.mark.release
def test_the_example_script_commits_and_publishes(embedding, run_program, engine, redis_client):
    execute(engine, "INSERT INTO room VALUES ('ABCD')")
    run_program(embedding, "script.py").output()
    assert [(entry.type, entry.data) for entry in entries(redis_client, shards=4)] == [("closed", {"by": "cron"})]
    assert statuses(engine) == {"PUBLISHED": 1}
    assert execute(engine, "DELETE FROM room") == 0


def instances(engine):
    """The processes that run a relay."""
    return set(column(engine, "SELECT name FROM zzol_relay_instance"))


def create_rooms(port, engine, client, processes, *, taps=True):
    """Create rooms and tap in them over HTTP. Each event must be in its stream once, when the answer arrives."""
    for code in ROOMS:
        assert request(port, f"/rooms/{code}") == (201, {"sequence": 1})
        if taps:
            status, answer = request(port, f"/rooms/{code}/taps")
            assert status == 202
            assert answer["entry"] in {entry.entry_id for entry in entries(client, shards=4)}
    found = entries(client, shards=4)
    check_order(found)
    assert sorted(str(entry.subject) for entry in found if entry.type == "created") == [
        f"room:{code}" for code in ROOMS
    ]
    assert sum(entry.type == "tap" for entry in found) == (len(ROOMS) if taps else 0)
    assert len(outbox_rows(engine)) == len(ROOMS)
    wait_until(lambda: len(instances(engine)) == processes)


def stop(server, engine, still_listed=0):
    """SIGTERM must end the server, with no row left behind."""
    server.kill(signal.SIGTERM)
    # uvicorn shuts down, and then ends by the signal that it got.
    assert server.wait(20) in (0, -signal.SIGTERM), server.errors
    assert statuses(engine) == {"PUBLISHED": len(ROOMS)}
    assert "Traceback" not in server.errors, server.errors
    assert len(instances(engine)) == still_listed


@pytest.mark.release
def test_fastapi_with_several_workers(embedding, run_program, engine, redis_client):
    port = free_port()
    server = run_program(
        embedding, UVICORN, "fastapi_app:create_app", "--factory", "--workers", "2", "--port", str(port)
    )
    answers(server, port)
    assert request(port, "/health/live", "GET")[0] == 200
    wait_until(lambda: request(port, "/health/ready", "GET")[0] == 200)
    create_rooms(port, engine, redis_client, 2)
    stop(server, engine)


@pytest.mark.release
@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_fastapi_with_async_session(driver, embedding, run_program, engine, redis_client):
    port = free_port()
    server = run_program(
        embedding, UVICORN, "fastapi_async:create_app", "--factory", "--port", str(port), driver=driver
    )
    answers(server, port)
    create_rooms(port, engine, redis_client, 1, taps=False)
    stop(server, engine)


@pytest.mark.release
@pytest.mark.parametrize("start", ["workers load the application", "preloaded", "relay started before the fork"])
def test_flask_under_gunicorn(start, embedding, run_program, tmp_path, engine, redis_client):
    port, application = free_port(), "flask_app:app"
    if start == "relay started before the fork":
        # The pool contains a connection too, which the workers must not share.
        embedding.programs["started.py"] = (
            "from flask_app import app, engine, relay\nrelay.start()\nengine.connect().close()\n"
        )
        application = "started:app"
    preload = [] if start == "workers load the application" else ["--preload"]
    server = run_program(
        embedding, GUNICORN, "-c", str(tmp_path / "gunicorn.conf.py"),
        "--workers", "2", "--bind", f"127.0.0.1:{port}", *preload, application,
    )  # fmt: skip
    answers(server, port)
    before_fork = start == "relay started before the fork"
    create_rooms(port, engine, redis_client, 3 if before_fork else 2)
    # Nobody stops the relay of the master process. Its entry is forgotten after a day.
    stop(server, engine, still_listed=1 if before_fork else 0)


@pytest.mark.release
def test_flask_development_server(embedding, run_program, redis_client):
    program = """
        import flask, runpy

        def serve(app):
            with app.test_client() as client:
                print(client.post("/rooms/A").status_code, client.post("/rooms/A/taps").status_code, flush=True)

        flask.Flask.run = serve
        runpy.run_module("flask_app", run_name="__main__")
    """
    assert run_program(embedding, program).output() == ["201 202"]
    assert [entry.type for entry in entries(redis_client, shards=4)] == ["created", "tap"]


@pytest.fixture
def process_page(page, engine, relay_tables):
    execute(engine, "CREATE TABLE room (code VARCHAR(20) PRIMARY KEY)")
    return page("reference/sessions.md")


@pytest.mark.release
def test_several_relays(process_page, run_program, engine, redis_client, own_redis, own_client):
    run_program(process_page, "two_relays.py", BILLING_REDIS_URL=own_redis.url).output()
    assert [entry.type for entry in entries(redis_client)] == ["bought"]
    assert [entry.type for entry in entries(own_client, "invoice", prefix="billing")] == ["sold"]
    assert list(own_client.scan_iter("zzol*")) == []
    assert list(redis_client.scan_iter("billing*")) == []
    for prefix in ("zzol_", "billing_"):
        assert column(engine, f"SELECT status FROM {prefix}outbox_event") == ["PUBLISHED"]


@pytest.mark.release
def test_changing_passwords(process_page, run_program, tmp_path, engine):
    token = tmp_path / "token"
    token.write_text(f"{engine.url.password}\n")
    without = engine.url.set(password="").render_as_string(hide_password=False)
    (line,) = run_program(process_page, "tokens.py", DATABASE_URL=without, TOKEN_FILE=str(token)).output()
    assert line.startswith("Backlog(")


def test_the_settings_example_reads_a_secret_file_and_masks_the_password(process_page, run_program, tmp_path, engine):
    secret = tmp_path / "database-url"
    secret.write_text(f"{engine.url.render_as_string(hide_password=False)}\n")
    (line,) = run_program(process_page, "settings.py", ZZOL_DATABASE_URL_FILE=str(secret)).output()
    assert "cleanup_timezone='Asia/Seoul'" in line
    assert ":***@" in line
    assert str(engine.url.password) not in line


@pytest.mark.release
def test_the_example_consumer_counts_each_win_once(page, run_program, engine, redis_server, redis_client, relay_tables):
    """It counts each win once, also when an event comes twice, and continues after a restart."""
    execute(engine, "CREATE TABLE player (name VARCHAR(20) PRIMARY KEY, wins INT)")
    execute(engine, "INSERT INTO player VALUES ('ann', 0)")

    def wins_are(expected):
        return column(engine, "SELECT wins FROM player") == [expected]

    results = Stream(name="results", groups=True)
    sender = Relay(engine, [results], settings=Settings.load({}, redis_url=redis_server.url))
    for wins in (1, 2):
        child = run_program(page("guides/consumers.md"), "ranking.py")
        event = Event("results", "finished", {"winner": "ann"}, event_id=uuid.uuid4())
        sender.publish_sync(event)
        sender.publish_sync(event)
        wait_until(functools.partial(wins_are, wins))
        wait_until(lambda: redis_client.xinfo_groups("zzol:{results:0}")[0]["lag"] == 0)
        wait_until(lambda: redis_client.xinfo_groups("zzol:{results:0}")[0]["pending"] == 0)
        child.signal_a_thread(signal.SIGTERM)
        assert child.wait() == 0, child.errors
        assert wins_are(wins)
    sender.stop()


async def join(port, path, token):
    client = await Peer.open(f"ws://127.0.0.1:{port}{path}")
    await client.ask("connect", token=token)
    return client


@pytest.mark.release
async def test_websockets_server(page, run_program, relay_tables):
    """A client hears what it says, and is sent to another server when this one stops."""
    port = free_port()
    websockets = page("clients/websockets.md")
    websockets.programs["server.py"] = websockets.programs["server.py"].replace("8000", str(port))
    server = run_program(websockets, "server.py", JOIN_KEY=KEY)
    await asyncio.to_thread(answers, server, port)
    client = await join(port, "/", Tokens({"2026-01": KEY}).issue("ann", allow=["room:ABCD"]))
    await client.subscribe_retrying("ABCD")
    await client.ask("publish", channel="room:ABCD", data="hello")
    await client.has({"player": "ann", "text": "hello"})
    assert (await client.ask("publish", channel="room:ABCD", data=1))["message"] == "send a text"
    server.kill(signal.SIGTERM)
    assert await client.closed() == 3001
    assert server.wait() == 0, server.errors


@pytest.mark.release
async def test_fastapi_server(page, run_program, engine, relay_tables):
    """A client that joins gets the room's state, and then every later event."""
    port = free_port()
    server = run_program(
        page("clients/websockets.md"), UVICORN, "app:app", "--port", str(port), "--ws-max-size", "131072", JOIN_KEY=KEY
    )
    await asyncio.to_thread(answers, server, port)
    execute(engine, "CREATE TABLE goal (room VARCHAR(8))")
    request(port, "/rooms/ABCD/goals")
    client = await join(port, "/ws", request(port, "/rooms/abcd/token")[1])
    assert (await client.subscribe_retrying("ABCD"))["data"] == {"goals": 1}
    request(port, "/rooms/Abcd/goals")
    await client.has({"goals": 1})
    server.kill(signal.SIGTERM)
    assert await client.closed() == 3001
    assert server.wait() in (0, -signal.SIGTERM), server.errors
    assert "Traceback" not in server.errors

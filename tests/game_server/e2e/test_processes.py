"""``python -m game_server``: processes that are started, stopped and killed, with real clients."""

import asyncio
import json
import os
import signal
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import msgspec
import pytest
from sqlalchemy import Engine, text
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from game_server.__main__ import main
from tests.support.dashboard import Visitor
from tests.support.game import SHORT, all_recorded, evening, playing, prepare, serving
from tests.support.processes import Child
from tests.support.waiting import until, wait_until
from zzol_relay.embedded import RedisServer, free_port

pytestmark = pytest.mark.integration

KEY = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def start(
    engine: Engine, redis_server: RedisServer, run_child: Callable[..., Child]
) -> Callable[..., tuple[Child, str]]:
    """``start(*arguments)`` starts a server with short games. It returns the process and its URL."""
    prepare(engine)
    url = engine.url.render_as_string(hide_password=False)

    def run(*arguments: str, directory: str = ".", **env: str) -> tuple[Child, str]:
        rules = msgspec.json.encode(SHORT).decode()
        script = f"import os, sys\nfrom game_server.__main__ import main\nos.chdir({directory!r})\nmain(sys.argv[1:])"
        child = run_child(
            script,
            *("--port", "0", "--log-level", "ERROR", "--rules", rules, *arguments),
            ZZOL_DATABASE_URL=url,
            ZZOL_REDIS_URL=redis_server.url,
            **{"GAME_TOKEN_KEY": KEY, **env},
        )
        return child, child.wait_for_line("game_server: ", timeout=30).split()[1]

    return run


def socket(url: str) -> str:
    return url.replace("http", "ws", 1) + "ws"


@pytest.mark.release
async def test_a_separate_process_can_write_the_results(engine, start):
    """``--only play`` writes no results. ``--only results`` writes them, even if it is started later."""
    _, url = start("--only", "play")
    async with playing([socket(url)], "ann", "bob") as (ann, bob):
        await evening([ann, bob])
        with engine.connect() as connection:
            assert connection.execute(text("SELECT COUNT(*) FROM game_minigame")).scalar() == 0
        writer, said = await asyncio.to_thread(start, "--only", "results")
        assert said == "writes"
        assert os.getpriority(os.PRIO_PROCESS, writer.pid) == min(19, os.nice(0) + 10)
        await bob.until(all_recorded)
        view = await ann.until(all_recorded)
    writer.kill(signal.SIGTERM)
    assert writer.wait() == 0
    assert writer.errors == ""
    with engine.connect() as connection:
        assert connection.execute(text("SELECT player FROM game_payer")).scalars().all() == [view["payer"]]
        assert connection.execute(text("SELECT COUNT(*) FROM game_minigame")).scalar() == 2


@pytest.mark.release
async def test_players_of_a_dead_server_are_away(start):
    """Another server notices it, and their seats in the lobby become free."""
    one, first = start()
    _, second = start()
    async with playing([socket(first)], "ann") as (ann,), playing([socket(second)], "bob") as (bob,):
        await ann.create()
        await bob.join(ann.code)
        ann.reconnects = False
        one.kill()
        alone = await bob.until(lambda room: len(room["players"]) == 1, 40)
        assert (alone["players"][0]["name"], alone["players"][0]["host"]) == ("bob", True)
        assert sum(received.message.get("type") == "player.disconnected" for received in bob.log) == 1


@pytest.mark.release
async def test_sigterm_sends_players_to_another_server(start):
    """They miss no event, and nobody sees them as away."""
    one, first = start()
    _, second = start()
    async with playing([socket(first)], "ann") as (ann,), playing([socket(second)], "bob") as (bob,):
        ann.urls.append(socket(second))
        await ann.create()
        await bob.join(ann.code)
        one.kill(signal.SIGTERM)
        await until(lambda: len(ann.welcomes) == 2)
        assert ann.closes == [3001]
        assert ann.welcomes[1]["recovered"]
        await bob.ask(op="emote", emote="hi")
        await until(lambda: "player.emoted" in [received.message.get("type") for received in ann.log])
        assert "player.disconnected" not in [received.message.get("type") for received in bob.log]
    assert one.wait() == 0
    assert one.errors == ""


@pytest.mark.release
def test_probes_and_metrics(start):
    """The game's port has only /live and /ready."""
    port = free_port()
    _, url = start("--probe-port", str(port))
    game, probes = Visitor(urlsplit(url).port), Visitor(port)
    wait_until(lambda: probes.get("/ready").status == 200)
    for path in ("/live", "/ready"):
        assert (game.get(path).status, probes.get(path).status) == (200, 200)
    shown = probes.get("/metrics").text
    assert "zzol_" in shown
    for name in ("connections", "rooms", "races", "loop_failures"):
        assert f"game_{name} 0.0" in shown
    assert game.get("/metrics").status == 404
    assert json.loads(probes.get("/status").text)["redis"] == {"circuit": "closed"}


async def test_pages_of_other_origins_may_not_connect(sqlite_engine, redis_server):
    """Browsers do not apply CORS to WebSockets."""
    prepare(sqlite_engine)
    async with serving(sqlite_engine, redis_server.url, origins=["https://game.example"]) as (_, url):
        origin: Any
        for origin in (None, f"http://{url.split('/')[2]}", "https://game.example"):
            async with connect(url, origin=origin, proxy=None):
                pass
        for origin in ("http://evil.example", "null", "http://127.0.0.1:1"):
            with pytest.raises(InvalidStatus) as refused:
                await connect(url, origin=origin, proxy=None)
            assert refused.value.response.status_code == 403


async def test_the_page_has_a_content_security_policy(sqlite_engine, redis_server):
    prepare(sqlite_engine)
    async with serving(sqlite_engine, redis_server.url) as (_, url):
        visitor = Visitor(urlsplit(url).port)
        page = await asyncio.to_thread(visitor.get, "/")
        assert page.status == 200
        assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        assert "<script>" not in page.text
        # A join link shows the same page.
        assert (await asyncio.to_thread(visitor.get, "/ABCD")).text == page.text
        for path in ("/ws", "/../server.py", "/static/app.js", "/nothing.js"):
            assert (await asyncio.to_thread(visitor.get, path)).status == 404


@pytest.mark.parametrize(
    ("arguments", "variables", "said"),
    [
        ("--workers 2 --database-url sqlite:///x.db", {}, "SQLite supports only one process"),
        ("--workers 2 --only results", {}, "start the command several times"),
        ("", {"GAME_ONLY": "nobody"}, "GAME_ONLY"),
        # Kubernetes sets this variable for a service named "game".
        ("", {"GAME_PORT": "tcp://10.0.0.1:80"}, "pass --database-url"),
    ],
)
def test_wrong_options_are_refused(arguments, variables, said, monkeypatch, capsys):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit) as refused:
        main(arguments.split())
    assert said in f"{refused.value} {capsys.readouterr().err}"


@pytest.mark.release
def test_workers_find_a_key_file_with_a_relative_path(start, tmp_path):
    (tmp_path / "keys").write_text(KEY)
    server, _ = start("--workers", "2", directory=str(tmp_path), GAME_TOKEN_KEY_FILE="keys")
    server.kill(signal.SIGTERM)
    assert server.wait() == 0

"""Check ``zzol-relay loadtest --find-capacity`` against a game whose capacity is known.

Each move sleeps while holding a global lock. A 20 ms sleep, for example, limits the game to 50 moves per second.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.routing import WebSocketRoute

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Settings, Stream
from zzol_relay.hub import Member, Tokens

__all__ = ["BENCHMARK"]

_LOCK_SECONDS = {"lock_20ms": 0.02, "lock_10ms": 0.01}
_LOAD = ("--players", "2", "--rate", "1")
"""Each player makes one move per second, so the capacity in players equals the capacity in moves per second."""
_QUICK = ("--max-rooms", "1", "--seconds", "2", "--threshold", "p95<30s")
_FULL = ("--max-rooms", "200")
_PLAYERS = """\
import os

from zzol_relay.hub import Tokens


async def join(player):
    channel = player.room.setdefault("channel", f"room:{player.name}")
    await player.enter(channel, Tokens({"game": os.environ["GAME_KEY"]}).issue(player.name, allow=[channel]))


async def play(player):
    await player.publish({})
    await player.wait_for("moved", lambda data: data["player"] == player.name)
"""


@contextlib.asynccontextmanager
async def _locked_game(relay: Relay, key: str, lock_seconds: float, holds: list[float]) -> AsyncIterator[str]:
    """Run the game and yield its WebSocket URL.

    Because sleeps overshoot, the time for which each move actually held the lock is appended to ``holds``.
    """
    lock = asyncio.Lock()

    async def move(member: Member, data: Any) -> None:
        async with lock:
            began = time.monotonic()
            await asyncio.sleep(lock_seconds)
            holds.append(time.monotonic() - began)
        await relay.publish(member.channel, "moved", {"player": member.user})

    async with relay.hub("room", tokens=Tokens({"game": key}), publish=move) as hub:
        app = Starlette(routes=[WebSocketRoute("/ws", hub.asgi)])
        server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, timeout_graceful_shutdown=1))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(server.serve([listener]))
            try:
                yield f"ws://127.0.0.1:{listener.getsockname()[1]}/ws"
            finally:
                server.should_exit = True
                await serving


async def _search(relay: Relay, lock_seconds: float, directory: str, options: Options) -> dict[str, float]:
    key = secrets.token_hex(32)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZZOL_")}
    command = [sys.executable, "-m", "zzol_relay", "loadtest", "players.py", "--find-capacity", "--json", *_LOAD]
    command += _QUICK if options.quick else _FULL
    holds: list[float] = []
    async with _locked_game(relay, key, lock_seconds, holds) as target:
        began = time.monotonic()
        process = await asyncio.create_subprocess_exec(
            *command,
            f"--target={target}",
            cwd=directory,
            env=environment | {"GAME_KEY": key},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        output, log = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"the search has failed:\n{log.decode()}")
    result = json.loads(output)
    known_players = len(holds) / sum(holds)
    return {
        "known_players": known_players,
        "found_players": result["players"],
        "found_to_known": result["players"] / known_players,
        "steps": len(result["steps"]),
        "seconds": time.monotonic() - began,
    }


async def _search_all(services: Services, directory: str, options: Options) -> dict[str, dict[str, float]]:
    settings = Settings(redis_url=services.redis_url)
    async with Relay(services.engine, [Stream(name="room")], settings=settings) as relay:
        # The games mostly sleep, so both searches can run at once.
        results = await asyncio.gather(*(_search(relay, each, directory, options) for each in _LOCK_SECONDS.values()))
    return dict(zip(_LOCK_SECONDS, results, strict=True))


def _run(services: Services, options: Options) -> Results:
    create_tables(services.engine)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "players.py").write_text(_PLAYERS, encoding="utf-8")
        variants = asyncio.run(_search_all(services, directory, options))
    slow = variants["lock_20ms"]
    fast = variants["lock_10ms"]
    return Results(
        settings={"load": " ".join(_LOAD)},
        variants=variants,
        targets={
            "relative_error": Target(abs(1 - slow["found_to_known"]), "at most", 0.2),
            "gain_of_half_the_lock": Target(fast["found_players"] / slow["found_players"], "at least", 1.6),
            "search_seconds": Target(max(slow["seconds"], fast["seconds"]), "at most", 300),
        },
    )


BENCHMARK = Benchmark(
    "capacity",
    "whether --find-capacity finds a known capacity",
    _run,
    {name: f"each move holds a lock for {1000 * seconds:g} ms" for name, seconds in _LOCK_SECONDS.items()},
)

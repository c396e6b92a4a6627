"""Game servers in this process, and bots that play on them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

from sqlalchemy import Engine

from game_server.demo.bots import Bot
from game_server.demo.evidence import read_rows, read_stream
from game_server.demo.verdict import Verdict, judge
from game_server.rules.settings import Rules
from game_server.server import GameServer
from game_server.storage import write_results
from game_server.streams import streams
from game_server.tables import migrate_game
from zzol_relay import Relay, Settings, migrate
from zzol_relay.hub import Tokens

SHARDS = 2
TOKENS = Tokens({"test": b"0123456789abcdef0123456789abcdef"})

SHORT = Rules(
    grace=60,
    away=400,
    score_board=60,
    roulette=60,
    games={
        "cards": {"intro": 30, "round": 500, "reveal": 40},
        "racing": {"countdown": 30, "length": 40, "limit": 700},
    },
)
"""With these rules a whole evening takes about a second."""

FAST: dict[str, Any] = {
    "poll_interval": 0.05,
    "reconnect_delay": 0.02,
    "reconnect_delay_max": 0.1,
    "poller_delay": 0.5,
    "commit_wait": 0.25,
    "redis_timeout": 5.0,
}


def prepare(engine: Engine) -> None:
    """Create the relay's and the game's tables."""
    migrate(engine, settings=Settings.load({}))
    migrate_game(engine)


@contextlib.asynccontextmanager
async def serving(
    engine: Engine,
    redis_url: str,
    *,
    rules: Rules = SHORT,
    retention: float = 600.0,
    port: int = 0,
    worker: bool = True,
    **options: Any,
) -> AsyncIterator[tuple[GameServer, str]]:
    """A game server with its own relay. Yields it and the URL of its WebSocket."""
    settings = Settings.load({}, redis_url=redis_url, **FAST)
    relay = Relay(engine, streams(SHARDS, retention), settings=settings, worker=worker)
    write_results(relay)
    async with relay:
        server = GameServer(relay, engine, tokens=TOKENS, rules=rules, **options)
        async with server.serve("127.0.0.1", port) as address:
            yield server, f"ws://127.0.0.1:{address[1]}/ws"


@contextlib.asynccontextmanager
async def playing(urls: Sequence[str], *names: str) -> AsyncIterator[list[Bot]]:
    """Connected bots, spread over the servers."""
    bots = []
    for number, name in enumerate(names):
        first = number % len(urls)
        bots.append(Bot([*urls[first:], *urls[:first]], name, seed=number))
    await asyncio.gather(*(bot.connect() for bot in bots))
    try:
        yield bots
    finally:
        await asyncio.gather(*(bot.close() for bot in bots))


async def play_to_the_end(bots: Sequence[Bot], *, lazy: float = 0.0) -> None:
    """All bots are in one room, and the first one is its host. Start when everybody is ready, and play to the end."""
    host = bots[0]
    tasks = [asyncio.create_task(bot.play(lazy=lazy)) for bot in bots]
    try:
        room = await host.until(
            lambda room: len(room["players"]) >= len(bots) and all(p["ready"] or p["host"] for p in room["players"])
        )
        await host.ask(op="start", phase=room["phase"])
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


async def evening(bots: Sequence[Bot], *, rounds: int = 2, lazy: float = 0.0) -> str:
    """The first bot creates a room, the others join, and all play to the end. Returns the join code."""
    host, *guests = bots
    await host.create()
    for guest in guests:
        await guest.join(host.code)
    if rounds != 2:
        await host.ask(op="settings", rounds=rounds)
    await play_to_the_end(bots, lazy=lazy)
    return host.code


def all_recorded(room: dict[str, Any]) -> bool:
    """Whether the room's players know that the database has all results."""
    return room["recorded"] and all(result["recorded"] for result in room["results"])


def verdict_of(engine: Engine, redis_url: str, bots: Sequence[Bot]) -> Verdict:
    """Compare the rows, the stream and what the bots got."""
    return judge(read_rows(engine), read_stream(redis_url, SHARDS), bots)


async def settled(engine: Engine, bots: Sequence[Bot], timeout: float = 20.0) -> None:
    """Wait until all bots know that their results are recorded, and all outbox rows are published."""
    await asyncio.gather(*(bot.until(all_recorded, timeout) for bot in bots))
    async with asyncio.timeout(timeout):
        while any(row.status != "PUBLISHED" for row in (await asyncio.to_thread(read_rows, engine)).outbox):
            await asyncio.sleep(0.05)

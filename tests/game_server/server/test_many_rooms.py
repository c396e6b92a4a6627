"""Bots play 40 random rooms to the end, at two servers."""

import asyncio
import contextlib
import random
from typing import Any

import msgspec
import pytest
from sqlalchemy import text

from game_server.demo.bots import Bot, RefusedError
from tests.support.game import SHORT, all_recorded, evening, playing, serving, settled, verdict_of
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.release]

ROOMS = 40
AT_ONCE = 20
SEED = 20260


async def room(number: int, urls: list[str]) -> list[Bot]:
    """Two to five players, some of whom are lazy, lose their connection, leave, or make the wrong moves."""
    pick = random.Random(SEED + number)
    names = [f"p{n}" for n in range(pick.randint(2, 5))]
    pick.shuffle(urls := list(urls))
    async with playing(urls, *names) as bots:
        task = asyncio.create_task(evening(bots, rounds=pick.randint(1, 3), lazy=pick.choice((0.0, 0.3, 1.0))))
        disturbing = asyncio.create_task(_disturb(bots, pick))
        try:
            await task
        finally:
            disturbing.cancel()
            await asyncio.gather(disturbing, return_exceptions=True)
        stayed = [bot for bot in bots if not bot.byes]
        await asyncio.gather(*(bot.until(all_recorded) for bot in stayed))
        return list(bots)


async def _disturb(bots: list[Bot], pick: random.Random) -> None:
    host, *guests = bots
    await host.until(lambda room: room["status"] == "PLAYING")
    # The event comes before the answer to "start", which a cut would lose.
    await until(lambda: any(request.op == "start" and request.outcome for request in host.requests))
    while host.room["status"] != "DONE":
        await asyncio.sleep(pick.uniform(0.05, 0.4))
        bot = pick.choice(bots)
        with contextlib.suppress(ConnectionError, RefusedError, TimeoutError):
            match pick.randrange(8):
                case 0 | 1:
                    await bot.cut()
                case 2 | 3:
                    await bot.ask(op="emote", emote="👋")
                case 4:
                    await bot.ask(op="host", player=pick.choice(bots).player)
                case 5 if pick.random() < 0.5 and len(guests) > 1:
                    await guests[-1].ask(op="leave")
                case _:
                    await bot.ask(op="next", phase=bot.room["phase"])


@pytest.mark.timeout(360)
async def test_many_random_rooms_come_to_an_end(engine, redis_server):
    """No room gets stuck, both servers hold the same rooms, and the database and the clients have the same results."""
    rules = msgspec.structs.replace(SHORT, away=2_000)
    bots: list[Bot] = []
    gate = asyncio.Semaphore(AT_ONCE)

    async def one_room(number: int, urls: list[str]) -> None:
        async with gate:
            bots.extend(await room(number, urls))

    async with (
        serving(engine, redis_server.url, rules=rules) as (one, first),
        serving(engine, redis_server.url, rules=rules) as (two, second),
        asyncio.timeout(300),
    ):
        await asyncio.gather(*(one_room(number, [first, second]) for number in range(ROOMS)))
        await settled(engine, ())
        codes = {bot.code for bot in bots}
        rooms: dict[str, Any] = {code: await one.rooms.load(code) for code in codes}
        for code in codes:
            await two.rooms.load(code)
        await until(lambda: one.rooms == two.rooms)
    assert len(rooms) == ROOMS
    assert {room.ended for room in rooms.values()} == {"played"}
    assert (one.task_failures, two.task_failures) == (0, 0)
    verdict = verdict_of(engine, redis_server.url, bots)
    assert verdict.ok, verdict
    with engine.connect() as connection:
        assert connection.execute(text("SELECT COUNT(*) FROM game_payer")).scalar() == ROOMS
        written = connection.execute(text("SELECT COUNT(*) FROM game_minigame")).scalar()
    assert written == sum(len(room.results) for room in rooms.values())
    # The players did lose connections, and leave.
    assert sum(len(bot.closes) for bot in bots) > ROOMS / 4
    assert any(player.left for room in rooms.values() for player in room.players)

"""The arena's game loop in two processes, under faults. With ``-s``, each test prints its gaps between frames."""

import asyncio
import signal
import time
from itertools import pairwise

import pytest

from tests.support.counting_game import CREATE_TABLE, STALE_RESULT, frames, results
from tests.support.hub import Peer
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, until

pytestmark = [pytest.mark.docs, pytest.mark.release, pytest.mark.product_defaults]

SERVER = "import runpy; runpy.run_module('tests.support.counting_game', run_name='__main__')"


class Player(Peer):
    """The only client of its ``server``. It subscribes again after a loss in Redis, as the SDKs do."""

    def __init__(self, websocket):
        super().__init__(websocket)
        self.server = None
        self.frame_times = []
        self.subscribing = None

    def _take(self, reply):
        super()._take(reply)
        push = reply.get("push", {})
        if "unsubscribe" in push:
            self.subscribing = asyncio.create_task(self.subscribe_retrying())
        elif "frame" in push.get("pub", {}).get("data", {}):
            self.frame_times.append(time.monotonic())

    async def sees_frames(self, of=None):
        seen = len(frames(self))
        await until(lambda: sum(of is None or each["pid"] == of.server.pid for each in frames(self)[seen:]) >= 10)

    async def says(self, word, until):
        """Inputs are delivered at most once, so repeat it."""
        async with asyncio.timeout(MAX_WAIT):
            while not until():
                await self.ask("rpc", method="say", data=word)
                await asyncio.sleep(0.2)

    async def has_no_room(self):
        async with asyncio.timeout(MAX_WAIT):
            while (await self.ask("rpc", method="count", data={})).get("data") != {"rooms": 0}:
                await asyncio.sleep(0.1)

    def assert_one_history(self):
        for before, after in pairwise(frames(self)):
            assert after["tick"] > before["tick"]
            if after["tick"] == before["tick"] + 1:
                assert after["previous_pid"] == before["pid"]


@pytest.fixture
async def start(engine, relay_tables, run_child, child_env):
    execute(engine, CREATE_TABLE)
    players = []

    async def start():
        server = run_child(SERVER, **child_env)
        line = await asyncio.to_thread(server.wait_for_line, "port")
        player = await Player.open(f"ws://127.0.0.1:{line.split()[1]}/")
        player.server = server
        players.append(player)
        await player.ask("connect")
        await player.subscribe_retrying()
        return player

    yield start
    for player in players:
        await player.cut()
    gaps = [max((b - a for a, b in pairwise(player.frame_times)), default=0) for player in players]
    print(" longest gap at each server:", *(f"{gap:.2f} s" for gap in gaps))


@pytest.fixture
async def pair(start):
    """The player at the room's owner, and one at another server."""
    players = await asyncio.gather(start(), start())
    await players[0].ask("rpc", method="open", data={})
    await players[0].sees_frames()
    owner = frames(players[0])[-1]["pid"]
    return sorted(players, key=lambda player: player.server.pid != owner)


async def finish(engine, *players):
    await players[0].says("end", until=lambda: all(map(results, players)))
    for player in players:
        await player.has_no_room()
    (saved,) = column(engine, "SELECT pid FROM result")
    assert saved != STALE_RESULT
    for player in players:
        assert results(player) == [saved]


async def freeze(owner, other, when):
    if when == "between steps":
        owner.server.kill(signal.SIGSTOP)
    else:
        await other.says("freeze and end", until=lambda: "freezing" in owner.server.lines)
    await other.sees_frames(of=other)


@pytest.mark.regular
async def test_a_match_goes_on_when_its_owner_is_killed(pair, engine):
    owner, other = pair
    owner.server.kill()
    await other.sees_frames(of=other)
    await finish(engine, other)
    other.assert_one_history()


@pytest.mark.parametrize("redis", ["kept", "emptied"])
@pytest.mark.parametrize("when", ["between steps", "in the deciding step"])
async def test_a_frozen_owner_is_fenced(pair, engine, redis_client, when, redis):
    owner, other = pair
    await freeze(owner, other, when)
    if redis == "emptied":
        redis_client.flushall()
        await other.sees_frames()
    owner.server.kill(signal.SIGCONT)
    await owner.sees_frames()
    await other.sees_frames()
    await finish(engine, other, owner)
    owner.assert_one_history()
    other.assert_one_history()


async def test_a_match_survives_a_rolling_restart(pair, start, engine):
    old, other = pair
    for _ in range(2):
        old.server.kill(signal.SIGTERM)
        await other.sees_frames(of=other)
        assert await asyncio.to_thread(old.server.wait) == 0
        other.assert_one_history()
        old = other
        other = await start()
        await other.sees_frames()
    await finish(engine, old, other)


async def restart_empty(redis_server):
    redis_server.kill()
    await asyncio.sleep(1)
    await asyncio.to_thread(redis_server.start)


@pytest.mark.parametrize("how", ["flushed", "restarted"])
async def test_a_match_survives_an_emptied_redis(pair, engine, redis_server, redis_client, how):
    if how == "flushed":
        redis_client.flushall()
    else:
        await restart_empty(redis_server)
    for player in pair:
        await player.sees_frames()
    await finish(engine, *pair)
    for player in pair:
        player.assert_one_history()


@pytest.mark.parametrize("match", ["running", "saved"])
async def test_a_stale_owner_that_reaches_an_empty_redis_first_adds_no_result(pair, engine, redis_server, match):
    owner, other = pair
    await freeze(owner, other, "in the deciding step")
    if match == "saved":
        await finish(engine, other)
    other.server.kill(signal.SIGSTOP)
    await restart_empty(redis_server)
    owner.server.kill(signal.SIGCONT)
    await owner.says("end", until=lambda: column(engine, "SELECT pid FROM result"))
    await owner.has_no_room()
    other.server.kill(signal.SIGCONT)
    await other.has_no_room()
    saved = other.server.pid if match == "saved" else owner.server.pid
    assert column(engine, "SELECT pid FROM result") == [saved]
    assert {*results(owner), *results(other)} <= {saved}

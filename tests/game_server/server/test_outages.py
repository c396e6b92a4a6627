"""The game while Redis or the database is unavailable, servers that start late, and players with two tabs."""

import asyncio
import contextlib
import time
from typing import Any

import pytest
import redis
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from game_server import presence
from game_server.demo.bots import Bot, RefusedError
from game_server.demo.evidence import read_stream
from game_server.rules.settings import Rules
from game_server.server import GameServer
from game_server.tables import Base
from loadtest.harness.proxy import TcpProxy
from loadtest.harness.servers import REDIS_AOF_CONFIG
from tests.support.game import (
    SHARDS,
    SHORT,
    all_recorded,
    evening,
    play_to_the_end,
    playing,
    prepare,
    serving,
    settled,
    verdict_of,
)
from tests.support.outbox import column, execute
from tests.support.waiting import until
from zzol_relay.base.redis.keys import stream_key
from zzol_relay.embedded import RedisServer

pytestmark = pytest.mark.integration

SLOW = Rules(
    grace=60,
    away=15_000,
    score_board=60,
    roulette=60,
    games={
        "cards": {"intro": 30, "round": 3_000, "reveal": 40},
        "racing": {"countdown": 30, "length": 40, "limit": 700},
    },
)
"""With these rules a round of cards takes longer than an outage."""


def events(bot: Bot, type_: str) -> list[dict[str, Any]]:
    return [received.message for received in bot.log if received.message.get("type") == type_]


async def until_stalled(bot: Bot, stalled: bool) -> None:
    async with asyncio.timeout(10):
        while (await bot.ask(op="time"))["stalled"] is not stalled:
            await asyncio.sleep(0.1)


@pytest.mark.release
async def test_redis_is_killed_and_comes_back_during_a_game(engine):
    """Everybody learns of it, moves are refused, players who reconnect see the room, and then the game goes on."""
    with RedisServer(config=REDIS_AOF_CONFIG) as server:
        async with (
            serving(engine, server.url, rules=SLOW) as (_, first),
            serving(engine, server.url, rules=SLOW) as (_, second),
            playing([first, second], "ann", "bob", "cid") as bots,
        ):
            ann, bob, cid = bots
            evenings = asyncio.create_task(evening(bots, lazy=1.0))
            await ann.until(lambda room: room["playing"] == "cards" and room["game"]["picking"])
            await asyncio.to_thread(server.kill)
            with pytest.raises(RefusedError) as refused:
                await bob.ask(op="emote", emote="?")
            assert refused.value.code in ("unavailable", "uncertain")
            with pytest.raises(RefusedError) as refused:
                await bob.ask(op="emote", emote="?")
            assert (refused.value.code, refused.value.retryable) == ("unavailable", True)
            # Ann has not asked for anything.
            await until(lambda: any(received.message["op"] == "stalled" for received in ann.log))
            await cid.cut()
            await until(lambda: len(cid.welcomes) == 2)
            assert cid.room["playing"] == "cards"
            for bot in bots:
                await until_stalled(bot, True)
            await asyncio.to_thread(server.start)
            await evenings
            for bot in bots:
                await until_stalled(bot, False)
            await settled(engine, bots)
        verdict = verdict_of(engine, server.url, bots)
    assert verdict.ok, verdict


@pytest.mark.release
async def test_a_race_is_paused_while_no_server_runs_and_all_servers_agree_on_the_result(sqlite_engine, redis_server):
    """The outage is longer than the whole race."""
    rules = Rules(games={"racing": {"countdown": 0, "length": 120, "limit": 3_000}})
    async with contextlib.AsyncExitStack() as before:
        _, url = await before.enter_async_context(serving(sqlite_engine, redis_server.url, rules=rules))
        async with playing([url], "ann", "bob") as (ann, bob):
            await ann.create()
            await bob.join(ann.code)
            await ann.ask(op="settings", games=["racing"])
            await bob.ask(op="ready")
            await ann.ask(op="start", phase=0)
            race = await ann.until(lambda room: room["phase"] == 2)
            await before.aclose()
            await until(lambda: time.time() * 1000 > race["ends"] + 500)
            async with (
                serving(sqlite_engine, redis_server.url) as (one, first),
                serving(sqlite_engine, redis_server.url) as (two, second),
            ):
                ann.urls, bob.urls = [first], [second]
                room = await bob.until(lambda room: room["resumes"])
                await until(lambda: two.rooms.now(bob.code) > room["resumes"] + 50)
                await bob.ask(op="tap", phase=2, count=60)
                await ann.until(lambda room: room["results"] and room["results"][0]["recorded"])
                await until(lambda: one.rooms[ann.code].results == two.rooms[ann.code].results)
    winner, loser = column(sqlite_engine, "SELECT score FROM game_standing ORDER BY place")
    assert (0 < winner < 3_000_000, loser) == (True, -1)


async def test_a_server_can_start_without_redis(sqlite_engine, own_redis):
    """It saves new rooms, and opens them when Redis is there."""
    own_redis.kill()
    async with serving(sqlite_engine, own_redis.url) as (_, url), playing([url], "ann", "bob") as (ann, bob):
        await ann.create()
        assert (ann.told_to_wait, ann.room) == (True, {})
        with pytest.raises(RefusedError) as refused:
            await bob.join(ann.code)
        assert (refused.value.code, refused.value.retryable) == ("unavailable", True)
        await asyncio.to_thread(own_redis.start)
        await until(lambda: ann.room)
        assert ann.player
        await bob.join(ann.code)


@pytest.mark.release
async def test_redis_loses_all_data_during_a_game(engine, own_redis):
    """The servers have the rooms in memory, so the game goes on."""
    async with (
        serving(engine, own_redis.url, rules=SLOW) as (one, first),
        serving(engine, own_redis.url, rules=SLOW) as (two, second),
        playing([first, second], "ann", "bob") as bots,
    ):
        evenings = asyncio.create_task(evening(bots))
        await bots[0].until(lambda room: room["playing"] == "cards" and room["game"]["picking"])
        await asyncio.to_thread(own_redis.kill)
        await asyncio.to_thread(own_redis.start)
        await evenings
        views = [await bot.until(all_recorded) for bot in bots]
        assert views[0] | {"you": None} == views[1] | {"you": None}
        await until(lambda: one.rooms.get(bots[0].code) == two.rooms.get(bots[0].code))
    assert column(engine, "SELECT COUNT(*) FROM game_minigame") == [2]
    assert column(engine, "SELECT COUNT(*) FROM game_payer") == [1]


async def test_a_bot_does_not_wait_for_a_room_that_was_lost_as_it_opened(sqlite_engine, redis_server, monkeypatch):
    """A load test that flushes Redis can hit the moment before any server has read ``room.created``."""
    monkeypatch.setattr("game_server.rules.losses.is_resent", lambda entry: True)
    monkeypatch.setattr("game_server.server._LOST_AFTER", 0.1)
    async with serving(sqlite_engine, redis_server.url) as (_, url), playing([url], "ann") as (ann,):
        with pytest.raises(RefusedError, match="not_in_room"):
            await asyncio.wait_for(ann.create(), 10)


async def test_players_are_turned_away_only_after_waiting_for_a_better_copy(sqlite_engine, redis_server, monkeypatch):
    """The server's copy closes while Ann is subscribed, and Bob is admitted but doesn't have his snapshot yet."""
    monkeypatch.setattr("game_server.server._LOST_AFTER", 0.1)
    admit = GameServer._admit

    async def admit_and_lose(server, member):
        await admit(server, member)
        room = server.rooms[member.key]
        if member.user != room.host:
            await server.rooms.publish(member.channel, "minigame.recorded", {"room": room.id, "game": 1})
        return True

    monkeypatch.setattr(GameServer, "_admit", admit_and_lose)
    async with serving(sqlite_engine, redis_server.url) as (_, url), playing([url], "ann", "bob") as (ann, bob):
        await ann.create()
        with pytest.raises(RefusedError):
            await bob.join(ann.code)
        await until(lambda: ann.byes)
        assert [received.message["code"] for received in bob.log] == ["unavailable", "not_in_room"]
        assert ann.byes == ["not_in_room"]


@pytest.mark.extended
async def test_a_server_that_was_behind_when_redis_lost_its_data_keeps_its_players(sqlite_engine, own_redis):
    """It gets the confirmations of results that it never saw, before it adopts the other server's copy of the room."""
    with TcpProxy("127.0.0.1", own_redis.port) as network, redis.Redis.from_url(own_redis.url) as client:
        async with (
            serving(sqlite_engine, own_redis.url) as (one, first),
            # An idle leader keeps its lease while it is cut off, and only the leader repairs the loss.
            serving(sqlite_engine, f"redis://127.0.0.1:{network.port}", worker=False) as (_, second),
            playing([first, second], "ann", "bob") as (ann, bob),
        ):
            await ann.create()
            await bob.join(ann.code)
            await bob.ask(op="ready")
            network.refuse()
            network.cut()
            await play_to_the_end([ann])
            await settled(sqlite_engine, [ann])
            client.flushall()
            await until(lambda: len(read_stream(own_redis.url, SHARDS)) >= 4, timeout=30)
            network.heal()
            await until(lambda: bob.byes or bob.room["recorded"])
            assert (bob.byes, bob.room["payer"]) == ([], one.rooms[ann.code].payer)


@pytest.mark.release
async def test_the_database_is_killed_during_a_game(engine, database_server, redis_server):
    """The game goes on. New rooms are refused, and results are written when the database is back."""
    async with (
        serving(engine, redis_server.url) as (_, url),
        playing([url], "ann", "bob", "eve") as (ann, bob, eve),
    ):
        await ann.create()
        await bob.join(ann.code)
        await asyncio.to_thread(database_server.kill)
        with pytest.raises(RefusedError) as refused:
            await eve.create()
        assert (refused.value.code, refused.value.retryable) == ("database", True)
        await play_to_the_end((ann, bob))
        assert ann.room["ended"] == "played"
        assert not ann.room["recorded"]
        await asyncio.to_thread(database_server.start)
        await ann.until(all_recorded, 30)
        await eve.create()
    assert column(engine, "SELECT COUNT(*) FROM game_minigame") == [2]


@pytest.mark.release
async def test_a_server_that_starts_late_knows_rooms_that_are_older_than_the_stream(
    sqlite_engine, redis_server, redis_client
):
    """It reads their snapshots. Here all other servers stop, and the game goes on at this one."""
    async with contextlib.AsyncExitStack() as first_alone:
        one, first = await first_alone.enter_async_context(serving(sqlite_engine, redis_server.url, retention=1.0))
        async with playing([first], "ann", "bob") as (ann, bob):
            await ann.create()
            await bob.join(ann.code)
            await until(lambda: (room := one.rooms.get(ann.code)) and len(room.players) == 2)
            wanted = one.rooms.get(ann.code)
            assert wanted is not None

            def is_saved() -> bool:
                keys = redis_client.keys("*:projection:rooms:1")
                return any(bob.player in str(redis_client.hvals(key)) for key in keys)

            await until(is_saved)
            for shard in range(SHARDS):
                redis_client.xtrim(stream_key("zzol", "room", shard), maxlen=0, approximate=False)
            async with serving(sqlite_engine, redis_server.url, retention=1.0) as (two, second):
                assert await two.rooms.load(ann.code) == wanted
                async with playing([second], "cid") as (cid,):
                    await cid.join(ann.code)
                    ann.urls = bob.urls = [second]
                    await first_alone.aclose()
                    await play_to_the_end((ann, bob, cid))
                    assert cid.room["ended"] == "played"


@pytest.mark.release
async def test_a_player_with_two_tabs_is_away_when_both_are_closed(sqlite_engine, redis_server, monkeypatch):
    """The tabs are connected to different servers."""
    async with (
        serving(sqlite_engine, redis_server.url) as (_, first),
        serving(sqlite_engine, redis_server.url) as (_, second),
        playing([first, second], "ann", "bob") as (ann, bob),
    ):
        await ann.create()
        await bob.join(ann.code)
        tab = Bot([second], "ann")
        tab.code, tab.token = ann.code, ann.token
        await tab.connect()
        await until(lambda: tab.room)
        await tab.ask(op="emote", emote="2")
        monkeypatch.setattr(presence, "GRACE", 0.5)
        await tab.close()
        await asyncio.sleep(1.5)
        assert not events(bob, "player.disconnected")
        await ann.close()
        await until(lambda: events(bob, "grace.elapsed"))
        assert [seat["name"] for seat in bob.room["players"]] == ["bob"]
        assert bob.room["players"][0]["host"]


async def test_a_player_is_away_and_back_once_each_time(sqlite_engine, redis_server, monkeypatch):
    monkeypatch.setattr(presence, "GRACE", 0.5)
    async with (
        serving(sqlite_engine, redis_server.url, rules=SLOW) as (_, first),
        serving(sqlite_engine, redis_server.url, rules=SLOW) as (_, second),
        playing([first, second], "ann", "bob") as (ann, bob),
    ):
        await ann.create()
        await bob.join(ann.code)
        for _ in range(2):
            await ann.close()
            await bob.until(lambda room: not room["players"][0]["connected"])
            await ann.connect()
            await bob.until(lambda room: room["players"][0]["connected"])
        assert verdict_of(sqlite_engine, redis_server.url, [bob]).direct.ok


def test_migrations_and_models_are_the_same(engine):
    """The migrations can also run again after they were interrupted."""
    execute(engine, "DROP TABLE game_alembic_version")
    prepare(engine)
    with engine.connect() as connection:
        own = MigrationContext.configure(
            connection,
            opts={
                "version_table": "game_alembic_version",
                "include_name": lambda name, kind, _: kind != "table" or str(name).startswith("game_"),
                "compare_type": True,
            },
        )
        assert compare_metadata(own, Base.metadata) == []


@pytest.mark.release
async def test_a_room_keeps_the_rules_it_was_created_with(sqlite_engine, redis_server):
    """Even at a server with other settings."""
    async with (
        serving(sqlite_engine, redis_server.url, rules=SHORT) as (one, first),
        serving(sqlite_engine, redis_server.url, rules=Rules()) as (two, second),
        playing([first, second], "ann", "bob") as bots,
    ):
        code = await evening(bots)
        await until(lambda: one.rooms[code] == two.rooms[code])

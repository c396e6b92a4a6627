"""Redis restarts from an old snapshot, which is its default, and no server survives."""

import asyncio
import contextlib

import pytest
import redis
from msgspec.structs import replace

from game_server import result_checks, server
from game_server.demo.bots import RefusedError
from game_server.rules.outages import is_overdue
from game_server.rules.settings import Rules
from game_server.streams import room_event
from tests.support.game import SHORT, play_to_the_end, playing, serving, settled
from tests.support.outbox import column, execute
from tests.support.waiting import until

pytestmark = pytest.mark.integration

PATIENT = Rules(games={"cards": {"intro": 0, "round": 600_000}})


class Machine:
    """A Redis and the only game server."""

    def __init__(self, engine, redis_server):
        self._engine = engine
        self._redis = redis_server
        self._running = contextlib.AsyncExitStack()

    async def start(self, rules=SHORT, bots=()):
        self.server, self.url = await self._running.enter_async_context(
            serving(self._engine, self._redis.url, rules=rules)
        )
        for bot in bots:
            bot.urls = [self.url]

    async def stop(self):
        await self._running.aclose()

    def save_redis(self):
        with redis.Redis.from_url(self._redis.url) as client:
            client.save()

    async def crash(self):
        """Bring back only Redis, as of its snapshot."""
        await asyncio.to_thread(self._redis.kill)
        await self.stop()
        await asyncio.to_thread(self._redis.start)


@pytest.fixture
async def machine(sqlite_engine, own_redis, monkeypatch):
    monkeypatch.setattr(server, "_LOST_AFTER", 0.5)
    machine = Machine(sqlite_engine, own_redis)
    yield machine
    await machine.stop()


async def meet(ann, bob):
    await ann.create()
    await bob.join(ann.code)
    await bob.ask(op="ready")


async def start_picking(ann, bob):
    await meet(ann, bob)
    await ann.ask(op="start", phase=0)
    return await ann.until(lambda room: room["game"] and room["game"]["picking"])


def hide_results(engine):
    execute(engine, "ALTER TABLE game_payer RENAME TO hidden")


def show_results(engine):
    execute(engine, "ALTER TABLE hidden RENAME TO game_payer")


async def test_a_finished_room_waits_for_the_database_and_then_closes(machine, sqlite_engine, caplog):
    """Its confirmations are too old to be resent."""
    await machine.start()
    async with playing([machine.url], "ann", "bob") as (ann, bob):
        await meet(ann, bob)
        machine.save_redis()
        await play_to_the_end([ann, bob])
        await settled(sqlite_engine, [ann, bob])
        await machine.crash()
        execute(sqlite_engine, "DELETE FROM zzol_outbox_event")
        hide_results(sqlite_engine)
        await machine.start(bots=[ann, bob])
        async with playing([machine.url], "cy") as (cy,):
            with pytest.raises(RefusedError, match="unavailable"):
                await cy.join(ann.code)
        assert caplog.text.count("could not check rooms") == 1
        show_results(sqlite_engine)
        await until(lambda: ann.byes and bob.byes)
        assert (ann.room["status"], machine.server.rooms[ann.code].lost) == ("DONE", True)
    assert column(sqlite_engine, "SELECT COUNT(*) FROM game_payer") == [1]


@pytest.mark.extended
async def test_a_game_stands_still_across_servers_until_it_gets_new_cards(machine, sqlite_engine):
    await machine.start(PATIENT)
    async with playing([machine.url], "ann", "bob") as (ann, bob):
        room = await start_picking(ann, bob)
        deck = machine.server.rooms[ann.code].game.deck
        machine.save_redis()
        await machine.crash()
        hide_results(sqlite_engine)
        # The first server saves its states in the new Redis, so the second one sees no restart.
        await machine.start()
        waiting = await machine.server.rooms.load(ann.code)
        await machine.stop()
        await machine.start(bots=[ann, bob])
        await until(lambda: any(received.message.get("code") == "unavailable" for received in ann.log[-1:]))
        # A shorter gap wouldn't count as an outage, so the game would go on without a countdown.
        await until(lambda: is_overdue(waiting, machine.server.rooms.now(ann.code)))
        assert replace(await machine.server.rooms.load(ann.code), last=waiting.last) == waiting
        show_results(sqlite_engine)
        resumed = await ann.until(lambda room: room["rewound"] and room["resumes"])
        assert resumed["phase"] == room["phase"]
        assert machine.server.rooms[ann.code].game.deck != deck


@pytest.mark.extended
@pytest.mark.parametrize("restarted", ["server", "redis"])
async def test_a_game_needs_no_database_if_the_server_or_redis_survives(restarted, machine, sqlite_engine, own_redis):
    await machine.start(PATIENT)
    async with playing([machine.url], "ann", "bob") as (ann, bob):
        await start_picking(ann, bob)
        deck = machine.server.rooms[ann.code].game.deck
        machine.save_redis()
        hide_results(sqlite_engine)
        if restarted == "server":
            await machine.stop()
            await machine.start(bots=[ann, bob])
        else:
            await asyncio.to_thread(own_redis.kill)
            await asyncio.to_thread(own_redis.start)
        since = machine.server.rooms.now(ann.code)
        room = await machine.server.rooms.load(ann.code, until=lambda room: room.heard > since, timeout=15)
        assert (room.heard > since, room.game.deck, room.checked) == (True, deck, 0)


@pytest.mark.extended
async def test_a_lost_confirmation_is_sent_again(machine, sqlite_engine, monkeypatch):
    await machine.start()
    async with playing([machine.url], "ann", "bob") as (ann, bob):
        await meet(ann, bob)
        with monkeypatch.context() as patch:
            # The confirmations go astray, like those that Redis loses.
            patch.setattr(
                "game_server.storage.room_event", lambda type_, _, data, **ids: room_event(type_, "XXXX", data, **ids)
            )
            await play_to_the_end([ann, bob])
            await until(lambda: column(sqlite_engine, "SELECT player FROM game_payer"))
        machine.save_redis()
        await machine.crash()
        await machine.start(bots=[ann, bob])
        await settled(sqlite_engine, [ann, bob])
        assert (ann.byes, [ann.room["payer"]]) == ([], column(sqlite_engine, "SELECT player FROM game_payer"))


@pytest.mark.extended
async def test_a_surviving_server_closes_only_the_room_that_lacks_a_result(
    machine, sqlite_engine, own_redis, monkeypatch
):
    monkeypatch.setattr(result_checks, "_CATCH_UP_SECONDS", 0.1)
    await machine.start(PATIENT)
    async with playing([machine.url], "ann", "bob") as (ann, bob):
        await ann.create()
        await bob.create()
        await asyncio.to_thread(own_redis.kill)
        await until(lambda: not machine.server.rooms.available)
        # Another server, which has since died, has played Ann's room.
        room = machine.server.rooms[ann.code].id
        execute(sqlite_engine, f"INSERT INTO game_minigame VALUES ('{room}', 1, 'cards', '2027-01-01 00:00:00')")
        await asyncio.to_thread(own_redis.start)
        await until(lambda: ann.byes)
        await bob.ask(op="emote", emote="hi")
        assert bob.byes == []

"""Clients and the server: answers, tokens and invalid messages."""

import asyncio
import contextlib
import functools
import random
from typing import Any

import msgspec
import pytest

from game_server.demo.bots import Bot, RefusedError
from game_server.demo.evidence import read_stream
from game_server.messages import CALLS, VERSION
from game_server.rules.settings import Rules
from tests.support.game import SHARDS, TOKENS, all_recorded, play_to_the_end, playing, serving, verdict_of
from tests.support.outbox import column, execute
from tests.support.streams import outbox_rows
from tests.support.waiting import until
from zzol_relay.hub import Tokens

pytestmark = pytest.mark.integration


async def refused(action: Any) -> str:
    with pytest.raises(RefusedError) as error:
        await action
    return error.value.code


async def test_refusals_have_a_code(sqlite_engine, redis_server):
    names = ["host", *(f"p{n}" for n in range(9)), "HOST", "\u202e", "late"]
    async with serving(sqlite_engine, redis_server.url, rules=Rules()) as (_, url), playing([url], *names) as players:
        host, *others, twin, invisible, late = players
        assert await refused(late.ask(op="ready")) == "not_joined"
        assert await refused(invisible.create()) == "name_invalid"
        assert await refused(late.join("AB3D")) == "no_room"
        assert await refused(late.join("1111")) == "no_room"
        assert await refused(late.ask(op="create", v=1, name="x")) == "version"
        await host.create()
        assert await refused(host.create()) == "already_joined"
        assert await refused(twin.join(host.code)) == "name_taken"
        assert await refused(host.ask(op="start", phase=0)) == "too_few_players"
        for player in others[:8]:
            await player.join(f" {host.code[:2].lower()}-{host.code[2:]} ")
        assert await refused(others[8].join(host.code)) == "room_full"
        assert await refused(others[0].ask(op="start", phase=0)) == "not_host"
        assert await refused(host.ask(op="start", phase=0)) == "not_ready"
        await host.ask(op="kick", player=others[7].player)
        await others[0].ask(op="leave")
        await until(lambda: others[7].byes and others[0].byes)
        assert (others[7].byes, others[0].byes) == (["kicked"], ["left"])
        # The same connection can join again, as a new player.
        await others[7].join(host.code)
        for player in others[1:8]:
            await player.ask(op="ready")
        await host.ask(op="start", phase=0)
        assert await refused(host.ask(op="start", phase=0)) == "too_late"
        assert await refused(late.join(host.code)) == "already_started"
        assert not (await late.ask(op="time"))["stalled"]


async def test_a_repeated_join_gets_the_same_seat_only_with_the_same_secret(sqlite_engine, redis_server):
    async with (
        serving(sqlite_engine, redis_server.url, rules=Rules()) as (_, first),
        serving(sqlite_engine, redis_server.url, rules=Rules()) as (second_server, second),
        playing([first, second], "ann", "cy", "cy again") as (ann, cy, again),
    ):
        await ann.create()
        join = {"op": "join", "v": VERSION, "code": ann.code, "name": "Cy", "secret": "s" * 16}
        assert await refused(cy.ask(**join | {"name": "ann"})) == "name_taken"
        seats = await asyncio.gather(cy.ask(**join), again.ask(**join))
        assert seats[0]["player"] == seats[1]["player"]
        assert await refused(cy.ask(**join | {"secret": "t" * 16})) == "name_taken"
        assert await refused(cy.ask(**join | {"secret": None})) == "name_taken"

        await ann.ask(op="kick", player=seats[0]["player"])
        seat = await again.ask(**join)
        assert seat["player"] != seats[0]["player"]
        again.code, again.token = ann.code, seat["token"]
        again.subscribe()
        await until(lambda: again.room)
        await again.ask(op="ready")
        await ann.ask(op="start", phase=0)
        await until(lambda: second_server.rooms.get(ann.code).player(seat["player"]))
        assert (await cy.ask(**join))["player"] == seat["player"]


async def test_tokens_are_signed_and_valid_for_one_room(sqlite_engine, redis_server):
    async with serving(sqlite_engine, redis_server.url) as (_, url), playing([url], "ann", "eve") as (ann, eve):
        await ann.create()
        forger = Tokens({"test": b"another key of thirty-two bytes.."})
        await eve.join(ann.code)
        kicked = eve.token
        await ann.ask(op="kick", player=eve.player)
        await until(lambda: eve.byes)
        for token in (
            kicked,
            forger.issue(ann.player, channel=f"room:{ann.code}"),
            TOKENS.issue(ann.player, channel=f"room:{ann.code}", lifetime=-600),
            TOKENS.issue(ann.player, channel="room:another"),
        ):
            async with playing([url], "thief") as (thief,):
                thief.code, thief.token = ann.code, token
                thief.subscribe()
                # A subscription that is still being checked gives no rights.
                thief._command("rpc", {"method": "emote", "data": {"emote": "x"}})
                await until(lambda: thief.byes)
                assert not thief.room
        await ann.ask(op="emote", emote="y")
        assert [type_ for _, type_ in ann.events].count("player.emoted") == 1


def nonsense(pick: random.Random, bots: list[Bot]) -> dict[str, Any]:
    """A random message: valid, almost valid, or not at all."""
    values: list[Any] = [
        None, True, 0, -1, 1, 3, 2**53, 1.5, "", "ABCD", "\u202e", "x" * 300, [], {}, ["cards"],
        ["chess"] * 3, bots[0].code, bots[0].room.get("phase", 0), *(bot.player for bot in bots),
        *(bot.token for bot in bots),
    ]  # fmt: skip
    name, kind = pick.choice(list(CALLS.items()))
    if name in ("leave", "kick") and pick.random() < 0.8:
        name = "emote"
    message: dict[str, Any] = {"op": name}
    for field in msgspec.structs.fields(kind):
        if pick.random() < 0.8:
            message[field.encode_name] = pick.choice(values)
    if pick.random() < 0.3:
        message["phase"] = bots[0].room.get("phase", 0)
    if pick.random() < 0.1:
        message[pick.choice(["admin", "source", "number"])] = pick.choice(values)
    return message


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
async def test_random_messages_disturb_nobody(seed, sqlite_engine, redis_server):
    """Two players in the same room play to the end, and no message causes an internal error."""
    pick = random.Random(seed)
    async with (
        serving(sqlite_engine, redis_server.url) as (one, first),
        serving(sqlite_engine, redis_server.url) as (two, second),
        playing([first, second], "ann", "bob", "mad", "madder", "outside") as bots,
    ):
        good, mad = bots[:2], bots[2:]
        await good[0].create()
        for bot in (good[1], *mad[:2]):
            await bot.join(good[0].code)

        async def send_nonsense(bot: Bot) -> None:
            while True:
                with contextlib.suppress(ConnectionError, RefusedError):
                    bot.post(**nonsense(pick, bots))
                    await bot.ask(**nonsense(pick, bots))
                await asyncio.sleep(pick.uniform(0.08, 0.14))

        sending = [asyncio.create_task(send_nonsense(bot)) for bot in mad]
        await until(lambda: sum(len(bot.errors) for bot in mad) > 20)
        for bot in mad[:2]:
            # It may have left by itself.
            with contextlib.suppress(RefusedError):
                await good[0].ask(op="kick", player=bot.player)
        await play_to_the_end(good)
        for task in sending:
            task.cancel()
        await asyncio.gather(*sending, return_exceptions=True)
        assert good[0].room["ended"] == "played"
        for bot in good:
            await bot.until(all_recorded)
        await until(lambda: one.rooms.get(good[0].code) == two.rooms.get(good[0].code))
        assert not [error for bot in bots for error in bot.errors if error == "uncertain"]
        assert one.task_failures == 0
    verdict = verdict_of(sqlite_engine, redis_server.url, good)
    assert (verdict.torn, verdict.ghosts, verdict.outbox.lost, verdict.direct.lost) == (0, 0, 0, 0), verdict
    assert verdict.direct.out_of_order == 0
    for bot in good:
        check_secrets(bot)


def check_secrets(bot: Bot) -> None:
    """No message contains the room's secret, or a card that is still hidden."""
    for received in bot.log:
        assert b'"secret"' not in msgspec.json.encode(received.message)
        game = received.message.get("room", {}).get("game") or {}
        if game.get("picking"):
            cards, owners = game["cards"], game["owners"]
            assert [card is None for card in cards] == [owner is None for owner in owners]


@pytest.mark.release
async def test_with_routing_only_one_server_holds_a_room(sqlite_engine, redis_server):
    async with (
        serving(sqlite_engine, redis_server.url, routed=True) as (one, first),
        serving(sqlite_engine, redis_server.url, routed=True) as (two, second),
        playing([first, second], "ann", "bob") as (ann, bob),
    ):
        await ann.create()
        await bob.join(ann.code)
        expected = {(2, True), (0, False)}
        await until(lambda: {(len(server.hub), ann.code in server.rooms) for server in (one, two)} == expected)
        await bob.cut()
        await bob.until(lambda room: len(bob.welcomes) == 2)
        await until(lambda: {(len(server.hub), ann.code in server.rooms) for server in (one, two)} == expected)


@pytest.mark.parametrize("database", ["engine", "sqlite_engine"])
async def test_a_join_code_is_taken_until_its_room_has_expired(database, request, redis_server, monkeypatch):
    engine = request.getfixturevalue(database)
    monkeypatch.setattr("game_server.actions.random_code", lambda seed, attempt: ["ABCD", "FGHJ"][attempt % 2])
    async with serving(engine, redis_server.url) as (_, url), playing([url], "ann") as (ann,):
        create = functools.partial(ann.ask, op="create", v=VERSION, name="ann")
        assert [(await create())["code"] for _ in range(2)] == ["ABCD", "FGHJ"]
        assert await refused(create()) == "code_taken"
        execute(engine, "UPDATE game_code SET expires_at = '2000-01-01' WHERE code = 'FGHJ'")
        assert (await create())["code"] == "FGHJ"
    assert column(engine, "SELECT COUNT(*) FROM game_room") == [len(outbox_rows(engine))] == [3]


async def test_a_tap_that_wants_an_answer_does_not_overtake_others(sqlite_engine, redis_server):
    async with serving(sqlite_engine, redis_server.url) as (_, url), playing([url], "ann") as (ann,):
        await ann.create()
        ann.post(op="tap", phase=0, count=2)
        await refused(ann.ask(op="tap", phase=0, count=3))
        taps = [entry.data for entry in read_stream(redis_server.url, SHARDS) if entry.type == "game.tap"]
    assert [msgspec.json.decode(tap)["move"]["count"] for tap in taps] == [2, 3]


async def test_taps_that_cannot_count_and_want_no_answer_are_not_published(sqlite_engine, redis_server):
    rules = Rules(games={"racing": {"countdown": 600_000}})
    async with (
        serving(sqlite_engine, redis_server.url, rules=rules) as (_, url),
        playing([url], "a", "b") as (ann, bob),
    ):
        await ann.create()
        await bob.join(ann.code)
        await ann.ask(op="settings", games=["racing"])
        await bob.ask(op="ready")
        await ann.ask(op="start", phase=0)
        # The lobby, the countdown, and the race, which may have begun at another server.
        for phase in range(3):
            ann.post(op="tap", phase=phase)
        assert await refused(ann.ask(op="tap", phase=1)) == "too_early"
        taps = [entry.data for entry in read_stream(redis_server.url, SHARDS) if entry.type == "game.tap"]
    assert [msgspec.json.decode(tap)["phase"] for tap in taps] == [2, 1]


async def test_a_server_that_has_not_seen_a_refused_join_still_gives_a_seat(sqlite_engine, redis_server, monkeypatch):
    async with (
        serving(sqlite_engine, redis_server.url, rules=Rules()) as (server, url),
        playing([url], "ann", "cy") as (ann, cy),
    ):
        await ann.create()
        outdated = await server.rooms.load(ann.code, until=bool, timeout=10)
        join = {"op": "join", "v": VERSION, "code": ann.code, "name": "Cy", "secret": "s" * 16}
        assert await refused(cy.ask(**join | {"name": "ann"})) == "name_taken"

        async def load_outdated(*arguments, **keywords):
            return outdated

        monkeypatch.setattr(server.rooms, "load", load_outdated)
        seat = await cy.ask(**join)
        assert server.rooms.get(ann.code).player(seat["player"]).name == "Cy"

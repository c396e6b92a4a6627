"""A player has several channels and a browser's cookies, and a run in which most turns break is no pass."""

import asyncio
from pathlib import Path
from typing import Annotated

import pytest
from fastapi import Cookie, FastAPI, Header, HTTPException, Response
from sqlalchemy.orm import Session

from tests.loadtest.own_game import serving, tampered
from tests.support.cli import run_cli
from tests.support.hub import TOKENS
from zzol_relay import Stream
from zzol_relay.hub import Limits, RefusedError, Rules, Snapshot

pytestmark = [pytest.mark.load, pytest.mark.slow]

SMALL = "--rooms 1 --players 2 --rate 10 --seconds 1 --drops 0 --patience 6 --json"
JOIN = """\
import itertools
from zzol_relay.hub import RefusedError

turns = itertools.count()

async def record(player, channel, type):
    await player.request("POST", f"/record/{channel.replace('#', '%23')}/{type}")

async def join(player):
    player.room[player.name] = token = await player.request("POST", f"/login/{player.name}")
    await player.enter("room:lobby", token)
"""
DEAL = """\
async def play(player):
    for _ in range(4):
        await player.publish("hello")
        await record(player, f"user:#{player.name}", "dealt")
"""


def application(relay, engine, hub):
    app = FastAPI()

    @app.post("/login/{name}")
    def login(name: str, response: Response):
        response.set_cookie("visitor", name)
        response.set_cookie("csrf", f"for-{name}", secure=True)
        return TOKENS.issue(name, allow=["room"])

    @app.post("/record/{channel}/{type_}")
    def record(channel: str, type_: str):
        with Session(engine) as session, session.begin():
            relay.record(session, channel, type_, {"in": channel})

    @app.post("/guarded")
    def guarded(csrf: Annotated[str, Cookie()], x_csrf: Annotated[str, Header()]):
        assert csrf == x_csrf

    @app.post("/status/{status}")
    def fail(status: int):
        raise HTTPException(status)

    app.router.add_websocket_route("/ws", hub.asgi)
    return app


@pytest.fixture
def play(make_relay, engine, database_url, relay_tables, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    relay = make_relay(engine, [Stream(name="room"), Stream(name="user")])

    async def publish(member, data):
        if data == "crash":
            raise ZeroDivisionError
        if data == "refuse":
            raise RefusedError("not your turn", 500)
        await relay.publish(member.channel, "said", {"in": member.channel})

    async def run(file, options="", tamper=None, **callbacks):
        limits = Limits(messages_per_second=1000, handshake_timeout=60, command_timeout=60)
        rules = {"room": Rules(publish="anyone"), "user": Rules(personal=True, publish="anyone")}
        hub = relay.hub("room", "user", tokens=TOKENS, publish=publish, rules=rules, limits=limits, **callbacks)
        await asyncio.to_thread(Path("players.py").write_text, JOIN + file)
        async with hub, serving(tampered(application(relay, engine, hub), tamper)) as target:
            arguments = f"loadtest players.py --target {target} {SMALL} {options}".split()
            return await asyncio.to_thread(run_cli, *arguments, ZZOL_DATABASE_URL=database_url)

    return run


def losing(which):
    """Each player loses these events of its personal channel, counted from 1."""

    def for_player(name):
        seen = []

        def change(push):
            if push["push"]["pub"]["tags"]["type"] != "dealt":
                return [push]
            seen.append(push)
            return [] if len(seen) in which else [push]

        return change

    return for_player


@pytest.mark.release
@pytest.mark.parametrize("which", [[3], range(10_000)], ids=["one", "all"])
async def test_lost_events_of_personal_channels_fail_the_run(play, which):
    answer = await play(DEAL, tamper=losing(which))
    assert (answer.code, answer.json["lost"] >= 2) == (1, True), answer.err
    assert "in user:#load-" in answer.err


@pytest.mark.release
async def test_a_player_is_in_a_lobby_at_a_table_and_in_its_personal_channel(play):
    file = """\
    await player.subscribe("room:table")

async def play(player):
    own = f"user:#{player.name}"
    await record(player, own, "said")
    await player.publish("hello", channel="room:table")
    await player.publish("hello")
    # Waiting in one channel skips nothing in the others.
    assert await player.wait_for("said") == {"in": "room:lobby"}
    assert await player.wait_for("said", channel="room:table") == {"in": "room:table"}
    assert await player.wait_for("said", channel=own) == {"in": own}
"""
    answer = await play(file, "--seconds 2 --drops 120")
    assert answer.code == 0, answer.err
    assert answer.json["expected"] >= 5 * answer.json["steps"]["play"]["count"]


async def test_a_player_moves_from_game_to_game_on_one_connection_and_watches_the_source(play):
    file = """\
    player.sources = set()
    player.watch(lambda data, channel, type: player.sources.add((channel, type, data["in"])), source=True)
    player.game = "room:lobby"

async def play(player):
    games = [f"room:{player.seat}-{number}" for number in (0, 1)]
    previous, player.game = player.game, games[player.game == games[0]]
    await player.subscribe(player.game)
    await player.unsubscribe(previous)
    player.sources.clear()
    await record(player, previous, "late")
    await player.publish("hello")
    await player.wait_for("said")
    assert player.sources == {(player.game, "said", player.game)}
"""
    answer = await play(file, "--seconds 2")
    assert answer.code == 0, answer.err
    assert answer.json["steps"]["play"]["count"] > 6


@pytest.mark.release
async def test_a_player_enters_its_personal_channel(play):
    file = """\
    await player.enter(f"user:#{player.name}", token)

async def play(player):
    await record(player, f"user:#{player.name}", "dealt")
    await player.wait_for("dealt")
"""
    answer = await play(file, "--seconds 2 --drops 120")
    assert answer.code == 0, answer.err
    assert not [error for error in answer.json["errors"] if "105" in error]


@pytest.mark.release
async def test_an_event_from_before_anybody_has_entered_is_not_blamed_on_render(play):
    file = """\
async def play(player):
    table = f"room:table-{next(turns)}"
    await record(player, table, "created")
    await player.enter(table, player.room[player.name])
    await record(player, table, "begun")
    await player.wait_for("begun")
"""
    answer = await play(file)
    assert answer.code == 0, answer.err
    # The test can't tell such an event from a first event that all players lost.
    assert all("before the players entered" in line for line in answer.json["not_judged"]), answer.err


@pytest.mark.release
async def test_a_secure_cookie_is_kept_on_localhost_and_can_be_read(play):
    file = """\
    player.headers["X-CSRF"] = player.cookies["csrf"]
    await player.request("POST", "/guarded")

async def play(player):
    await player.publish("hello")
"""
    answer = await play(file)
    assert answer.code == 0, answer.err


@pytest.mark.release
@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ('await player.publish("crash")', 1),
        ('await player.request("POST", "/status/500")', 1),
        ("raise TimeoutError", 1),
        ("raise ConnectionError", 1),
        ('await player.publish("refuse")', 0),
        ('await player.request("POST", "/status/409")', 0),
    ],
)
async def test_most_turns_may_be_refused_but_not_break(play, ending, code):
    file = f'async def play(player):\n    await player.publish("hello")\n    if next(turns) % 8:\n        {ending}\n'
    answer = await play(file)
    assert (answer.code, "turns ended in an internal error" in answer.err) == (code, bool(code)), answer.err


@pytest.mark.release
@pytest.mark.parametrize(("moves", "code"), [(["hello", "crash"], 1), (["crash", "hello", "refuse"], 0)])
async def test_a_turn_that_catches_refusals_still_ends_in_an_internal_error(play, moves, code):
    file = f"""\
async def play(player):
    for move in {moves}:
        try:
            await player.publish(move)
        except RefusedError:
            pass
"""
    answer = await play(file, "--threshold errors<90%")
    assert (answer.code, "turns ended in an internal error" in answer.err) == (code, bool(code)), answer.err


@pytest.mark.release
async def test_idle_turns_do_not_outweigh_the_moves_that_break(play):
    file = """\
async def play(player):
    if next(turns) % 4 == 0:
        await player.publish("hello")
        await player.publish("crash")
"""
    answer = await play(file)
    assert (answer.code, "turns ended in an internal error" in answer.err) == (1, True), answer.err
    assert "with an internal error." in answer.err


@pytest.mark.release
async def test_a_player_that_changes_its_channel_when_the_load_ends_is_not_stranded(play):
    """The first player keeps the room playing. Meanwhile the second hangs between two connections."""
    file = """\
import asyncio, time

async def play(player):
    began = time.monotonic()
    is_after_the_load = began > player.room.setdefault("began", began) + 1
    await player.publish("hello")
    if player.seat == 0:
        await asyncio.sleep(2)
    elif is_after_the_load:
        client = player._device.connection._client
        disconnect = client.disconnect

        async def disconnect_slowly():
            client.disconnect = disconnect
            await disconnect()
            await asyncio.sleep(30)

        client.disconnect = disconnect_slowly
        await player.enter("room:next", player.room[player.name])
"""
    answer = await play(file)
    assert (answer.code, answer.json["stranded"]) == (0, 0), answer.err


@pytest.mark.parametrize(
    ("watcher", "said"),
    [
        ('lambda data: data != {"in": f"user:#{player.name}"}', "watch() callback returned False for load-"),
        ("no_deck", "AssertionError: it has got the deck"),
    ],
    ids=["an event that nobody waits for", "a snapshot during the joins"],
)
async def test_what_a_player_watches_can_fail_the_run(play, watcher, said):
    async def snapshot(member):
        return Snapshot({"deck": [7]} if member.key == "table" else {})

    file = f"""\
    player.watch({watcher})
    await player.subscribe("room:table")

def no_deck(data):
    assert "deck" not in data, "it has got the deck"

"""
    answer = await play(file + DEAL, snapshot=snapshot)
    assert (answer.code, said in answer.json["traceback"]) == (1, True), answer.err

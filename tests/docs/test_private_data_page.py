"""The wolves' chat of docs/clients/private-data.md runs as it is written, and a dead wolf hears nothing more."""

import asyncio
import json

import pytest
from websockets.asyncio.server import serve

from tests.support.hub import Peer
from tests.support.outbox import column
from tests.support.waiting import until
from zzol_relay.hub import Tokens

pytestmark = pytest.mark.docs

KEY = "only-for-these-tests-at-least-32-bytes"
TOKENS = Tokens({"game": KEY})
CHANNEL = "village:A"
ROLES = {"ann": "wolf", "bob": "wolf", "eve": "villager"}
# One token for the whole game: nothing takes it from a player who dies.
TOKEN_OF = {player: TOKENS.issue(player, allow=[CHANNEL]) for player in ROLES}
NOTHING = {"secrets": {}}
DEATH = {"player": "bob"}
WAITING_WHISPERS = (
    "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'SELECT villager%'"
)


def whisper_of_ann(text, *, to):
    return {"secrets": {to: {"player": "ann", "text": text}}}


class Village:
    def __init__(self, names, port):
        self.sessions = names["sessions"]
        self.kill = names["kill"]
        self.peers = []
        self._url = f"ws://127.0.0.1:{port}/"

    async def enter(self, player, **position):
        peer = await Peer.open(self._url)
        self.peers.append(peer)
        await peer.ask("connect", token=TOKEN_OF[player])
        answer = await peer.ask("subscribe", channel=CHANNEL, **position)
        assert answer["recovered"] == bool(position)
        return peer


async def whisper(peer, text):
    return await peer.ask("publish", channel=CHANNEL, data={"text": text})


@pytest.fixture
async def village(page, engine, relay_tables, redis_server, monkeypatch):
    monkeypatch.setenv("ZZOL_REDIS_URL", redis_server.url)
    monkeypatch.setenv("DATABASE_URL", engine.url.set(drivername="mysql+asyncmy").render_as_string(hide_password=False))
    monkeypatch.setenv("GAME_KEY", KEY)
    wolves = page("clients/private-data.md")
    # The rule lets the test check the history for leaks too.
    exec(wolves.programs["wolves.py"].replace("Rules(", "Rules(history=100, "), wolves.names)
    async_engine, sessions = wolves.names["engine"], wolves.names["sessions"]
    wolves.names["Base"].metadata.create_all(engine)
    async with sessions.begin() as session:
        session.add_all(wolves.names["Villager"](village="A", player=name, role=role) for name, role in ROLES.items())
    relay, hub = wolves.names["relay"], wolves.names["hub"]
    async with relay, hub, serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options) as server:
        village = Village(wolves.names, server.sockets[0].getsockname()[1])
        yield village
        for peer in village.peers:
            await peer.cut()
    await async_engine.dispose()


async def test_a_dead_wolf_hears_nothing_more(village):
    ann, bob, eve = [await village.enter(player) for player in ROLES]
    beginning = bob.positions[CHANNEL]
    assert await whisper(ann, "before") == {}
    async with village.sessions.begin() as session:
        await village.kill(session, "A", "bob")
    for outsider in (bob, eve):
        assert (await whisper(outsider, "let me in"))["message"] == "Only living wolves can whisper."
    assert await whisper(ann, "after") == {}

    await ann.has(whisper_of_ann("before", to="ann"), DEATH, whisper_of_ann("after", to="ann"))
    await eve.has(NOTHING, DEATH, NOTHING)
    heard_by_bob = [whisper_of_ann("before", to="bob"), DEATH, NOTHING]
    await bob.has(*heard_by_bob)

    await bob.cut()
    assert await whisper(ann, "while he is away") == {}
    await eve.has(NOTHING, DEATH, NOTHING, NOTHING)
    recovered = await village.enter("bob", **beginning)
    reloaded = await village.enter("bob")
    assert await whisper(ann, "after his return") == {}
    await recovered.has(*heard_by_bob, NOTHING, NOTHING)
    await reloaded.has(NOTHING)

    history = await reloaded.ask("history", channel=CHANNEL, limit=100)
    assert [each["data"] for each in history["publications"]] == [*heard_by_bob, NOTHING, NOTHING]
    assert "after" not in json.dumps([history, bob.pushes, recovered.pushes, reloaded.pushes])


async def test_a_whisper_during_the_kill_leaves_him_out(village, engine):
    ann, bob = await village.enter("ann"), await village.enter("bob")

    async with village.sessions.begin() as session:
        await village.kill(session, "A", "bob")
        whispering = asyncio.create_task(whisper(ann, "meanwhile"))
        await until(lambda: column(engine, WAITING_WHISPERS))

    assert await whispering == {}
    await ann.has(DEATH, whisper_of_ann("meanwhile", to="ann"))
    await bob.has(DEATH, NOTHING)

"""The real game of an early release has open rooms and an open page. Today's game takes its place."""

import asyncio
import itertools
import json
import signal
import sys

import jwt
import pytest
from websockets.asyncio.client import connect

from game_server.rules.entry import entry_order
from game_server.server import GameServer
from game_server.storage import write_results
from game_server.streams import streams
from game_server.tables import migrate_game
from tests.support.browser_player import Player
from tests.support.chromium import _chromium, browser  # noqa: F401 - fixtures
from tests.support.databases import ON_ONE_DATABASE
from tests.support.game import FAST
from tests.support.hub import Peer
from tests.support.releases import check_out
from tests.support.waiting import until
from zzol_relay import Relay, Settings, migrate
from zzol_relay.embedded import free_port
from zzol_relay.hub import Tokens

pytestmark = [
    pytest.mark.upgrades,
    pytest.mark.release,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
    ON_ONE_DATABASE,
]

KEY = "0123456789abcdef" * 2
RULES = {"away": 600_000, "games": {"racing": {"countdown": 0, "length": 100_000, "limit": 600_000}}}
SNAPSHOTS, LOCK = "zzol:game:snapshots", "zzol:game:snapshotting"
REFS = itertools.count(1)


async def ask(socket, op, **fields):
    """Protocol 1."""
    ref = next(REFS)
    await socket.send(json.dumps({"op": op, "ref": ref, **fields}))
    async with asyncio.timeout(30):
        while (answer := json.loads(await socket.recv())).get("ref") != ref:
            pass
    assert answer["op"] != "error", answer
    return answer


async def snapshots(client, codes):
    """Let the old server save its rooms once."""
    before = client.hgetall(SNAPSHOTS)
    client.delete(LOCK)
    await until(lambda: all(client.hget(SNAPSHOTS, code) != before.get(code) for code in codes))
    client.set(LOCK, "held")
    return client.hgetall(SNAPSHOTS)


async def play(url, page, client):
    """A lobby and a race. Returns the rooms at the end, and a guest's token. Redis has older snapshots."""
    sockets = [await connect(url.replace("http", "ws") + "/ws", proxy=None) for _ in range(3)]
    guest, host, rival = sockets
    lobby = await page.create("Ann")
    token = (await ask(guest, "join", v=1, code=lobby, name="Bob"))["token"]
    room = (await ask(host, "create", v=1, name="Cy"))["room"]
    await ask(rival, "join", v=1, code=room["code"], name="Di")
    await ask(host, "settings", games=["racing"])
    await ask(rival, "ready")
    await ask(host, "start", phase=room["phase"])
    async with asyncio.timeout(30):
        while (message := json.loads(await host.recv())).get("type") != "phase.elapsed":
            pass
    tap = {"phase": message["room"]["phase"], "count": 17}
    for socket in (host, rival, host):
        await ask(socket, "tap", **tap)
    codes = (lobby, room["code"])
    older = await snapshots(client, codes)
    await ask(guest, "ready")
    await ask(rival, "tap", **tap)
    newest = await snapshots(client, codes)
    client.hset(SNAPSHOTS, mapping=older)
    # As the retention does: the rooms' beginnings are gone.
    kept_from = min((json.loads(each)["last"] for each in older.values()), key=entry_order)
    assert sum(
        client.xtrim(key, minid=kept_from, approximate=False) for key in client.scan_iter("*room*", _type="stream")
    )
    return [json.loads(newest[code])["room"] for code in codes], token, sockets


@pytest.mark.parametrize("commit", ["676a3a6", "a060b0e"])
async def test_rooms_and_seats_survive_a_reload_of_the_page(
    commit, tmp_path, engine, redis_server, redis_client, browser  # noqa: F811
):  # fmt: skip
    check_out(commit, tmp_path)
    redis_client.set(LOCK, "held")
    old = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "game_server", "--migrate", "--shards", "2", "--rules", json.dumps(RULES),
        "--port", str(port := free_port()),
        "--database-url", engine.url.render_as_string(hide_password=False), "--redis-url", redis_server.url,
        cwd=tmp_path, stdout=asyncio.subprocess.PIPE,
        env={"PYTHONPATH": str(tmp_path), "GAME_TOKEN_KEY": KEY, "ZZOL_REDIS_TIMEOUT": "10"},
    )  # fmt: skip
    try:
        url = (await old.stdout.readline()).decode().split()[-1].rstrip("/")
        ann = await Player.open(browser, url)
        (lobby, race), token, sockets = await play(url, ann, redis_client)
    finally:
        old.send_signal(signal.SIGTERM)
        await old.wait()
    await asyncio.gather(*(socket.close() for socket in sockets))
    redis_client.hset(SNAPSHOTS, "LATE", json.dumps({"version": 2, "room": lobby}))

    settings = Settings.load({}, redis_url=redis_server.url, **FAST)
    await asyncio.to_thread(migrate, engine, settings=settings)
    migrate_game(engine)
    relay = Relay(engine, streams(2), settings=settings)
    write_results(relay)
    server = GameServer(relay, engine, tokens=Tokens({"key-0": KEY}))
    async with relay, server.serve("127.0.0.1", port):
        await until(lambda: redis_client.hkeys(SNAPSHOTS) == ["LATE"])
        room = await server.rooms.load(lobby["code"], until=bool)
        assert (room.id, [each.name for each in room.players]) == (lobby["id"], ["Ann", "Bob"])
        racers = (await server.rooms.load(race["code"], until=bool)).game.racers
        assert {id: (each.tick, each.position, each.finish) for id, each in racers.items()} == {
            id: (tick, position, finish) for id, (tick, position, _, finish) in race["game"]["racers"].items()
        }

        await ann.page.reload()
        await ann.screen("lobby")
        assert "Bob" in await ann.page.inner_text("#screen")
        await ann.page.click(".says button")
        await ann.page.wait_for_selector(".sticker")
        assert not ann.problems

        peer = await Peer.open(url.replace("http", "ws") + "/ws")
        await peer.ask("connect")
        claims = jwt.decode(token, options={"verify_signature": False})
        of_another_room = jwt.encode(claims | {"room": f"{race['code']}:{race['id']}"}, KEY)
        for wrong in (jwt.encode(claims, KEY[::-1]), of_another_room):
            assert "not_in_room" in (await peer.ask("rpc", method="renew", data={"token": wrong}))["message"]
        assert (await peer.ask("rpc", method="renew", data={"token": token}))["data"]["player"] == room.players[1].id
        await peer.cut()

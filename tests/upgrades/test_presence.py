"""A hub of an earlier release and hubs of this one see each other's members. The copies for that end with it."""

import asyncio

import pytest

from tests.support.hub import ELSEWHERE, Peer, serving
from tests.support.releases import check_out
from tests.support.waiting import until
from tests.support.web import answers
from zzol_relay import Stream
from zzol_relay.embedded.process import free_port
from zzol_relay.hub.redis import registry as hub_registry

pytestmark = [pytest.mark.upgrades, pytest.mark.release, pytest.mark.timeout(300)]

SERVER = """
    import asyncio, sys
    sys.path.insert(0, sys.argv.pop())
    from websockets.asyncio.server import serve
    import zzol_relay
    from zzol_relay import Relay, Stream

    async def main(port, database, redis):
        assert zzol_relay.__file__.startswith(sys.path[0])
        hub = Relay(database, [Stream(name="room", shards=2)], redis_url=redis).hub("room", tokens=None, presence=True)
        async with hub, serve(hub.websocket_handler, "127.0.0.1", int(port), **hub.websocket_options):
            await asyncio.to_thread(sys.stdin.readline)

    asyncio.run(main(*sys.argv[1:]))
"""


async def sees(peer, *present):
    async with asyncio.timeout(30):
        while set((await peer.ask("presence", channel="room:A")).get("presence", ())) != {each.id for each in present}:
            await asyncio.sleep(0.1)
            await peer.subscribe(join_leave=True)


def told(peer):
    return [(kind, push[kind]["info"]["client"]) for push in peer.pushes for kind in ("join", "leave") if kind in push]


@pytest.mark.parametrize(("commit", "end"), [("05d6208", "killed"), ("ad22230", "stopped")])
async def test_presence_beside_an_earlier_release(
    commit, end, tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server, redis_client, monkeypatch
):
    check_out(commit, tmp_path)
    monkeypatch.setattr(hub_registry, "LIFETIME_SECONDS", 3.0)
    relay = make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False, redis_timeout=10)
    async with relay, serving(relay, presence=True) as new, serving(relay, presence=True) as other:
        ann = await new.peer()
        await ann.subscribe(join_leave=True)
        await other.peer(ELSEWHERE, user="eve")
        await asyncio.to_thread(relay.facts.wait_for_beats, "hub presence", 6)
        assert not redis_client.keys("zzol:{hubs}:channel*")

        child = run_child(SERVER, str(port := free_port()), sqlite_url, redis_server.url, str(tmp_path))
        await asyncio.to_thread(answers, child, port)
        old = await Peer.open(f"ws://127.0.0.1:{port}")
        old.id = (await old.ask("connect"))["client"]
        await old.subscribe(join_leave=True)
        await sees(old, ann, old)
        await sees(ann, ann, old)
        bob = await other.peer("A", user="bob")
        await sees(old, ann, old, bob)
        assert relay.clients.rooms() == (2, [("room:A", 3), (f"room:{ELSEWHERE}", 1)])
        assert [each.user for each in relay.clients.members("room:A")] == ["", "ann", "bob"]
        await other.hub.stop()
        both = [("join", old.id), ("join", bob.id), ("leave", bob.id)]
        await until(lambda: told(ann)[-1:] == told(old)[-1:] == both[-1:])
        assert told(ann) == [("join", ann.id), *both]
        assert [each for each in told(old) if each[1] != ann.id] == both

        redis_client.delete(*redis_client.keys("zzol:{hubs}*"), *redis_client.keys("*:presence:*"))
        await sees(old, ann, old)
        await sees(ann, ann, old)

        child.kill() if end == "killed" else child.send("stop")
        await old.closed()
        await until(lambda: ("leave", old.id) in told(ann), 30)
        await until(lambda: not redis_client.keys("zzol:{hubs}:channel*"), 30)
        before = redis_client.xlen("zzol:{hubs}:news")
        cat = await new.peer("A", user="cat")
        await until(lambda: ("join", cat.id) in told(ann))
        assert redis_client.xlen("zzol:{hubs}:news") == before
        assert ("leave", ann.id) not in told(ann)
        assert relay.clients.rooms() == (1, [("room:A", 2)])

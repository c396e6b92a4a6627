"""A hub of an earlier release passes over the orders that it does not know."""

import asyncio

import pytest

from tests.support.hub import TOKENS, Peer, serving
from tests.support.releases import check_out
from tests.support.web import answers
from zzol_relay import Stream
from zzol_relay.embedded.process import free_port

SERVER = """
    import asyncio, sys
    sys.path.insert(0, sys.argv.pop())
    from websockets.asyncio.server import serve
    import zzol_relay
    from zzol_relay import Relay, Stream
    from zzol_relay.hub import Tokens

    async def main(port, database, redis):
        assert zzol_relay.__file__.startswith(sys.path[0])
        hub = Relay(database, [Stream(name="room")], redis_url=redis).hub("room", tokens=Tokens({"k": b"k" * 32}))
        async with hub, serve(hub.websocket_handler, "127.0.0.1", int(port), **hub.websocket_options):
            await asyncio.to_thread(sys.stdin.readline)

    asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.timeout(300)
async def test_orders_beside_an_earlier_release(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server
):
    if not check_out("05d6208", tmp_path):
        pytest.skip("this clone does not have the commit 05d6208")
    child = run_child(SERVER, str(port := free_port()), sqlite_url, redis_server.url, str(tmp_path))
    await asyncio.to_thread(answers, child, port)
    ann = await Peer.open(f"ws://127.0.0.1:{port}")
    ann.id = (await ann.ask("connect", token=TOKENS.issue("ann")))["client"]
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, redis_timeout=10)
    async with relay, serving(relay) as new:
        await new.hub.subscribe("room:A", "ann")
        await new.hub.disconnect("ann", code=4500, keep=[ann.id])
        await new.hub.block("ann", "room:A")
        await new.hub.block("ann")
        assert (await ann.closed(), ann.websocket.close_reason, ann.pushes) == (3503, "blocked", [])
        assert sorted(bool(each.version) for each in relay.clients.hubs().values()) == [False, True]

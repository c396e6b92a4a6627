"""Kicks, bans and other directives work between releases. A hub ignores those that it does not know."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.directives import player
from tests.support.hub import TOKENS, Peer, serving
from tests.support.releases import check_out
from tests.support.waiting import until
from tests.support.web import answers
from tests.upgrades.directive_program import GIVING_ORDERS
from zzol_relay import Stream
from zzol_relay.embedded.process import free_port

pytestmark = [pytest.mark.upgrades, pytest.mark.release]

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
async def test_directives_beside_an_earlier_release(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server
):
    check_out("05d6208", tmp_path)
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


@pytest.mark.timeout(300)
async def test_directives_and_joins_beside_9e4b595(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server
):
    check_out("9e4b595", tmp_path)
    child = run_child(GIVING_ORDERS, str(port := free_port()), sqlite_url, redis_server.url, str(tmp_path))
    await asyncio.to_thread(answers, child, port)
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, redis_timeout=10)
    async with relay, serving(relay, presence=True) as new:
        old = SimpleNamespace(url=f"ws://127.0.0.1:{port}", peers=new.peers)
        operator = await player(old, "operator", allow=["room"])
        await operator.subscribe("lobby", join_leave=True)
        await operator.push()

        async def old_hub(method, *arguments):
            assert "code" not in await operator.ask("rpc", method=method, data=arguments)

        # Its number is a user here.
        number = await player(new, "42")
        await old_hub("disconnect", 42)
        assert await number.closed() == 3503

        # Its order is made up for here, and it passes over the note.
        phone = await player(new, "ann")
        phone.websocket.transport.pause_reading()
        await old_hub("subscribe", "room:A", "ann")
        await until(lambda: new.hub._registry.unconfirmed.of_user("ann"), 30)
        guest = await player(new, "ann")
        assert (await guest.push())["channel"] == "room:A"
        assert list((await player(old, like=guest)).subs) == ["room:A"]

        # A block from either side ends the subscription on both.
        guest.positions["room:B"] = guest.positions["room:A"]
        known = SimpleNamespace(positions=dict(guest.positions))
        await new.hub.subscribe("room:B", "ann")
        await new.hub.block("ann", "room:B")
        await old_hub("block", "ann", "room:A")
        for channel in known.positions:
            await old_hub("unblock", "ann", channel)
        assert (await player(new, like=known)).subs == {}
        async with asyncio.timeout(30):
            while (back := await player(old, like=known)).subs:
                await back.cut()
                await asyncio.sleep(0.2)

        # It reads the joins of clients that only pass by.
        passer = await new.peer(user="bob")
        for _ in range(3):
            await passer.subscribe("lobby")
            await passer.leave("lobby")
            assert ["join" in await operator.push(), "leave" in await operator.push()] == [True, True]
    # It cannot read its own number, but all that is new.
    assert child.errors.count("a background loop failed") == 1


@pytest.mark.regular
@pytest.mark.timeout(300)
async def test_kicks_and_bans_cross_between_1_9_and_this_release(
    tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server
):
    check_out("c5905d4", tmp_path)
    child = run_child(GIVING_ORDERS, str(port := free_port()), sqlite_url, redis_server.url, str(tmp_path))
    await asyncio.to_thread(answers, child, port)
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, redis_timeout=10)
    async with relay, serving(relay) as new:
        old = SimpleNamespace(url=f"ws://127.0.0.1:{port}", peers=new.peers)
        operator = await player(old, "operator")

        async def old_hub(method, *arguments):
            assert "code" not in await operator.ask("rpc", method=method, data=arguments)

        async def new_hub(method, *arguments):
            await getattr(new.hub, method)(*arguments)

        for call, server, user in [(old_hub, new, "ann"), (new_hub, old, "bob")]:
            await check_kicks(relay, call, server, user)
            await check_bans(call, server, user)
        await check_missed_kick(new.hub, new_hub, old, new, "eve")
        await check_missed_kick(new.hub, old_hub, new, old, "joe")

        kept, other = await player(old, "kim"), await player(old, "kim")
        await new.hub.disconnect("kim", keep=[kept.id])
        assert await other.closed() == 3503
        await new.hub.subscribe("room:A", "kim")
        assert "subscribe" in await kept.push()
    assert "failed" not in child.errors
    assert "could not be read" not in child.errors


async def check_kicks(relay, call, server, user):
    first = await player(server, user)
    await call("subscribe", "room:A", user)
    assert "subscribe" in await first.push()
    await relay.publish("room:A", "t", "goodbye")
    await call("disconnect", user, None, 4500, "kicked")
    assert (await first.closed(), first.websocket.close_reason, first.data) == (4500, "kicked", ["goodbye"])

    second = await player(server, user, like=first)
    assert list(second.subs) == ["room:A"]
    await call("unsubscribe", "room:A", user)
    assert (await second.push())["unsubscribe"]["code"] == 2000
    await call("disconnect", None, second.id)
    assert await second.closed() == 3503
    assert (await player(server, user, like=first)).subs == {}


async def check_bans(call, server, user):
    peer = await player(server, user, allow=["room"])
    await peer.subscribe("B")
    await call("block", user, "room:B")
    assert (await peer.push())["unsubscribe"] == {"code": 2000, "reason": "blocked"}
    assert (await peer.subscribe("B"))["code"] == 103
    await call("block", user)
    assert (await peer.closed(), peer.websocket.close_reason) == (3503, "blocked")
    assert await (await player(server, user)).closed() == 3503

    await call("unblock", user, "room:B")
    await call("unblock", user)
    await reach(call, server)
    assert "epoch" in await (await player(server, user, allow=["room"])).subscribe("B")


async def check_missed_kick(hub, call, server, next_server, user):
    """One release saves the kick that a half-open connection missed, and the other applies it."""
    phone = await player(server, user, allow=["room"])
    await phone.subscribe("C")
    phone.websocket.transport.pause_reading()
    await call("unsubscribe", "room:C", user)
    await until(lambda: hub._registry.unconfirmed.of_user(user), 30)
    await reach(call, next_server)
    back = await player(next_server, user, allow=["room"])
    result = await back.subscribe("C", **phone.positions["room:C"])
    assert result.get("code") == 103


async def reach(call, server):
    """Wait until the server has received all earlier calls, which arrive in order."""
    witness = await player(server, "witness")
    await call("disconnect", None, witness.id)
    await witness.closed()

"""Subscriptions that the server makes: by the token, by a directive, and to the personal channel."""

import asyncio
import contextlib
import json
import time

import centrifuge
import jwt
import pytest

from tests.hub.sdk_events import Sdk
from tests.support.directives import Backend, player
from tests.support.hub import TOKENS
from tests.support.waiting import until
from zzol_relay import ConfigurationError
from zzol_relay.hub import RefusedError, Rules, Snapshot
from zzol_relay.hub.control import directives

BOTH = ["room:A", "log:A"]


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 30)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


def signed(**claims):
    return jwt.encode({"sub": "ann", "exp": 9e9, **claims}, b"k" * 32)


@pytest.mark.extended
@pytest.mark.parametrize("protobuf", [False, True])
async def test_the_official_client_recovers_all_kinds(backend, protobuf):
    rules = {"user": Rules(personal=True)}
    first, second = await backend.serve(rules=rules), await backend.serve(rules=rules)
    seen, token = Sdk(), TOKENS.issue("ann", channels=BOTH)
    client = centrifuge.Client(first.url, seen, token=token, use_protobuf=protobuf, proxy=None, timeout=30)
    channels = [*BOTH, "user:#ann", "room:ordered", "log:ordered"]
    await client.connect()
    try:
        await until(lambda: len(seen.subscribed) == 3)
        for channel in channels[3:]:
            await second.hub.subscribe(channel, "ann")
        for channel in channels:
            backend.record(channel, 1)
        await until(lambda: seen.got == {channel: [1] for channel in channels})
        await client.disconnect()
        for channel in channels:
            backend.record(channel, 2, 3)
        await client.connect()
        await until(lambda: len(seen.subscribed) == 10)
        for channel in channels:
            backend.record(channel, 4)
        await until(lambda: seen.got == {channel: [1, 2, 3, 4] for channel in channels})
        assert sorted(seen.subscribed[5:]) == sorted((channel, True) for channel in channels)
    finally:
        await client.disconnect()


async def test_the_claims(backend):
    served = await backend.serve(rules={"user": Rules(subscribe="nobody")})
    subs = {"log:A": {"info": {"seat": 1}, "b64data": "WzFd"}, "room:odd": 5}
    ann = await player(served, token=signed(channels=["room:A", "elsewhere:A", "user:A", "", 7], subs=subs))
    assert (sorted(ann.subs), ann.subs["log:A"]["data"]) == (["log:A", "room:A"], [1])
    assert [each.chan_info for each in await served.hub.presence("log:A")] == [{"seat": 1}]
    assert (await ann.subscribe("A"))["code"] == 105
    assert (await player(served, token=signed(channels="web", subs=[1]))).reply.keys() >= {"client"}
    # A position is no permission.
    assert (await player(served, "bob", like=ann)).subs == {}


@pytest.mark.extended
async def test_a_slow_room_holds_back_the_events_of_the_others_and_the_commands(backend):
    slow = asyncio.Event()

    async def snapshot(member):
        if member.key == "slow":
            await slow.wait()
        return Snapshot(member.by_server)

    served = await backend.serve(snapshot=snapshot, rules={"room": Rules(history=100)})
    peer = await served.open()
    peer._reader.cancel()
    connect = {"id": 1, "connect": {"token": TOKENS.issue("ann", channels=["room:A", "room:slow"])}}
    await peer.websocket.send(json.dumps(connect) + '\n{"id":2,"history":{"channel":"room:slow"}}')
    await until(lambda: served.hub.members("room:A"))
    served.hub.send("room:A", "early")
    await until(lambda: served.hub.clients[0].unsent)
    slow.set()
    connected, early, history = [json.loads(await peer.websocket.recv()) for _ in range(3)]
    assert [each["data"] for each in connected["connect"]["subs"].values()] == [True, True]
    assert (early["push"]["pub"]["data"], "history" in history) == ("early", True)
    served.peers.clear()
    await peer.websocket.close()


@pytest.mark.extended
async def test_a_failed_connect_leaves_nothing_behind(backend):
    def subscribe(member):
        if member.key == "B":
            raise RefusedError("later", 100, temporary=True)
        return True

    served = await backend.serve(subscribe=subscribe)
    peer = await served.open()
    assert (await peer.ask("connect", token=TOKENS.issue("ann", channels=["room:A", "room:B"])))["temporary"]
    assert (served.hub.members("room:A"), served.hub.clients[0].user) == ((), "")
    assert "subs" not in await peer.ask("connect", token=TOKENS.issue("bob"))


@pytest.mark.extended
async def test_more_than_fits_into_the_reply_follows_it(backend):
    served = await backend.serve(max_buffered=40_000)
    channels = [f"{stream}:{n}" for stream in ("room", "log") for n in range(4)]
    ann = await player(served, channels=channels)
    await ann.cut()
    missed = [str(n) * 3000 for n in range(4)]
    for channel in channels:
        backend.record(channel, *missed)
    for channel in channels:
        # The hub must have read them. As live events, all at once would be over max_buffered.
        await served.hub.history(channel)
    back = await player(served, channels=channels, like=ann)
    await until(lambda: sum(map(len, back.got.values())) >= 32 or served.closed()[1:], 30)
    assert (served.closed(), back.got) == (["left"], dict.fromkeys(channels, missed))
    assert all(each["recovered"] for each in back.subs.values())
    assert len(json.dumps(back.reply)) < 25_000


@pytest.mark.extended
@pytest.mark.parametrize("channel", BOTH)
async def test_an_directive_loses_no_event_on_its_way(backend, channel):
    entering = asyncio.Event()

    async def subscribe(member):
        return await entering.wait()

    # The size of the history limits what clients ask for, and not a directive.
    rules = dict.fromkeys(("room", "log"), Rules(history=0))
    here, there = await backend.serve(), await backend.serve(subscribe=subscribe, rules=rules)
    ann, bob = await player(there), await player(there, "bob")
    backend.record(channel, "before")
    await here.hub.subscribe(channel, "ann", data={"hello": 1})
    backend.record(channel, "after")
    await until(lambda: here.hub._rooms.get(channel).buffer.publications)
    entering.set()
    await ann.has("after")
    assert ((await ann.push())["subscribe"]["data"], bob.pushes) == ({"hello": 1}, [])
    await here.hub.subscribe(channel, client=bob.id, since=(0, ""))
    await bob.has("before", "after")


@pytest.mark.extended
async def test_an_directive_means_the_same_channel_on_a_hub_with_another_default_stream(backend):
    here, there = await backend.serve(default_stream="room"), await backend.serve(default_stream="user")
    ann = await player(there)
    await here.hub.subscribe("A", "ann")
    assert ((await ann.push())["channel"], there.hub.members("user:A")) == ("room:A", ())


@pytest.mark.extended
async def test_an_ordered_subscription_moves_to_a_new_hub_until_it_is_ended(backend):
    first = await backend.serve()
    ann = await player(first)
    await first.hub.subscribe("room:A", "ann", info="red")
    await ann.push()
    await first.hub.stop()
    backend.record("room:A", 1)
    second = await backend.serve()
    back = await player(second, like=ann)
    assert (back.data, second.hub.members("room:A")[0].info) == ([1], "red")
    await back.cut()
    await second.hub.unsubscribe("room:A", "ann")
    assert (await player(second, like=back)).subs == {}


@pytest.mark.extended
async def test_after_a_loss_in_redis_the_client_connects_again_and_keeps_its_channels(backend, redis_client):
    served = await backend.serve()
    ann = await player(served, channels=["room:A"])
    await served.hub.subscribe("log:A", "ann")
    backend.record("room:A", 1)
    await ann.has(1)
    redis_client.flushall()
    assert await ann.closed() == 3010
    await until(lambda: redis_client.exists("zzol:{hubs}:subscriptions"))
    back = await player(await backend.serve(), channels=["room:A"], like=ann)
    assert {channel: each["recovered"] for channel, each in back.subs.items()} == {"room:A": False, "log:A": True}


@pytest.mark.extended
@pytest.mark.regular
async def test_nobody_else_enters_a_personal_channel(backend):
    rules = Rules(personal=True, subscribe="anyone", without_subscription=["history"])
    served = await backend.serve(rules={"user": rules}, default_stream="user", anonymous=True)
    ann = await player(served, "42")
    assert list(ann.subs) == ["#42"]
    await backend.relay.publish("user:#42", "t", "psst")
    await ann.has("psst")
    bob = await player(served, "bob", allow=["user", "room"], channels=["user:#42"])
    nobody = await served.open()
    assert (list(bob.subs), "subs" in await nobody.ask("connect")) == (["#bob"], False)
    for peer, channel in ((bob, "#42"), (bob, "user:#42"), (nobody, "#42"), (nobody, "user:#")):
        assert [(await peer.ask(command, channel=channel))["code"] for command in ("subscribe", "history")] == [103] * 2
    with pytest.raises(RefusedError, match="another user"):
        await served.hub.subscribe("#42", "bob")
    # Other channels, and other streams, are as ever.
    assert "epoch" in await bob.ask("subscribe", channel="user:42")
    assert "epoch" in await bob.subscribe("#42")
    with pytest.raises(ConfigurationError, match="personal"):
        Rules(personal=True, subscribe="nobody")


@pytest.mark.extended
async def test_bad_directives(backend):
    hub = (await backend.serve()).hub
    for error, call in (
        (ValueError, hub.subscribe("room:A")),
        (ValueError, hub.block("")),
        (ValueError, hub.block("ann", until=60)),
        (ValueError, hub.block("ann", until=time.time() * 1000)),
        (ValueError, hub.disconnect("ann", keep="a")),
        (RefusedError, hub.block("ann", "")),
        (RefusedError, hub.unsubscribe("nope:A", "ann")),
        (RefusedError, hub.subscribe("room:A", "ann", info="x" * 2000)),
    ):
        with pytest.raises(error):
            await call


@pytest.mark.extended
@pytest.mark.parametrize(
    ("adapter", "query"), [("websockets", "format=protobuf"), ("asgi", "a=1&cf_protocol=protobuf")]
)
async def test_the_address_can_ask_for_protobuf(serve, adapter, query):
    served = await serve(adapter, tokens=None)
    served.url += f"?{query}"
    peer = await served.open()
    peer._reader.cancel()
    await peer.websocket.send(b"\x04\x08\x01\x22\x00")
    assert b"zzol-relay" in await peer.websocket.recv()
    served.peers.clear()
    await peer.websocket.close()


class SlowSnapshot:
    def __init__(self):
        self.called = asyncio.Event()
        self.may_return = asyncio.Event()

    async def take(self, member):
        self.called.set()
        await self.may_return.wait()


@pytest.mark.parametrize("seats", [1, 2], ids=["for a seat", "for a snapshot"])
async def test_unsubscribe_withdraws_a_waiting_subscribe(backend, seats):
    snapshot = SlowSnapshot()
    here, there = await backend.serve(), await backend.serve(snapshot=snapshot.take, room_connections=seats)
    snapshot.may_return.set()
    bob, ann = await player(there, "bob", channels=["room:A"]), await player(there)
    snapshot.may_return.clear()
    await here.hub.subscribe("room:A", "ann")
    await until(lambda: there.hub._directives._queues)
    await here.hub.unsubscribe("room:A", "ann")
    await until(lambda: not there.hub._registry.subscriptions.get("ann", "room:A"))
    backend.record("room:A", "secret")
    await bob.cut()
    snapshot.may_return.set()
    await until(lambda: not there.hub._directives._queues)
    assert (len(there.how()), ann.data) == (1, [])


async def test_unsubscribe_withdraws_a_subscription_that_a_reconnect_is_restoring(backend):
    snapshot = SlowSnapshot()
    here, there = await backend.serve(), await backend.serve(snapshot=snapshot.take)
    await there.hub.subscribe("room:A", "ann")
    ann = await there.open()
    connecting = asyncio.create_task(ann.ask("connect", token=signed(), subs={"room:A": {}}))
    await until(snapshot.called.is_set)
    kicking = asyncio.create_task(here.hub.unsubscribe("room:A", "ann"))
    await until(lambda: not there.hub._registry.subscriptions.get("ann", "room:A"))
    snapshot.may_return.set()
    await kicking
    assert (await connecting)["subs"] == {}


async def test_a_failing_subscribe_is_retried_from_its_position(backend, monkeypatch, caplog):
    monkeypatch.setattr(directives, "_MIN_BACKOFF_SECONDS", 0.01)
    attempts = []

    async def snapshot(member):
        attempts.append(member)
        if len(attempts) < 3:
            backend.record("room:A", len(attempts))
            raise OSError("the database is restarting")

    served = await backend.serve(snapshot=snapshot)
    ann = await player(served)
    await served.hub.subscribe("room:A", "ann")
    assert (len(attempts), caplog.messages.count("a directive (control command) failed")) == (3, 1)
    await ann.has(1, 2)


async def test_a_failing_subscribe_holds_up_no_other_directive(backend, monkeypatch):
    monkeypatch.setattr(directives, "_MIN_BACKOFF_SECONDS", 3600)

    async def snapshot(member):
        if member.info == "broken":
            raise OSError("the database is restarting")

    here, there = await backend.serve(), await backend.serve(snapshot=snapshot, subscriptions=1)
    await player(there)
    await here.hub.subscribe("room:A", "ann", info="broken")
    await until(there.refused)
    for channel in ("room:B", "room:A"):
        await there.hub.subscribe(channel, "ann")
        assert there.hub.members(channel)
        await there.hub.unsubscribe(channel, "ann")


@pytest.mark.parametrize("reconnects", [False, True])
async def test_subscribing_again_replaces_only_the_expiry_of_an_earlier_subscribe(backend, reconnects):
    served = await backend.serve()
    now = time.time()
    ann = await player(served)
    await served.hub.subscribe("room:A", "ann", until=now + 200)
    await ann.push()
    if reconnects:
        ann = await player(served, like=ann)
    by_token = await player(served, channels=["room:A"], like=ann)
    own = await player(served, "bob", allow=["room"])
    await own.subscribe("A")
    members = {member.client.id: member for member in served.hub.members("room:A")}
    never = float("inf")
    for expires in (now + 300, None, now + 100):
        for user in ("ann", "bob"):
            await served.hub.subscribe("room:A", user, until=expires)
        assert members[ann.id].grant.expires == members[ann.id].server_grant.expires == (expires or never)
        assert (members[by_token.id].grant.expires, members[own.id].grant) == (never, None)
    assert json.loads(served.hub._registry.subscriptions.get("ann", "room:A")).keys() == {"expires", "id"}


async def test_the_expiry_of_a_subscribe_has_no_grace_period(backend):
    served = await backend.serve(refresh_grace=3600)
    ann = await player(served)
    await served.hub.subscribe("room:A", "ann")
    await ann.push()
    ends = time.time() + 0.5
    await served.hub.subscribe("room:A", "ann", until=ends)
    await until(lambda: not served.hub.members("room:A"))
    assert time.time() > ends
    assert (await ann.push())["unsubscribe"]["code"] == 2501


@pytest.mark.parametrize("claims", [{"channels": ["room:A"]}, {"subs": {"room:A": {}}}], ids=["channels", "subs"])
async def test_a_refresh_ends_the_channels_that_the_new_token_omits(backend, claims):
    served = await backend.serve(rules={"user": Rules(personal=True)})
    ann = await served.open()
    await ann.ask("connect", token=signed(**claims))
    await served.hub.subscribe("room:B", "ann")
    for still_allowed in (claims, {"allow": ["room"]}):
        await ann.ask("refresh", token=signed(**still_allowed))
        assert set(served.hub.clients[0].members) == {"user:#ann", "room:A", "room:B"}
    await ann.ask("refresh", token=signed())
    assert not served.hub.members("room:A")
    assert await ann.closed() == 3010


async def test_direct_events_after_a_subscribe_from_another_server_reach_a_durable_channel(backend):
    published = asyncio.Event()

    async def slowly(member):
        await published.wait()
        return True

    here, there = await backend.serve(), await backend.serve(subscribe=slowly)
    ann = await player(there)
    await backend.relay.publish("log:A", "t", "before")
    await here.hub.subscribe("log:A", "ann")
    await backend.relay.publish("log:A", "t", 1)
    backend.record("log:A", 2)
    await backend.relay.publish("log:A", "t", 3)
    published.set()
    await until(lambda: len(ann.data) == 3)
    assert sorted(ann.data) == [1, 2, 3]

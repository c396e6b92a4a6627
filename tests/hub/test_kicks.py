"""A block holds, and a client that is removed first gets what was committed before."""

import asyncio
import contextlib
import time

import pytest

from tests.support.directives import Backend, player
from tests.support.hub import TOKENS
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError
from zzol_relay.hub import Forward, RefusedError, Rules
from zzol_relay.hub.control import directives
from zzol_relay.hub.redis import user_table
from zzol_relay.hub.sql.channel_log import ChannelLog

BLOCKS = "zzol:{hubs}:blocks"


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 30)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


def knows(served, user="ann", channel=""):
    return bool(served.hub._registry.blocks.get(user, channel))


@pytest.fixture
def polls(monkeypatch):
    """Grows each time that a hub reads rows of the outbox."""
    polls, ranges = [], ChannelLog.ranges
    monkeypatch.setattr(ChannelLog, "ranges", lambda *arguments: polls.append(1) or ranges(*arguments))
    return polls


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["room:A", "log:A"])
async def test_the_event_before_a_kick_arrives_first(backend, polls, channel):
    rules = {"log": Rules(ephemeral=True)}
    here, there = [await backend.serve(kick_wait=60, publish=Forward(), rules=rules) for _ in range(2)]
    kicks = {
        "a": lambda: here.hub.disconnect("a"),
        "b": lambda: here.hub.block("b"),
        "c": lambda: here.hub.unsubscribe(channel, "c"),
        "d": lambda: here.hub.block("d", channel),
    }
    a, b, c, d = peers = [await player(there, user, channels=[channel]) for user in kicks]
    backend.record(channel, "you are out", send=False)
    kicking = asyncio.gather(*[kick() for kick in kicks.values()])
    if channel == "room:A":
        await until(lambda: len(polls) > 3 and knows(there, "d", channel))
        assert (await d.ask("publish", channel=channel, data=1))["code"] == 103
        backend.send()
    await kicking
    assert [await a.closed(), await b.closed()] == [3503, 3503]
    ends = [(await peer.push())["unsubscribe"] for peer in (c, d)]
    assert ends == [{"code": 2000, "reason": "server unsubscribe"}, {"code": 2000, "reason": "blocked"}]
    assert [peer.data for peer in peers] == [["you are out"]] * 4


@pytest.mark.parametrize("keep", [[], ["another"]])
async def test_a_disconnect_separates_earlier_from_later_messages(backend, keep):
    served = await backend.serve()
    ann = await player(served, channels=["room:A"])
    backend.record("room:A", "committed")
    served.hub.send("room:A", "sent")
    await served.hub.disconnect("ann", keep=keep)
    served.hub.send("room:A", "too late")
    assert (await ann.closed(), sorted(ann.data)) == (3503, ["committed", "sent"])


async def test_a_command_that_disconnects_its_own_client_is_answered(backend):
    async def log_out(client, method, data):
        await served.hub.disconnect(client.user)
        return "bye"

    served = await backend.serve(rpc=log_out)
    ann = await player(served, channels=["room:A"])
    assert await ann.ask("rpc", data=1) == {"data": "bye"}
    assert await ann.closed() == 3503


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_command_that_disconnects_its_own_client_in_another_task_is_answered(backend, in_thread):
    loop = asyncio.get_running_loop()

    async def log_out(client, method, data):
        disconnect = served.hub.disconnect(client.user)
        if in_thread:
            await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(disconnect, loop).result())
        else:
            await asyncio.gather(disconnect)
        return "bye"

    served = await backend.serve(rpc=log_out, kick_wait=2)
    ann = await player(served, channels=["room:A"])
    # The connection stays open until this event has arrived, so the reply doesn't race with the close.
    backend.record("room:A", "last", send=False)
    assert await ann.ask("rpc", data=1) == {"data": "bye"}
    backend.send()
    assert (await ann.closed(), ann.data) == (3503, ["last"])


async def test_a_task_that_outlives_its_command_waits_for_a_disconnect(backend):
    answered, tasks = asyncio.Event(), []

    async def kick_later():
        await answered.wait()
        await served.hub.disconnect("ann")
        served.hub.send("room:A", "too late")

    served = await backend.serve(rpc=lambda *arguments: tasks.append(asyncio.create_task(kick_later())))
    ann = await player(served, channels=["room:A"])
    await ann.ask("rpc", data=1)
    answered.set()
    await asyncio.gather(*tasks)
    assert (await ann.closed(), ann.data) == (3503, [])


async def test_a_kick_does_not_wait_for_ever(backend):
    served = await backend.serve(kick_wait=0.1)
    ann = await player(served, channels=["room:A"])
    backend.record("room:A", "stuck", send=False)
    await served.hub.block("ann")
    assert (await ann.closed(), ann.data) == (3503, [])


@pytest.mark.extended
async def test_a_kick_does_not_wait_for_a_paused_stream(backend):
    served = await backend.serve(kick_wait=600)
    ann = await player(served, channels=["room:A", "log:A"])
    for stream in ("room", "log"):
        backend.relay.pauses.pause("stream", stream, reason="test", force=True)
        backend.record(f"{stream}:A", "held", send=False)
    await served.hub.disconnect("ann")
    assert (await ann.closed(), ann.data) == (3503, [])


@pytest.mark.extended
async def test_a_block_holds_on_every_hub_until_it_is_lifted(backend):
    first = await backend.serve()
    await first.hub.block("ann")
    assert (await player(first)).reply == {"closed": 3503}
    await first.hub.stop()
    second = await backend.serve(anonymous=True)
    assert (await player(second)).reply == {"closed": 3503}
    nobody = await second.open()
    await nobody.ask("connect")
    assert (await nobody.subscribe(token=TOKENS.issue("ann", channel="room:A")))["code"] == 103
    assert (await player(second, "bob")).id
    await second.hub.unblock("ann")
    assert (await player(second)).id


@pytest.mark.extended
@pytest.mark.regular
async def test_a_block_of_one_channel_closes_every_way_in(backend):
    served = await backend.serve(rules={"room": Rules(without_subscription=["history"])})
    await served.hub.block("ann", "room:A")
    ann = await player(served, allow=["room"], channels=["room:A", "room:B"])
    assert list(ann.subs) == ["room:B"]
    assert [(await ann.ask(command, channel="room:A"))["code"] for command in ("subscribe", "history")] == [103, 103]
    with pytest.raises(RefusedError, match="unblock"):
        await served.hub.subscribe("room:A", "ann")
    await served.hub.unblock("ann", "room:A")
    await served.hub.block("ann", "room:A", until=time.time() + 0.5)
    await until(lambda: not knows(served, "ann", "room:A"))
    assert "epoch" in await ann.subscribe("A")


@pytest.mark.extended
async def test_a_kick_looks_at_no_anonymous_client_but_those_of_its_user(backend, monkeypatch):
    looked_at, users = [], directives._users
    monkeypatch.setattr(directives, "_users", lambda client: looked_at.append(client.id) or users(client))
    served = await backend.serve(anonymous=True)
    peers = [await served.open() for _ in range(3)]
    ids = [(await peer.ask("connect"))["client"] for peer in peers]
    for peer, user in zip(peers, ("ann", "bob"), strict=False):
        await peer.subscribe(token=TOKENS.issue(user, channel="room:A"))
    await served.hub.disconnect("ann")
    assert (await peers[0].closed(), set(looked_at)) == (3503, {ids[0]})


async def test_a_block_stops_a_client_that_is_entering(backend):
    asked, decided = asyncio.Event(), asyncio.Event()

    async def subscribe(member):
        asked.set()
        return await decided.wait()

    served = await backend.serve(subscribe=subscribe)
    entering = asyncio.create_task((await player(served)).subscribe("A"))
    await asked.wait()
    await served.hub.block("ann", "room:A")
    decided.set()
    assert (await entering)["code"] == 103


@pytest.mark.extended
async def test_the_hubs_restore_what_redis_loses(backend, redis_client, monkeypatch):
    monkeypatch.setattr(user_table, "RECORDS_PER_PAGE", 2)
    first, users = await backend.serve(), ["ann", "a b", "tab\t", "방", "eve"]
    for user in users:
        await first.hub.block(user)
    older = {key: redis_client.dump(key) for key in (BLOCKS, f"{BLOCKS}:ends")}
    await first.hub.unblock("eve")
    for lose in (
        redis_client.flushall,
        lambda: [redis_client.restore(key, 0, older[key], replace=True) for key in older],
    ):
        lose()
        await until(
            lambda: redis_client.hlen(BLOCKS) == 6 and redis_client.hget(BLOCKS, '["eve",""]')[-1:] in ("\t", b"\t")
        )
        later = await backend.serve()
        assert [knows(later, user) for user in users] == [True] * 4 + [False]
        await later.hub.stop()


@pytest.mark.extended
async def test_a_hub_that_has_missed_the_directive_makes_up_for_it(backend, monkeypatch):
    here = await backend.serve(kick_wait=0.01)
    monkeypatch.setattr(directives.Directives, "received", lambda self, directives: None)
    deaf = await backend.serve()
    ann = await player(deaf, channels=["room:A"])
    monkeypatch.setattr(deaf.hub._blocks, "take", lambda rows: None)
    with pytest.raises(BrokerUnavailableError, match="didn't confirm"):
        await here.hub.block("ann")
    assert await ann.closed() == 3503


@pytest.mark.parametrize("command", ["hset", "zrem", "zadd", "pexpire", "xadd"])
async def test_a_change_that_redis_denies_is_not_stored(command, backend, redis_server, redis_client):
    redis_client.execute_command("ACL", "SETUSER", "hub", "reset", "on", ">p", "~*", "+@all")
    served = await backend.serve({"redis_url": redis_server.url.replace("//", "//hub:p@")})
    await served.hub.block("ann")
    before = redis_client.hgetall(BLOCKS)
    redis_client.execute_command("ACL", "SETUSER", "hub", f"-{command}")
    with pytest.raises(BrokerUnavailableError, match="NOPERM"):
        await served.hub.unblock("ann")
    redis_client.execute_command("ACL", "SETUSER", "hub", f"+{command}")
    assert redis_client.hgetall(BLOCKS) == before


@pytest.mark.extended
async def test_the_table_of_subscriptions_is_bounded(backend, redis_client, monkeypatch):
    monkeypatch.setattr(user_table, "MAX_RECORDS", 2)
    hub = (await backend.serve()).hub
    for user in "abc":
        await hub.subscribe("room:A", user)
    assert len(redis_client.zrange("zzol:{hubs}:subscriptions:ends", 0, -1)) == 2


@pytest.mark.extended
async def test_disconnect_keeps_some_and_refresh_moves_the_end(backend):
    served = await backend.serve(refresh_grace=0.01, ping_timeout=0.4, ping_interval=600)
    old, new = await player(served), await player(served, lifetime=60)
    await served.hub.disconnect("ann", keep=[new.id])
    assert await old.closed() == 3503
    await served.hub.refresh("ann")
    assert [each.grant.expires for each in served.hub.clients if each.id == new.id] == [float("inf")]
    await served.hub.refresh(client=new.id, until=time.time() + 0.5)
    assert await new.closed() == 3005


async def test_a_missed_unsubscribe_is_saved_before_it_is_confirmed(backend, redis_client, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 600)
    here, there = await backend.serve(), await backend.serve()
    phone = await there.peer("A")
    phone.websocket.transport.pause_reading()
    await here.hub.unsubscribe("room:A", "ann")
    assert redis_client.exists("zzol:{hubs}:unconfirmed")
    resuming = await (await backend.serve()).peer(like=phone)
    assert (await resuming.subscribe())["code"] == 103

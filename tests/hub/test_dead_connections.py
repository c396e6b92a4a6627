"""A directive for a connection that is dead, although the hub still counts it."""

import contextlib
from unittest import mock
from unittest.mock import AsyncMock

import centrifuge
import pytest

from loadtest.harness.proxy import TcpProxy
from tests.hub.sdk_events import Sdk
from tests.support.directives import Backend, player
from tests.support.hub import TOKENS
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay.hub import RefusedError
from zzol_relay.hub.control import directives
from zzol_relay.hub.redis.confirmations import Confirmations

UNCONFIRMED = "zzol:{hubs}:unconfirmed"


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 30)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


def lose_network(peer):
    peer.websocket.transport.pause_reading()


def noted(redis_client):
    """The number of directives that Redis has as not confirmed."""
    return sum(not record.endswith("\t") for record in redis_client.zrange(f"{UNCONFIRMED}:ends", 0, -1))


async def settled(served, peer):
    """Wait until the hub has had all answers of the client, and the client all that the hub has sent."""
    for _ in range(2):
        await peer.ask("unsubscribe", channel="room:none")


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["log:A", "room:A"])
@pytest.mark.parametrize("back", ["at once", "later", "after the hub has stopped"])
async def test_the_next_connection_gets_the_subscription(backend, redis_client, channel, back):
    here, there = await backend.serve(), await backend.serve()
    phone, laptop = await player(here), await player(there)
    lose_network(phone)
    backend.record(channel, "before")
    await here.hub.subscribe(channel, "ann", info="red", data={"hello": 1})
    backend.record(channel, 1, 2, 3)
    if back == "later":
        await phone.cut()
        await until(lambda: noted(redis_client))
    elif back == "after the hub has stopped":
        await here.hub.stop()
        there = await backend.serve()
    again = await player(there, like=phone)
    backend.record(channel, 4, 5, 6)
    await again.has(1, 2, 3, 4, 5, 6)
    await laptop.has(1, 2, 3, 4, 5, 6)
    assert (await again.push())["subscribe"]["data"] == {"hello": 1}
    assert {member.info for member in there.hub.members(channel)} == {"red"}
    await again.cut()
    backend.record(channel, 7)
    third = await player(there, like=again)
    await third.has(7)
    await settled(there, third)
    assert (third.data, third.pushes) == ([7], [])


@pytest.mark.extended
@pytest.mark.parametrize("protobuf", [False, True])
async def test_the_official_client_has_the_chat_after_a_change_of_network(backend, protobuf):
    served, seen = await backend.serve(), Sdk()
    with TcpProxy("127.0.0.1", served.port) as network:
        url = f"ws://127.0.0.1:{network.port}/"
        client = centrifuge.Client(url, seen, token=TOKENS.issue("ann"), use_protobuf=protobuf, proxy=None, timeout=30)
        await client.connect()
        try:
            await until(lambda: served.hub.clients and served.hub.clients[0].connected)
            await client.ready()
            network.drop_replies(close=False)
            await served.hub.subscribe("log:chat", "ann")
            backend.record("log:chat", *range(6))
            await until(lambda: network.dropped_bytes)
            network.cut()
            network.heal()
            await until(lambda: seen.got == {"log:chat": list(range(6))}, 30)
        finally:
            await client.disconnect()


@pytest.mark.extended
@pytest.mark.parametrize("slow", [False, True])
async def test_a_new_page_does_not_get_a_subscription_that_has_arrived(backend, redis_client, slow):
    served = await backend.serve()
    page = await player(served)
    if slow:
        lose_network(page)
    await served.hub.subscribe("log:A", "ann")
    if slow:
        await until(lambda: noted(redis_client))
        page.websocket.transport.resume_reading()
    await settled(served, page)
    await until(lambda: not noted(redis_client))
    await page.cut()
    await served.hub.stop()
    served = await backend.serve()
    new = await player(served)
    await served.hub.subscribe("log:B", "ann")
    assert ((await new.push())["channel"], served.hub.members("log:A")) == ("log:B", ())


@pytest.mark.extended
@pytest.mark.parametrize("end", ["unsubscribe", "block"])
async def test_a_subscription_that_has_ended_is_not_made_up_for(backend, redis_client, end):
    served = await backend.serve()
    phone = await player(served)
    lose_network(phone)
    await served.hub.subscribe("log:A", "ann")
    await phone.cut()
    await until(lambda: noted(redis_client))
    if end == "block":
        await served.hub.block("ann", "log:A")
        await served.hub.unblock("ann", "log:A")
    else:
        await served.hub.unsubscribe("log:A", "ann")
    backend.record("log:A", "secret")
    # A later directive is not for new connections, and does not bring the old one back.
    await served.hub.subscribe("log:A", "ann")
    again = await player(served)
    await served.hub.subscribe("log:B", "ann")
    assert ((await again.push())["channel"], served.hub.members("log:A"), again.data) == ("log:B", (), [])


@pytest.mark.extended
async def test_a_subscription_that_takes_too_long_is_made_when_that_is_possible(backend, monkeypatch):
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 0.1)
    failing = [True]

    def subscribe(member):
        if failing:
            raise RefusedError("later", 100, temporary=True)
        return True

    served = await backend.serve(subscribe=subscribe, command_timeout=SHORT)
    ann = await player(served)
    await served.hub.subscribe("log:A", "ann")
    backend.record("log:A", 1)
    await until(served.refused)
    failing.clear()
    await ann.has(1)


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["log:A", "room:A"])
@pytest.mark.parametrize("at_once", [False, True])
async def test_a_client_that_has_missed_its_unsubscribe_does_not_go_on(backend, redis_client, channel, at_once):
    here, there = await backend.serve(), await backend.serve()
    phone = await player(here, allow=[channel])
    await phone.ask("subscribe", channel=channel)
    position = phone.positions[channel]
    lose_network(phone)
    await here.hub.unsubscribe(channel, "ann")
    if not at_once:
        await until(lambda: there.hub._registry.unconfirmed.of_user("ann"))
    again = await player(there, allow=[channel])
    reply = await again.ask("subscribe", channel=channel, **position)
    if "code" in reply:
        assert (reply["code"], reply["temporary"]) == (103, False)
    else:
        assert at_once
        await until(lambda: again.pushes)
        assert (await again.push())["unsubscribe"]["code"] == 2000
    # Now it knows, and may come back.
    assert (await again.ask("subscribe", channel=channel, **position))["recovered"]
    await until(lambda: not noted(redis_client))


@pytest.mark.extended
@pytest.mark.parametrize("repeated", [False, True])
async def test_a_client_that_resumes_while_its_kick_waits_is_removed(backend, repeated, monkeypatch):
    # The caller would otherwise wait for as long as the kick does.
    monkeypatch.setattr(Confirmations, "wait", AsyncMock(return_value=[]))
    here, there = await backend.serve(kick_wait=600), await backend.serve()
    phone = await player(here, allow=["room"])
    await phone.ask("subscribe", channel="room:A")
    lose_network(phone)
    backend.record("room:A", "stuck", send=False)
    await there.hub.unsubscribe("room:A", "ann")
    if repeated:
        await here.hub.unblock("nobody")
        await there.hub.unsubscribe("room:A", "ann")
    # Directives arrive in order, so this hub has received the kick when the call returns.
    await here.hub.unblock("nobody")
    again = await player(there, allow=["room"])
    assert (await again.ask("subscribe", channel="room:A", **phone.positions["room:A"]))["recovered"]
    await phone.cut()
    await until(lambda: again.pushes)
    assert (await again.push())["unsubscribe"]["code"] == 2000


@pytest.mark.extended
@pytest.mark.parametrize("how", ["without a position", "with getState", "on a connection that was told"])
async def test_a_user_that_means_to_come_back_may_do_so(backend, redis_client, how):
    served = await backend.serve()
    phone, laptop = await player(served, allow=["log"]), await player(served, allow=["log"])
    for peer in (phone, laptop):
        await peer.ask("subscribe", channel="log:A")
    position = phone.positions["log:A"]
    lose_network(phone)
    await served.hub.unsubscribe("log:A", "ann")
    await settled(served, laptop)
    await until(lambda: served.hub._registry.unconfirmed.of_user("ann"))
    peer = laptop if how == "on a connection that was told" else await player(served, allow=["log"])
    asked = {"without a position": {}, "with getState": position | {"flag": 2}}.get(how, position)
    assert "epoch" in await peer.ask("subscribe", channel="log:A", **asked)
    # Its next reconnect is an ordinary one.
    again = await player(served, allow=["log"])
    assert (await again.ask("subscribe", channel="log:A", **position))["recovered"]


@pytest.mark.extended
async def test_a_removed_note_refuses_nobody_while_its_announcement_is_late(backend, redis_client, monkeypatch):
    served = await backend.serve()
    notes = served.hub._registry.unconfirmed
    phone = await player(served, allow=["log"])
    await phone.ask("subscribe", channel="log:A")
    position = phone.positions["log:A"]
    lose_network(phone)
    await served.hub.unsubscribe("log:A", "ann")
    await until(lambda: notes.of_user("ann"))
    # From here on, the hub learns of no change in Redis.
    monkeypatch.setattr(notes, "received", mock.Mock())
    monkeypatch.setattr(served.hub._directives, "_redeliver", mock.Mock())
    monkeypatch.setattr(notes, "_reconcile", mock.AsyncMock())
    on_purpose = await player(served, allow=["log"])
    assert "epoch" in await on_purpose.ask("subscribe", channel="log:A")
    await until(lambda: not served.hub._unconfirmed._obsolete)
    again = await player(served, allow=["log"])
    answer = await again.ask("subscribe", channel="log:A", **position)
    assert answer.get("recovered"), answer
    assert noted(redis_client) == 0

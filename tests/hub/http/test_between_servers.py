"""Commands that reach another server than the one with the client's connection."""

import asyncio
import logging
import time

import pytest

from loadtest.harness.cluster import start_cluster
from tests.support.grants import acl
from tests.support.http_clients import http_peer
from tests.support.hub import add
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, Settings
from zzol_relay.hub import CloseCode
from zzol_relay.hub.redis.inbox import HubInbox, InboxReply, InboxSender


def echo(client, method, data):
    return data


@pytest.fixture
def few_tries(monkeypatch):
    monkeypatch.setattr("zzol_relay.hub.http.sessions._RETRY_DELAYS_SECONDS", (0.01,))


@pytest.fixture
async def inbox_and_sender(redis_server):
    settings = Settings.load({}, redis_url=redis_server.url, redis_timeout=10)
    inbox = HubInbox(settings, "hub")
    sender = InboxSender(settings)
    await inbox.write(["ann", "bob"], [])
    yield inbox, sender
    inbox.close()
    await sender.close()


async def test_a_session_is_a_secret_and_ends_with_its_connection(serve_http, http, redis_client, caplog, few_tries):
    caplog.set_level(logging.DEBUG)
    calls = []
    here = await serve_http(presence=True, rpc=lambda client, method, data: calls.append(method))
    there = await serve_http()
    with redis_client.monitor() as monitor:
        peer = await http_peer(http, here, "A", via=there)
        presence = await peer.ask("presence", channel="room:A")
        redis_client.echo("end")
        to_redis = []
        while "ECHO" not in (command := monitor.next_command()["command"]):
            to_redis.append(command)
    stream = peer.websocket
    call = '{"id": 77, "rpc": {"method": "stolen"}}'
    for stream.commands_to in (here.port, there.port):
        assert await stream.send(call, session=peer.id) == 204
        assert await stream.send(call, node="0" * 16) == 404
    await peer.cut()
    await until(lambda: redis_client.hlen(f"zzol:inbox:{{{stream.connected['node']}}}:sessions") == 1)
    for stream.commands_to in (here.port, there.port):
        assert await stream.send(call) == 204
    assert calls == []
    assert stream.connected["session"] not in f"{to_redis} {presence} {caplog.text} {here.relay.facts.of(object)}"


@pytest.mark.extended
async def test_a_flood_and_strangers_take_no_room_from_others(inbox_and_sender, redis_client):
    inbox, sender = inbox_and_sender
    large = b"x" * 100_000
    at_once = await asyncio.gather(*[sender.send("hub", "ann", large) for _ in range(50)])
    in_a_row = [await sender.send("hub", "ann", b"{}") for _ in range(3)]
    assert at_once + in_a_row == [InboxReply.ACCEPTED] * 6 + [InboxReply.FULL] * 47

    received_before = redis_client.info()["total_net_input_bytes"]
    strangers = [sender.send(hub, f"guess-{number}", large) for number in range(500) for hub in ("hub", str(number))]
    *refused, outcome = await asyncio.gather(*strangers, sender.send("hub", "bob", b"{}"))
    assert (set(refused), outcome) == ({InboxReply.NO_SESSION, InboxReply.NO_HUB}, InboxReply.ACCEPTED)
    assert redis_client.info()["total_net_input_bytes"] - received_before < 5000 * len(strangers)
    assert [0 < redis_client.pttl(key) <= 15_000 for key in redis_client.keys("*")] == [True, True]

    assert await inbox.read() == [("ann", large)] * 6 + [("bob", b"{}")]
    reading = asyncio.create_task(inbox.read())
    await until(lambda: not redis_client.xlen("zzol:inbox:{hub}:commands"))
    assert await sender.send("hub", "ann", b"1") == InboxReply.ACCEPTED
    assert await reading == [("ann", b"1")]


@pytest.mark.extended
async def test_a_redis_that_has_gone_back_repeats_no_command_and_learns_the_sessions(inbox_and_sender, redis_client):
    inbox, sender = inbox_and_sender
    await sender.send("hub", "ann", b"1")
    copy = {key: redis_client.execute_command("DUMP", key, NEVER_DECODE=True) for key in redis_client.keys("*")}
    assert await inbox.read() == [("ann", b"1")]
    assert await inbox.read() == []
    await inbox.write(["ann", "eve"], ["bob", "eve"])

    # A failover to a replica that is behind.
    redis_client.client_kill_filter(_type="normal", skipme=True)
    for key, value in copy.items():
        redis_client.restore(key, 15_000, value, replace=True)
    await asyncio.sleep(0.05)
    await inbox.write(["ann", "eve"], [])
    assert [await sender.send("hub", name, b"2") for name in ("bob", "eve")] == [
        InboxReply.NO_SESSION,
        InboxReply.ACCEPTED,
    ]
    assert await inbox.read() == [("eve", b"2")]


@pytest.mark.parametrize("restored", [[], [b"1"]])
@pytest.mark.parametrize("new_id", ["6-0", "7-0"])
async def test_a_new_command_with_a_lower_or_reused_id_is_read(inbox_and_sender, redis_client, restored, new_id):
    inbox, sender = inbox_and_sender
    key = "zzol:inbox:{hub}:commands"
    for entry_id, data in (("5-0", b"1"), ("7-0", b"2")):
        redis_client.xadd(key, {"session": "ann", "data": data}, id=entry_id)
        assert await inbox.read() == [("ann", data)]

    # A failover to a server whose data and clock are both behind.
    redis_client.delete(key)
    for data in restored:
        redis_client.xadd(key, {"session": "ann", "data": data}, id="5-0")
    redis_client.xadd(key, {"session": "ann", "data": b"3"}, id=new_id)
    assert await inbox.read() == [("ann", b"3")]
    await sender.send("hub", "ann", b"3")
    assert await inbox.read() == [("ann", b"3")]
    assert redis_client.xlen(key) == 1


@pytest.mark.extended
async def test_commands_wait_while_an_emptied_redis_learns_the_sessions(serve_http, http, redis_client):
    here = await serve_http(rpc=echo)
    peer = await http_peer(http, here, via=await serve_http())
    for number in range(3):
        redis_client.flushall()
        assert await peer.ask("rpc", data=number) == {"data": number}


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_clients_stay_while_redis_is_down(serve_http, http, redis_proxy, proxied_url, redis_client, fault):
    settings = {"redis_url": proxied_url, "redis_timeout": SHORT}
    here = await serve_http(settings=settings, rpc=echo, ping_interval=0.5, ping_timeout=SHORT)
    there = await serve_http(settings=settings)
    far = await http_peer(http, here, "A", via=there)
    if fault == "hangs":
        redis_proxy.stall()
    else:
        redis_proxy.refuse()
        redis_proxy.cut()
    began = time.monotonic()
    near = await http_peer(http, here)
    assert await near.ask("rpc", data=1) == {"data": 1}
    assert await far.websocket.send('{"id": 77, "rpc": {}}') == 503
    await until(lambda: time.monotonic() - began > 1.5 * SHORT or here.closed())
    assert (here.closed(), far.websocket.statuses.count(503)) == ([], 1)

    redis_proxy.heal()
    add(redis_client, "A", 1)
    await far.has(1)
    near.websocket.commands_to = there.port
    assert await near.ask("rpc", data=2) == {"data": 2}
    # The excuse ends with the outage.
    far.answers_pings = False
    assert await far.closed() == CloseCode.NO_PONG


@pytest.mark.extended
async def test_clients_stay_while_redis_is_slower_than_a_pong_may_be(serve_http, http, redis_proxy, proxied_url):
    settings = {"redis_url": proxied_url, "redis_timeout": 5 * SHORT}
    here = await serve_http(settings=settings, rpc=echo, ping_interval=0.5, ping_timeout=SHORT)
    far = await http_peer(http, here, via=await serve_http(settings=settings))
    redis_proxy.stall()
    began = time.monotonic()
    await until(lambda: time.monotonic() - began > 1.5 * SHORT or here.closed())
    redis_proxy.heal()
    assert await far.ask("rpc", data=1) == {"data": 1}

    far.answers_pings = False
    assert await far.closed() == CloseCode.NO_PONG


@pytest.mark.extended
async def test_a_pong_has_its_whole_time_again_after_redis_was_slow(serve_http, http, redis_proxy, proxied_url):
    settings = {"redis_url": proxied_url, "redis_timeout": 5 * SHORT}
    here = await serve_http(settings=settings, ping_interval=0.5, ping_timeout=SHORT)
    far = await http_peer(http, here, via=await serve_http(settings=settings))
    far.answers_pings = False
    redis_proxy.stall()
    began = time.monotonic()
    await until(lambda: time.monotonic() - began > SHORT)
    healed_at = time.monotonic()
    redis_proxy.heal()
    assert await far.closed() == CloseCode.NO_PONG
    assert time.monotonic() - healed_at >= SHORT


@pytest.mark.extended
async def test_a_server_that_drains_still_passes_commands_on(serve_http, http):
    here = await serve_http(rpc=echo)
    there = await serve_http()
    peer = await http_peer(http, here, via=there)
    await there.hub.drain()
    assert await peer.ask("rpc", data=1) == {"data": 1}
    await there.hub.stop()
    assert await peer.websocket.send("{}") == 503
    await there.hub.start()
    assert await peer.ask("rpc", data=2) == {"data": 2}


@pytest.mark.extended
async def test_a_flood_through_another_server_closes_only_its_client(serve_http, http):
    here = await serve_http(rpc=echo)
    there = await serve_http()
    loud = await http_peer(http, here, via=there)
    quiet = await http_peer(http, here, via=there)
    await loud.websocket.send("\n".join(['{"id": 77, "rpc": {}}'] * 500))
    assert await loud.closed() == CloseCode.FLOOD
    assert await quiet.ask("rpc", data="x" * 5000) == {"data": "x" * 5000}


@pytest.mark.extended
async def test_the_least_rights_of_an_application_are_enough(serve_http, http, redis_server, redis_client):
    rules = acl("app")
    redis_client.execute_command("ACL", "SETUSER", "fallback", *rules[: rules.index("+xreadgroup")])
    settings = {"redis_url": f"redis://fallback:change-me@127.0.0.1:{redis_server.port}/0"}
    here = await serve_http(settings=settings, rpc=echo)
    peer = await http_peer(http, here, via=await serve_http(settings=settings))
    for number in range(2):
        assert await peer.ask("rpc", data=number) == {"data": number}


@pytest.mark.parametrize("command", ["xadd", "pexpire", "hset"])
async def test_a_command_that_redis_denies_is_not_queued(command, inbox_and_sender, redis_server, redis_client):
    redis_client.execute_command("ACL", "SETUSER", "sender", "reset", "on", ">p", "~*", "+@all", f"-{command}")
    sender = InboxSender(Settings.load({}, redis_url=redis_server.url.replace("//", "//sender:p@")))
    try:
        with pytest.raises(BrokerUnavailableError):
            await sender.send("hub", "ann", b"{}")
    finally:
        await sender.close()
    assert redis_client.keys() == ["zzol:inbox:{hub}:sessions"]
    assert redis_client.hget("zzol:inbox:{hub}:sessions", "ann") == "0"


@pytest.mark.extended
async def test_commands_reach_another_server_through_redis_cluster(serve_http, http):
    with start_cluster(down_after_ms=120_000) as cluster:
        servers = [await serve_http(settings={"redis_url": cluster.url}, rpc=echo) for _ in range(3)]
        for server in servers[1:]:
            peer = await http_peer(http, server, via=servers[0])
            assert await peer.ask("rpc", data=1) == {"data": 1}
        for server in servers:
            await server.relay.__aexit__()

"""Who is in a room, across servers, and what operators see of it."""

import asyncio
import time
from unittest.mock import Mock

import pytest

from tests.support.dashboard import PASSWORD, READONLY, Visitor, served
from tests.support.hub import ELSEWHERE, TOKENS, Peer, add, key
from tests.support.telemetry_recorder import failure_of
from tests.support.waiting import until, wait_until
from tests.support.web import answers
from zzol_relay import PausedError
from zzol_relay.embedded.process import free_port

SERVER = """
    import asyncio, sys
    from websockets.asyncio.server import serve
    from zzol_relay import Relay, Stream

    async def main(port, database, redis):
        hub = Relay(database, [Stream(name="room", shards=2)], redis_url=redis).hub("room", tokens=None, presence=True)
        async with hub, serve(hub.websocket_handler, "127.0.0.1", int(port), **hub.websocket_options):
            await asyncio.sleep(120)

    asyncio.run(main(*sys.argv[1:]))
"""


async def sees(server, *users):
    """Wait until Redis has exactly these users in room A."""
    await until(lambda: sorted(each.user for each in server.relay.clients.members("room:A")) == list(users), 30)


async def test_clients_see_who_comes_and_goes_on_any_server(serve):
    first, second = await serve(presence=True), await serve(presence=True)
    heard = []
    first.hub.watch_presence(lambda channel, joined, info: heard.append((channel, joined, info.user)))
    ann, bob = await first.peer(), await second.open()
    await ann.subscribe(join_leave=True)
    assert (await ann.push())["join"]["info"] == {"client": ann.id, "user": "ann"}
    bob.id = (await bob.ask("connect", token=TOKENS.issue("bob", info={"name": "Bob"})))["client"]
    await bob.subscribe(token=TOKENS.issue("bob", channel="room:A", info=7))
    info = {"client": bob.id, "user": "bob", "conn_info": {"name": "Bob"}, "chan_info": 7}
    assert (await ann.push())["join"]["info"] == info
    assert (await ann.ask("presence", channel="room:A"))["presence"][bob.id] == info
    await second.peer("A", user="bob")
    assert await bob.ask("presence_stats", channel="room:A") == {"num_clients": 3, "num_users": 2}
    assert "join" in await ann.push()
    await bob.cut()
    assert (await ann.push())["leave"]["info"] == info
    await second.hub.stop()
    assert "leave" in await ann.push()
    assert heard == [("room:A", True, "ann"), *[("room:A", True, "bob")] * 2, *[("room:A", False, "bob")] * 2]
    assert not bob.pushes, "it has not asked for them"


@pytest.mark.extended
async def test_a_client_that_stays_for_a_moment_is_announced(serve):
    server = await serve(presence=True)
    ann, bob = await server.peer(), await server.peer(user="bob")
    await ann.subscribe(join_leave=True)
    await ann.push()
    for _ in range(3):
        await bob.subscribe()
        await bob.leave()
        info = {"info": {"client": bob.id, "user": "bob"}}
        assert [(await ann.push())["join"], (await ann.push())["leave"]] == [info, info]
    assert [each.user for each in server.relay.clients.members("room:A")] == ["ann"]


@pytest.mark.extended
async def test_the_members_of_a_killed_server_leave(serve, run_child, sqlite_url, redis_server, redis_client):
    child = run_child(SERVER, str(port := free_port()), sqlite_url, redis_server.url)
    server = await serve(presence=True)
    await asyncio.to_thread(answers, child, port)
    ann, doomed = await server.peer(), await Peer.open(f"ws://127.0.0.1:{port}")
    doomed.id = (await doomed.ask("connect"))["client"]
    await ann.subscribe(join_leave=True)
    await doomed.subscribe_retrying()
    await sees(server, "", "ann")
    child.kill()
    await doomed.closed()
    dead_hub = doomed.id.partition("-")[0]
    assert redis_client.zscore("zzol:{hubs}", dead_hub) / 1000 - time.time() < 8
    await until(lambda: any("leave" in push for push in ann.pushes), 30)
    assert list((await ann.ask("presence", channel="room:A"))["presence"]) == [ann.id]
    # Its members may leave one heartbeat before it is taken off the list.
    await until(lambda: redis_client.zscore("zzol:{hubs}", dead_hub) is None)
    await server.hub.stop()
    assert redis_client.keys("zzol:{hubs}*") == ["zzol:{hubs}:layouts"]
    assert redis_client.keys("*:presence:*") == [news := f"{key('A')}:presence:2:news"]
    assert redis_client.ttl(news) > 0


@pytest.mark.extended
async def test_a_killed_server_is_removed_from_a_shard_without_other_members(
    serve, run_child, sqlite_url, redis_server, redis_client
):
    child = run_child(SERVER, str(port := free_port()), sqlite_url, redis_server.url)
    server, heard = await serve(presence=True), []
    server.hub.watch_presence(lambda channel, joined, info: heard.append((channel, joined)))
    await asyncio.to_thread(answers, child, port)
    doomed = await Peer.open(f"ws://127.0.0.1:{port}")
    await doomed.ask("connect")
    await doomed.subscribe_retrying(ELSEWHERE)
    await until(lambda: heard)
    child.kill()
    await doomed.closed()
    await until(lambda: len(heard) == 2, 30)
    assert heard == [(f"room:{ELSEWHERE}", True), (f"room:{ELSEWHERE}", False)]
    assert server.relay.clients.rooms() == (0, [])
    assert redis_client.keys("*:presence:*") == [f"{key(ELSEWHERE)}:presence:2:news"]


@pytest.mark.extended
async def test_presence_is_right_again_after_redis_was_unavailable_emptied_or_restored(
    serve, redis_proxy, proxied_url, redis_client
):
    server, watcher = await serve(settings={"redis_url": proxied_url}), await serve()
    ann = await server.peer("A")
    await sees(watcher, "ann")
    names = redis_client.keys("zzol:{hubs}*") + redis_client.keys("*:presence:*")
    copy = {name: redis_client.dump(name) for name in names}
    redis_proxy.refuse()
    redis_proxy.cut()
    await ann.leave()
    await server.peer("A", user="bob")
    await server.relay.facts.until(failure_of("hub presence"))
    redis_proxy.refuse(False)
    await sees(watcher, "bob")
    for restored in ({}, copy):
        with redis_client.pipeline() as pipeline:
            pipeline.delete(*copy, *redis_client.keys("*:presence:*"))
            for name, value in restored.items():
                pipeline.restore(name, 0, value)
            pipeline.execute()
        await sees(watcher, "bob")


@pytest.mark.extended
async def test_the_last_hub_can_stop_while_a_dead_one_is_still_listed(serve, redis_client):
    server = await serve()
    redis_client.zadd("zzol:{hubs}", {"killed": 0})
    async with asyncio.timeout(15):
        await server.hub.stop()
    assert set(redis_client.zrange("zzol:{hubs}", 0, -1)) <= {"killed"}


@pytest.mark.extended
async def test_other_servers_see_the_info_of_a_new_token(serve):
    server = await serve()
    peer, members = await server.peer("A"), server.relay.clients.members
    await sees(server, "ann")
    await peer.ask("refresh", token=TOKENS.issue("ann", allow=["room"], info=1))
    await until(lambda: [each.conn_info for each in members("room:A")] == [1])
    await peer.ask("sub_refresh", channel="room:A", token=TOKENS.issue("ann", channel="room:A", info=2))
    await until(lambda: [each.chan_info for each in members("room:A")] == [2])


@pytest.mark.extended
async def test_a_crowd_that_leaves_costs_each_member_few_writes(serve, monkeypatch):
    first, second = await serve(presence=True), await serve(presence=True)
    ann = await first.peer()
    await ann.subscribe(join_leave=True)
    for _ in range(20):
        await second.peer("A", user="bob")
    await until(lambda: len(ann.pushes) == 21)
    (client,) = first.hub.clients
    monkeypatch.setattr(client, "write", write := Mock(wraps=client.write))
    await second.hub.stop()
    await until(lambda: len(ann.pushes) == 41)
    assert write.call_count < 5


@pytest.mark.extended
async def test_many_questions_share_a_few_reads(serve, redis_client):
    first, second = await serve(), await serve()
    await first.peer("A")
    await sees(second, "ann")
    redis_client.config_resetstat()
    assert all(await asyncio.gather(*(second.hub.presence("room:A") for _ in range(100))))
    assert redis_client.info("commandstats")["cmdstat_hgetall"]["calls"] < 5


@pytest.mark.extended
async def test_a_user_is_disconnected_on_all_servers(serve):
    first, second = await serve(), await serve()
    here, there, bob = await first.peer(), await second.peer(), await second.peer(user="bob")
    await first.hub.disconnect("ann", code=4501, reason="banned")
    assert (await here.closed(), await there.closed(), there.websocket.close_reason) == (4501, 4501, "banned")
    assert "epoch" in await bob.subscribe()
    for wrong in ({"user": ""}, {"user": "bob", "code": 1005}, {"user": "bob", "reason": "ü" * 70}):
        with pytest.raises(ValueError, match=r"name the user|close code|123 bytes"):
            await first.hub.disconnect(**wrong)


@pytest.mark.extended
async def test_an_operator_sees_rooms_and_slow_clients_and_acts_on_them(serve, redis_client):
    server = await serve(max_buffered=10_000_000)
    ann, _ = await server.peer("B", user="<ann>"), await server.deaf_peer("snail")
    await server.peer("B", *map(str, range(60)), user="bob")
    add(redis_client, "A", *["x" * 50_000] * 30)
    clients = server.relay.clients
    await until(lambda: [(hub.slow, hub.subscriptions) for hub in clients.hubs().values()] == [(1, 63)])

    def operate():
        with served(server.relay.dashboard(password=PASSWORD, readonly_password=READONLY)) as port:
            admin, reader = Visitor(port), Visitor(port)
            admin.log_in()
            reader.log_in(READONLY)
            page = reader.get("/websockets").text
            assert "snail" in page
            assert page.index(">room:B<") < page.index(">room:A<")
            assert (page.count(">room:"), reader.get("/websockets?first=60").text.count(">room:")) == (30, 2)
            assert "&lt;ann&gt;" in reader.get("/websockets/room?channel=room:B").text
            for form in ({"channel": "room:B", "data": "{"}, {"channel": "other:B", "data": "1"}):
                assert admin.post("/websockets/publish", form).status == 400
            for action, form in (("publish", {"data": '"hello"'}), ("disconnect", {"client": ann.id})):
                assert reader.post(f"/websockets/{action}", {"channel": "room:B", **form}).status == 403
                assert admin.post(f"/websockets/{action}", {"channel": "room:B", **form}).status == 303
                wait_until(lambda: ann.data == ["hello"])
            wait_until(lambda: "Disconnected by" in admin.get("/websockets").text)
            audit = admin.get("/audit").text
            assert (ann.id in audit, "test-message" in audit, "hello" in audit) == (True, True, False)

    await asyncio.to_thread(operate)
    assert await ann.closed() == 3503
    server.relay.pauses.pause("all", reason="a test")
    with pytest.raises(PausedError):
        clients.publish_test("room:B", 1)


@pytest.mark.extended
async def test_the_dashboard_says_whether_a_disconnected_client_is_gone(serve, redis_client):
    server = await serve(max_buffered=10_000_000)
    ann, snail = await server.peer("B"), await server.deaf_peer("snail")
    add(redis_client, "A", *["x" * 50_000] * 30)
    clients = server.relay.clients
    await until(lambda: clients.members("room:B") and any(hub.slow for hub in clients.hubs().values()))

    def operate():
        with served(server.relay.dashboard(password=PASSWORD)) as port:
            admin = Visitor(port)
            admin.log_in()
            assert "still listed" in admin.get(f"/websockets?closed={snail.id}").text
            assert "still listed" in admin.get(f"/websockets/room?channel=room:B&closed={ann.id}").text
            result = admin.post("/websockets/disconnect", {"channel": "room:B", "client": ann.id}).headers["Location"]
            assert "no longer lists it" in admin.get(result).text

    await asyncio.to_thread(operate)
    assert await ann.closed() == 3503


@pytest.mark.parametrize("bad", [object(), "\ud800"], ids=["object", "surrogate"])
async def test_info_that_is_not_json_is_left_out(serve, caplog, bad):
    def subscribe(member):
        member.client.info["name"] = bad
        return True

    server = await serve(presence=True, subscribe=subscribe)
    bob = await server.open()
    bob.id = (await bob.ask("connect", token=TOKENS.issue("bob", info={"name": "Bob"})))["client"]
    await bob.subscribe(token=TOKENS.issue("bob", channel="room:A", info=7))
    listed = await bob.ask("presence", channel="room:A")
    assert listed == {"presence": {bob.id: {"client": bob.id, "user": "bob", "chan_info": 7}}}
    await sees(server, "bob")
    assert [(each.conn_info, each.chan_info) for each in server.relay.clients.members("room:A")] == [(None, 7)]
    assert "info is not JSON" in caplog.text

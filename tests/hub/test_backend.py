"""The backend decides connect, subscribe, publish and rpc over HTTP."""

import asyncio
import time

import pytest
from aiohttp import web
from sqlalchemy.orm import Session
from websockets.asyncio.server import serve as serve_websockets
from websockets.exceptions import InvalidStatus

from tests.support.hub import TOKENS, Peer, add
from tests.support.site import Site
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import ConfigurationError, Event, Stream
from zzol_relay.hub import Backend, Forward, Rules
from zzol_relay.telemetry import BackendCalled, BackendFailed, HubDelivered

SECRET = "the-secret-of-the-tests"
ALL = ("connect", "subscribe", "publish", "rpc")
URL = "http://127.0.0.1:1/never-called"


@pytest.fixture
async def site():
    async with Site().running() as site:
        yield site


@pytest.fixture
def start(site, serve):
    """A hub that asks the site. The backend decides in ``room``, but not in ``chat``."""

    async def start(*calls, backend=None, room=None, **options):
        given = {"timeout": 20, **{name: site.url(name) for name in calls}, **(backend or {})}
        decided = {name: "backend" for name in calls if name in ("subscribe", "publish")}
        rules = {"room": Rules(ephemeral=True, **decided, **room or {})}
        options = {"publish": Forward(), "rules": rules, **options}
        return await serve(backend=Backend(secret=SECRET, **given), **options)

    return start


def about(peer, **more):
    return {"client": peer.id, "transport": "websocket", "protocol": "json", "encoding": "json", **more}


def failures(served):
    return [(fact.call, fact.reason) for fact in served.relay.facts.of(BackendFailed)]


@pytest.mark.parametrize("adapter", ["websockets", "asgi"])
async def test_a_cookie_says_who_connects_and_only_chosen_headers_are_passed_on(site, start, adapter):
    chosen = {"headers": ["x-real-ip", "Authorization"], "cookies": ["session"]}
    served = await start(*ALL, backend=chosen, adapter=adapter, tokens=None, origins=["https://game.example"])
    site.answers["connect"] = {"result": {"user": 56, "data": {"hi": 1}, "meta": {"role": "host"}, "allow": ["chat:1"]}}
    sent = {"Cookie": "a=1; session=s=1; session2=2", "X-Real-IP": "10.0.0.1", "X-Other": "x", "X-Zzol-Secret": "mine"}
    peer = await served.open(additional_headers=sent, origin="https://game.example")
    # Clients do not wait for the answer to connect.
    connected, allowed, other = await asyncio.gather(
        peer.ask("connect", data={"ticket": 7}, name="js"),
        peer.ask("subscribe", channel="chat:1"),
        peer.ask("subscribe", channel="chat:2"),
    )
    peer.id = connected["client"]
    assert (connected["data"], "epoch" in allowed, other["code"]) == ({"hi": 1}, True, 103)
    await peer.ask("rpc", method="m")
    assert site.asked("connect") == [about(peer, name="js", data={"ticket": 7})]
    assert site.asked("rpc") == [about(peer, user="56", method="m", meta={"role": "host"})]
    for request in site.seen:
        assert request.headers.getall("X-Zzol-Secret") == [SECRET]
        assert [request.headers.get(name) for name in sent][:3] == ["session=s=1", "10.0.0.1", None]


async def test_a_page_of_another_origin_cannot_use_the_cookie(site, start):
    served = await start("connect", backend={"headers": ["Cookie"]})
    page = {"additional_headers": {"Cookie": "session=1; b=2"}, "origin": "https://other.example"}
    with pytest.raises(InvalidStatus, match="403"):
        await served.open(**page)
    # Also if the application has forgotten websocket_options, which check the handshake.
    async with serve_websockets(served.hub.websocket_handler, "127.0.0.1", 0) as careless:
        url = f"ws://127.0.0.1:{careless.sockets[0].getsockname()[1]}"
        for options in (page, page | {"origin": None}):
            peer = await Peer.open(url, **options)
            await peer.ask("connect")
            await peer.cut()
    assert [each.headers.get("Cookie") for each in site.seen] == [None, "session=1; b=2"]


async def test_tokens_work_beside_connect_but_give_no_way_around_it(site, start):
    served = await start("connect", anonymous=True)
    await served.peer("A")
    assert await (await served.open()).ask("connect", token="wrong") == {"closed": 3500}
    assert site.seen == []
    for hub in (served, keyless := await start("connect", tokens=None)):
        peer = await hub.open()
        assert "client" in await peer.ask("connect")
        assert (await peer.subscribe())["code"] == 103
        assert await peer.ask("refresh") == {"closed": 3500}
    assert await (await keyless.open()).ask("connect", token=TOKENS.issue("ann")) == {"closed": 3500}


async def test_connect_subscribes_the_client_without_asking_again(site, start, redis_client):
    served = await start(*ALL)
    site.answers["connect"] = {"result": {"user": "ann", "channels": ["room:A"], "subs": {"chat:1": {"data": "hi"}}}}
    peer = await served.open()
    subs = (await peer.ask("connect"))["subs"]
    assert (set(subs), subs["chat:1"]["data"], site.asked("subscribe")) == ({"room:A", "chat:1"}, "hi", [])
    peer.positions["room:A"] = {}
    add(redis_client, "A", 1)
    await peer.has(1)


async def test_what_expires_is_asked_again(site, start):
    served = await start(*ALL, ping_interval=0.2)
    site.answers["subscribe"] = lambda request: {"result": {"expire_at": time.time() - 1}}
    peer = await served.peer()
    assert "ttl" not in await peer.subscribe()
    assert (await peer.push())["unsubscribe"]["code"] == 2501
    site.answers["connect"] = site.answers["subscribe"]
    peer = await served.open()
    # The client has no token that it could refresh.
    assert "ttl" not in await peer.ask("connect")
    assert await peer.closed() == 3005


async def test_subscribe_is_decided_only_in_its_streams(site, start):
    served = await start("subscribe", presence=True)
    no = {"error": {"code": 403, "message": "not your room"}}
    site.answers["subscribe"] = lambda request: {"result": {"info": "red"}} if request["channel"] == "room:A" else no
    peer = await served.peer()
    assert "data" not in await peer.subscribe("A", data=[1])
    assert await peer.subscribe("B") == {"code": 403, "message": "not your room", "temporary": False}
    assert "epoch" in await peer.ask("subscribe", channel="chat:1")
    assert site.asked("subscribe") == [
        about(peer, user="ann", channel="room:A", data=[1]),
        about(peer, user="ann", channel="room:B"),
    ]
    assert (await peer.ask("presence", channel="room:A"))["presence"][peer.id]["chan_info"] == "red"


async def test_an_ordinary_stream_gives_what_came_since_the_call_or_the_position(site, start, redis_client):
    served = await start("subscribe")
    first = await served.peer("A")
    (one,) = add(redis_client, "A", 1)
    await first.has(1)

    async def slow_state(request):
        add(redis_client, "A", len(first.data) + 1)
        count = len(first.data)
        await until(lambda: len(first.data) > count)
        return {"result": {"data": "state", **position}}

    site.answers["subscribe"] = slow_state
    offset, epoch = await served.hub.position("room:A", one)
    for position, follows in (
        ({}, [2]),
        ({"offset": offset, "epoch": epoch}, [2, 3]),
        ({"offset": 1, "epoch": "x"}, [4]),
        ({"offset": 0}, [5]),
    ):
        peer = await served.peer()
        assert (await peer.subscribe())["data"] == "state", position
        await peer.has(*follows)
    # A client that recovers is checked again, and keeps its own state.
    back = await served.peer(like=peer)
    assert "data" not in await back.subscribe()
    await back.has(6)


@pytest.mark.parametrize(("history", "follows"), [(None, [1, 2, 3]), (1, [3])])
async def test_offset_0_without_a_state_gives_what_the_history_rule_allows(site, start, redis_client, history, follows):
    served = await start("subscribe", room={"history": history})
    first = await served.peer("A")
    add(redis_client, "A", 1, 2, 3)
    await first.has(1, 2, 3)

    async def from_the_start(request):
        return {"result": {"offset": 0}}

    site.answers["subscribe"] = from_the_start
    peer = await served.peer("A")
    await peer.has(*follows)


@pytest.mark.extended
@pytest.mark.parametrize("is_rereading", [False, True])
async def test_direct_events_during_the_call_follow_the_state_on_a_durable_stream(
    site, start, sqlite_engine, make_relay, redis_client, monkeypatch, is_rereading
):
    async def slow_state(request):
        add(redis_client, "A", "during")
        await ann.has("before", "during")
        return {"result": {"data": "state"}}

    streams = [Stream(name="room", shards=2, durable=True)]
    async with make_relay(sqlite_engine, streams, start=False, mode="polling", worker=False) as relay:
        relay.run_once()
        served = await start("subscribe", relay=relay)
        ann = await served.peer("A")
        add(redis_client, "A", "before")
        await ann.has("before")
        if is_rereading:
            # As if the room had held that event back to verify it, and the hub had begun to reread the shard meanwhile.
            monkeypatch.setattr("zzol_relay.hub.rooms.shard.HubShard.position", "0-0")
        site.answers["subscribe"] = slow_state
        bob = await served.peer("A", user="bob")
        add(redis_client, "A", "after")
        await bob.has("during", "after")


@pytest.mark.extended
async def test_a_durable_stream_gives_exactly_what_follows_the_state(
    site, start, sqlite_engine, make_relay, redis_client
):
    streams = [Stream(name="room", shards=2, durable=True)]
    async with make_relay(sqlite_engine, streams, start=False, mode="polling", worker=False) as relay:

        def record(*numbers):
            with Session(sqlite_engine) as session, session.begin():
                relay.record_all(session, [Event("room:A", "t", each) for each in numbers])

        def position():
            with Session(sqlite_engine) as session:
                found = relay.position(session, "room:A")
            return {"offset": str(found.offset), "epoch": found.epoch}

        async def join(**result):
            site.answers["subscribe"] = {"result": {"data": "state", **result}}
            peer = await served.peer()
            return peer, await peer.subscribe()

        relay.run_once()
        served = await start("subscribe", relay=relay, room={"history": 0})
        at_zero = position()
        record(1, 2)
        at_two = position()
        record(3)
        relay.run_once()
        redis_client.flushall()
        (early, result), (later, _) = await join(**at_zero), await join(**at_two)
        assert (result["data"], result["offset"]) == ("state", 0)
        await early.has(1, 2, 3)
        # The state has an event that is not published yet.
        record(4)
        (ahead, _), (without, _) = await join(**position()), await join()
        record(5)
        await until(lambda: relay.run_once() is None or ahead.data)
        await ahead.has(5)
        await later.has(3, 4, 5)
        await until(lambda: without.data[-1:] == [5])
        for wrong in ({"offset": 99}, {"offset": 1, "epoch": "db-another"}):
            assert (await join(**wrong))[1]["temporary"]


async def test_publish_is_checked_changed_and_kept_in_order(site, start):
    served = await start("publish")
    answers = {"no": {"error": {"code": 409, "message": "not your turn"}}, "rude": {"result": {"data": "***"}}}
    released = asyncio.Event()

    async def decide(request):
        if request["data"] == "first":
            await released.wait()
        return answers.get(request["data"], {"result": {}})

    site.answers["publish"] = decide
    peer = await served.peer("A")
    assert (await peer.ask("publish", channel="room:B", data="stranger"))["code"] == 103
    await peer.ask("subscribe", channel="chat:1")
    sent = asyncio.gather(*(peer.ask("publish", channel="room:A", data=each) for each in ("first", "no", "rude")))
    assert await peer.ask("publish", channel="chat:1", data="unasked") == {}
    await peer.has("unasked")
    released.set()
    assert [each.get("code") for each in await sent] == [None, 409, None]
    await peer.has("unasked", "first", "***")
    assert site.asked("publish") == [about(peer, user="ann", channel="room:A", data=x) for x in ("first", "no", "rude")]


async def test_who_is_removed_during_the_call_does_not_publish(site, start):
    got = []
    served = await start("publish", publish=lambda member, data: got.append(data))
    peer = await served.peer("A")
    assert await peer.ask("publish", channel="room:A", data=1) == {}
    released = site.hold("publish", {"result": {}})
    late = asyncio.create_task(peer.ask("publish", channel="room:A", data=2))
    await until(lambda: len(site.seen) == 2)
    served.hub.members("room:A")[0].unsubscribe()
    released.set()
    assert ((await late)["code"], got) == (103, [1])


async def test_data_passes_unchanged(site, start):
    served = await start("rpc")
    text = '{"id": 12345678901234567890123, "price": 1.10}'
    site.answers["rpc"] = lambda request: web.Response(text=f'{{"result":\n{{"data":{text}}}}}')
    async with Wire.open(served.url, TOKENS.issue("ann"), binary=True) as wire:
        assert (await wire.ask("rpc", text.encode(), method="buy")).rpc.data == text.encode()
        assert (await wire.ask("rpc", b'1,"user":"bob"', method="buy")).error.code == 107
    (request,) = site.seen
    assert (text in request.text, request.json["protocol"]) == (True, "protobuf")
    assert [fact.call for fact in served.relay.facts.of(BackendCalled)] == ["rpc"]


async def test_bytes_travel_as_b64data_and_the_backend_may_add_tags(site, start):
    served = await start(*ALL, binary=True)
    site.answers = {name: {"result": {"b64data": "/wo=", "tags": {"team": "red"}}} for name in ALL}
    async with Wire.open(served.url, "", binary=True) as wire:
        assert (await wire.ask("subscribe", channel="room:A")).subscribe.data == b"\xff\n"
        assert (await wire.ask("rpc", b"\xfe", method="m")).rpc.data == b"\xff\n"
        await wire.ask("publish", b"\xfe", channel="room:A")
        await until(lambda: wire.live["room:A"])
    assert [(each.data, dict(each.tags)["team"]) for each in wire.live["room:A"]] == [(b"\xff\n", "red")]
    assert [(each.json["encoding"], each.json["b64data"]) for each in site.seen[2:]] == [("binary", "/g==")] * 2
    assert await (await served.peer()).ask("rpc") == {"data": {"b64data": "/wo="}}


async def test_an_empty_list_is_an_empty_object_as_php_writes_it(site, start):
    served = await start(*ALL)
    for subs, channels in (([], []), ({"chat:A": []}, ["chat:A"])):
        site.answers = {"connect": {"result": {"subs": subs}}}
        peer = await served.open()
        assert list((await peer.ask("connect")).get("subs", ())) == channels
    site.answers = {"subscribe": {"result": []}, "publish": {"result": {"tags": []}}}
    assert "epoch" in await peer.subscribe("B")
    assert await peer.ask("publish", channel="room:B", data=1) == {}
    assert not failures(served)


async def test_each_failure_refuses_and_says_whether_to_try_again(site, start, caplog):
    served = await start(*ALL, max_buffered=64 * 1024, messages_per_second=1000)
    peer = await served.peer("A")
    for make, reason in (
        (lambda request: web.Response(status=307, headers={"Location": site.url("elsewhere")}), "status"),
        (lambda request: web.json_response({"result": {}}, status=500), "status"),
        (lambda request: web.Response(text="<html>hunter2"), "invalid"),
        (lambda request: web.Response(body=b'{"result":{"data":"\xff"}}'), "invalid"),
        ({"message": "hunter2"}, "invalid"),
        ({"result": True}, "invalid"),
        ({"result": {}, "error": {"code": 0}}, "invalid"),
        ({"disconnect": {"code": 1000}}, "invalid"),
        ({"result": {"b64data": "not base64"}}, "invalid"),
        ({"result": {"data": "x" * 70_000}}, "invalid"),
    ):
        site.answers = dict.fromkeys(ALL, make)
        errors = [
            await (await served.open()).ask("connect"),
            await peer.subscribe("B"),
            await peer.ask("publish", channel="room:A", data=1),
            await peer.ask("rpc"),
        ]
        assert [(each.get("code"), each.get("temporary")) for each in errors] == [(100, True)] * 2 + [(100, False)] * 2
        assert failures(served)[-4:] == [(name, reason) for name in ALL]
    assert (site.asked("elsewhere"), peer.data, served.relay.facts.of(HubDelivered)) == ([], [], [])
    logged = repr([vars(each) for each in caplog.records if each.name.startswith("zzol")])
    assert ("HTTP status 307" in logged, "hunter2" in logged, SECRET in logged) == (True, False, False)
    site.answers["rpc"] = {"disconnect": {"code": 4501, "reason": "é" * 100}}
    assert await peer.ask("rpc") == {"closed": 4501}


@pytest.mark.extended
async def test_a_backend_that_hangs_or_is_down(site, start):
    served = await start("rpc", backend={"timeout": 0.5})
    peer = await served.peer()
    site.hold("rpc", {})
    assert (await peer.ask("rpc"))["temporary"] is False
    await site.stop()
    assert (await peer.ask("rpc"))["temporary"] is True
    assert failures(served) == [("rpc", "no_answer"), ("rpc", "unreachable")]


async def test_no_user_and_no_kind_of_call_takes_the_room_of_others(site, start, redis_client):
    served = await start("subscribe", "rpc", backend={"in_flight": 2})
    released = site.hold("rpc", {"result": {"data": "done"}}, lambda request: request["method"] == "slow")
    ann, ann_again, bob, cat = [await served.peer(user=user) for user in ("ann", "ann", "bob", "cat")]
    slow = [asyncio.create_task(peer.ask("rpc", method="slow")) for peer in (ann, ann_again) * 3]
    await until(lambda: site.seen)
    assert await bob.ask("rpc", method="quick") == {"data": "done"}
    slow += [asyncio.create_task(peer.ask("rpc", method="slow")) for peer in (bob, cat)]
    await until(lambda: len(site.seen) == 3)
    assert "epoch" in await ann.subscribe()
    add(redis_client, "A", 1)
    await ann.has(1)
    assert len(site.asked("rpc")) == 3
    released.set()
    assert await asyncio.gather(*slow) == [{"data": "done"}] * 8


async def test_a_call_that_waits_too_long_is_not_sent(site, start):
    served = await start("rpc", backend={"in_flight": 2, "timeout": 59.8})
    released = site.hold("rpc", {"result": {}})
    peer = await served.peer()
    first = asyncio.create_task(peer.ask("rpc"))
    await until(lambda: site.seen)
    assert (await peer.ask("rpc"))["temporary"]
    released.set()
    assert (await first, len(site.seen), failures(served)) == ({"data": None}, 1, [("rpc", "busy")])


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"rpc": None}, "at least one call"),
        ({"rpc": "backend:3000"}, "rpc is not an HTTP address"),
        ({"secret": "short"}, "at least 20"),
        ({"timeout": "soon"}, "not a duration"),
        ({"headers": ["x-zzol-secret"]}, "cannot be forwarded"),
        ({"headers": ["Content-Length"]}, "cannot be forwarded"),
        ({"cookies": ["a b"]}, "not the name"),
    ],
)
def test_wrong_values_are_explained(options, said):
    with pytest.raises(ConfigurationError, match=said):
        Backend(**{"secret": SECRET, "rpc": URL, **options})


def test_the_backend_must_fit_the_hub(sqlite_engine, make_relay):
    relay, backend = make_relay(sqlite_engine, [Stream(name="room")], start=False), Backend(secret=SECRET, rpc=URL)
    assert (SECRET in repr(backend), URL in repr(backend)) == (False, False)
    for options, said in (
        ({"rules": {"room": Rules(subscribe="backend")}}, "has no URL for subscribe"),
        ({"backend": Backend(secret=SECRET, subscribe=URL)}, "no stream has"),
        ({"backend": backend, "rpc": print}, "not both"),
        ({"backend": Backend(secret=SECRET, rpc=URL, timeout="10s")}, "shorter than the command_timeout limit"),
    ):
        with pytest.raises(ConfigurationError, match=said):
            relay.hub("room", tokens=TOKENS, **options)

"""Clients of the protocol ``attach``, on real WebSockets."""

import asyncio
import contextlib
import json
import socket
from types import SimpleNamespace

import msgspec
import pytest
import uvicorn
from fastapi import FastAPI, WebSocket
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve
from websockets.exceptions import ConnectionClosed, InvalidStatus

import zzol_relay.hub as names
from tests.compat.collector import Collector
from tests.support.hub import ELSEWHERE, NEIGHBOUR, TOKENS, Peer, add, key
from tests.support.releases import check_out
from tests.support.waiting import until
from zzol_relay import ConfigurationError, Event, Stream
from zzol_relay.compat.telemetry import HubDetached
from zzol_relay.core.telemetry import HubRefused, HubSubscribed
from zzol_relay.hub import Limits, Rules, Snapshot
from zzol_relay.metrics.samples import Samples

pytestmark = [pytest.mark.upgrades, pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")]

STREAMS = [Stream(name="room", shards=2)]
BOTH_SERVERS = pytest.mark.parametrize("adapter", ["websockets", "asgi"])


class Say(msgspec.Struct, tag_field="op", tag="say"):
    text: str


class Old:
    """A client that keeps its position as the old manuals say."""

    def __init__(self, websocket):
        self.websocket = websocket
        self.epoch = self.id = ""

    @property
    def resume(self):
        return f"{self.epoch}:{self.id}"

    async def send(self, **message):
        await self.websocket.send(json.dumps(message))

    async def next(self):
        message = json.loads(await asyncio.wait_for(self.websocket.recv(), 30))
        self.epoch, self.id = message.get("epoch", self.epoch), message.get("id", self.id)
        return message

    async def data(self, count):
        return [(await self.next())["data"] for _ in range(count)]

    async def closed(self):
        with contextlib.suppress(ConnectionClosed):
            async with asyncio.timeout(30):
                while True:
                    await self.websocket.recv()
        return self.websocket.close_code


class Server:
    """``/`` is for old clients, and ``/new`` for today's."""

    def __init__(self, relay, hub, port):
        self.relay, self.hub, self.port, self.url = relay, hub, port, f"ws://127.0.0.1:{port}/"
        self.sessions, self.sockets = [], []

    async def play(self, session):
        self.sessions.append(session)
        async for message in session:
            session.send({"op": "echo", "message": message, "from": session.subject, "room": session.room})

    async def open(self, **options):
        self.sockets.append(await connect(self.url, proxy=None, ping_interval=None, close_timeout=1, **options))
        return Old(self.sockets[-1])

    async def ask(self, room="A", user="ann", sock=None, **more):
        client = await self.open(sock=sock, compression=None)
        await client.send(op="attach", room=room, **{"token": TOKENS.issue(user, room), **more})
        return client

    async def client(self, room="A", **more):
        client = await self.ask(room, **more)
        client.attached = await client.next()
        assert client.attached["op"] == "attached"
        return client

    async def peer(self, token):
        peer = await Peer.open(self.url + "new")
        self.sockets.append(peer.websocket)
        assert "client" in await peer.ask("connect", token=token)
        return peer

    def detached(self):
        return [fact.reason for fact in self.relay.facts.of(HubDetached)]


@contextlib.asynccontextmanager
async def _listen(server, listener, adapter):
    hub = server.hub
    if adapter == "websockets":
        old = hub.websocket_handler(server.play)

        async def route(websocket):
            await (old if websocket.request.path == "/" else hub.websocket_handler)(websocket)

        async with serve(route, sock=listener, **hub.websocket_options):
            yield
        return
    app = FastAPI()

    @app.websocket("/")
    async def endpoint(websocket: WebSocket):
        await hub.asgi(websocket, server.play)

    web = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, timeout_graceful_shutdown=1))
    task = asyncio.create_task(web.serve(sockets=[listener]))
    await until(lambda: web.started)
    yield
    web.should_exit = True
    await task


@pytest.fixture
async def start(sqlite_engine, make_relay):
    async with contextlib.AsyncExitStack() as stack:

        async def start(adapter="websockets", streams=STREAMS, **options):
            relay = make_relay(sqlite_engine, streams, start=False, redis_timeout=10)
            stack.push_async_exit(relay)
            hub = await stack.enter_async_context(relay.hub(*relay.streams, **{"tokens": TOKENS, **options}))
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
            server = Server(relay, hub, listener.getsockname()[1])
            await stack.enter_async_context(_listen(server, listener, adapter))
            stack.callback(lambda: [each.transport.abort() for each in server.sockets])
            return server

        yield start


@BOTH_SERVERS
async def test_a_client_gets_its_room_and_talks_to_play(start, adapter):
    server = await start(adapter, messages=Say)
    client = await server.client()
    assert client.attached == {"op": "attached", "room": "A", "epoch": client.epoch, "id": "0-0", "recovered": False}
    for room in (NEIGHBOUR, ELSEWHERE):
        await server.relay.publish(f"room:{room}", "said", "for others")
    event = Event("room:A", "said", {"text": "hi"}, sequence=7)
    entry_id = await server.relay.publish(event)
    got = await client.next()
    assert len(got.pop("event_id")) == 36
    assert got == {"op": "event", "id": entry_id, "room": "A", "type": "said", "data": {"text": "hi"}, "sequence": 7}

    await client.send(op="shout")
    await client.websocket.send(b"{}")
    await client.send(op="say", text="hi")
    assert [(await client.next())["code"] for _ in range(2)] == ["invalid", "invalid"]
    assert await client.next() == {"op": "echo", "message": {"op": "say", "text": "hi"}, "from": "ann", "room": "A"}

    (session,) = server.sessions
    assert (server.hub.size("A"), server.hub.connections(), server.hub.stream) == (1, (session.connection,), "room")
    assert server.hub.send(session.connection, b'{"op":"own"}')
    session.refuse("busy", "not now", 3)
    session.close(4399, "bye")
    assert await client.next() == {"op": "own"}
    assert await client.next() == {"op": "error", "code": "busy", "message": "not now", "ref": 3}
    assert await client.closed() == 4399
    await until(lambda: len(server.hub) == 0)
    assert (server.detached(), server.hub.members("room:A")) == (["left"], ())
    refusals = server.relay.facts.of(HubRefused)
    assert [(each.stream, each.reason) for each in refusals] == [("room", "invalid")] * 2 + [("room", "busy")]
    samples = Samples()
    samples.count(refusals[-1])
    assert samples.values["zzol_hub_refused", ("busy",)] == 1


@pytest.mark.parametrize("room", ["A", ELSEWHERE])
async def test_a_client_resumes_after_a_drop_and_on_another_hub(start, redis_client, room):
    first, second = await start(), await start()
    client = await first.client(room)
    add(redis_client, room, 1, 2)
    assert await client.data(2) == [1, 2]
    for server, missed in ((first, [3, 4]), (second, [5, 6])):
        client.websocket.transport.abort()
        add(redis_client, room, *missed)
        client = await server.client(room, resume=client.resume)
        add(redis_client, room, "live")
        assert client.attached["recovered"]
        assert await client.data(3) == [*missed, "live"]
    assert second.sessions[0].attached.how == "stream"


_RELEASE_01 = """
    import asyncio, json, os, sys
    os.chdir(sys.argv[1])
    from websockets.asyncio.client import connect
    from websockets.asyncio.server import serve
    from zzol_relay import Relay, Stream
    from zzol_relay.hub import Tokens, close_codes

    async def play(session):
        for number in (1, 2, 3):
            await relay.publish("room:A", "said", number)
        await asyncio.Event().wait()

    async def main():
        async with hub, serve(hub.websocket_handler(play), "127.0.0.1", 0, **hub.websocket_options) as server:
            client = await connect(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}", proxy=None)
            await client.send(json.dumps({"op": "attach", "room": "A", "token": token}))
            print(token, *[await client.recv() for _ in range(4)], sep="\\n")
            os._exit(0)

    relay = Relay("sqlite:///none.db", [Stream(name="room", shards=2)], redis_url=sys.argv[2])
    tokens = Tokens({"k": b"k" * 32})
    hub, token = relay.hub("room", tokens=tokens), tokens.issue("ann", "A")
    asyncio.run(main())
"""


@pytest.mark.release
async def test_a_client_of_release_01_goes_on_after_the_upgrade(start, redis_server, run_child, tmp_path):
    check_out("a060b0e", tmp_path)
    # Without a safe path, today's code in the working directory would come first.
    child = run_child(_RELEASE_01, str(tmp_path), redis_server.url, PYTHONPATH=str(tmp_path), PYTHONSAFEPATH="1")
    token, *messages = await asyncio.to_thread(child.output)
    attached, first, *missed = map(json.loads, messages)
    client = await (await start()).client(token=token, resume=f"{attached['epoch']}:{first['id']}")
    assert client.attached == attached | {"id": first["id"], "recovered": True}
    assert [await client.next() for _ in missed] == missed


async def test_a_position_that_the_hub_cannot_serve_gives_a_snapshot(start, redis_client):
    server = await start(snapshot=lambda room: Snapshot([b'{"data":"one"}', b'{"data":"%b"}' % room.encode()]))
    client = await server.client()
    first, second, _ = add(redis_client, "A", 1, 2, 3)
    assert await client.data(5) == ["one", "A", 1, 2, 3]
    epoch = client.epoch
    redis_client.xtrim(key("A"), minid=client.id, approximate=False)
    other = await start(snapshot=lambda room: Snapshot(messages=[b'{"data":"state"}']))
    for resume in ("nonsense", f"86050f879218ef6f:{second}", f"{epoch}:{first}", f"{epoch}:3900000000000-0"):
        client = await other.client(resume=resume)
        assert (client.attached["recovered"], await client.data(1)) == (False, ["state"])
    assert [fact.how for fact in other.relay.facts.of(HubSubscribed)] == ["invalid", "epoch", "trimmed", "future"]


async def test_what_came_after_a_snapshot_follows_it(start, redis_client):
    ids = add(redis_client, "A", 1, 2, 3)

    async def snapshot(room):
        add(redis_client, room, "meanwhile")
        await asyncio.sleep(0)
        return Snapshot([b'{"data":"state"}'], ids[0]) if room == "A" else Snapshot.committed([b'{"data":"rows"}'])

    server = await start(snapshot=snapshot)
    assert await (await server.client()).data(4) == ["state", 2, 3, "meanwhile"]
    assert await (await server.client(NEIGHBOUR)).data(2) == ["rows", "meanwhile"]


async def test_the_old_snapshot_of_a_quiet_room_in_a_busy_shard_will_do(start, redis_client):
    (old,) = add(redis_client, "A", 1)
    add(redis_client, NEIGHBOUR, *range(50))
    add(redis_client, "A", 2)
    server = await start(snapshot=lambda room: Snapshot([b'{"data":1}'], old), limits=Limits(history_entries=10))
    assert await (await server.client()).data(2) == [1, 2]


async def test_an_emptied_redis_sends_clients_away_to_start_afresh(start, redis_client):
    server = await start()
    client = await server.client()
    add(redis_client, "A", 1)
    await client.next()
    redis_client.flushall()
    assert names.family(await client.closed()) == "fresh"
    again = await server.client(resume=client.resume)
    assert not again.attached["recovered"]
    add(redis_client, "A", 2)
    assert await again.data(1) == [2]
    assert server.detached() == ["lost"]


@BOTH_SERVERS
@pytest.mark.parametrize("why", ["slow", "stalled"])
async def test_a_client_that_does_not_read_is_closed_and_holds_up_nobody(start, redis_client, adapter, why):
    limits = Limits(max_buffered=200_000) if why == "slow" else Limits(max_buffered=10**8, stall_timeout=0.4)
    server = await start(adapter, limits=limits)
    small = socket.socket()
    small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    small.connect(("127.0.0.1", server.port))
    deaf, good = await server.client(sock=small), await server.client(user="bob")
    deaf.websocket.transport.pause_reading()
    for number in range(30):
        add(redis_client, "A", [number, "x" * 50_000])
        assert (await good.next())["data"][0] == number
    await until(server.detached)
    assert (server.detached(), server.hub.size("A")) == ([why], 1)


@BOTH_SERVERS
async def test_a_refused_client_gets_the_old_code_and_opens_no_room(start, adapter):
    server = await start(adapter, limits=Limits(max_message=1000))
    impatient = await start(adapter, limits=Limits(handshake_timeout=0.1))
    silent = await impatient.open()
    forged = names.Tokens({"k": b"x" * 32}).issue("ann", "A")
    for token, code in (
        (None, 4300),
        (forged, 4300),
        (TOKENS.issue("ann", "A", lifetime=-1), 4201),
        (TOKENS.issue("ann", "B"), 4301),
        (TOKENS.issue("ann", "room"), 4301),
        (TOKENS.issue("ann"), 4301),
        (TOKENS.issue("ann", allow=["room:B"]), 4301),
        ("x" * 1000, 1009),
    ):
        assert await (await server.ask(token=token)).closed() == code
    wrong = await server.open()
    await wrong.send(op="say")
    assert ((await wrong.next())["code"], await wrong.closed()) == ("invalid", 4303)
    assert await silent.closed() == 4101
    for each in (server, impatient):
        assert (each.sessions, list(each.hub._rooms)) == ([], [])
    await server.client(token=TOKENS.issue("ann", allow=["room:A"]))


async def test_the_limits_close_with_the_old_codes(start):
    limits = Limits(messages_per_second=2, strikes=3, subject_connections=1, room_connections=2, frames_burst=50)
    server = await start(limits=limits)
    first, second, bob = await server.client(), await server.client(), await server.client(user="bob")
    assert await first.closed() == 4304
    assert await (await server.ask(user="eve")).closed() == 1013
    for _ in range(9):
        await second.send()
    assert await second.closed() == 4302
    bob.websocket.transport.write(b"\x89\x80mask" * 500)
    assert await bob.closed() == 4302
    idle = await (await start(limits=Limits(idle_timeout=0.1))).client()
    assert await idle.closed() == 4102


async def test_a_session_outlives_its_token_and_is_pinged_by_the_library(start, redis_client):
    limits = Limits(refresh_grace=0.01, ping_interval=0.1, position_interval=0.1)
    server = await start(limits=limits)
    client = await server.client(token=TOKENS.issue("ann", "A", lifetime=1))
    of_today = await server.client(token=TOKENS.issue("ann", allow=["room"], lifetime=1))
    assert await of_today.closed() == 4201
    (newest,) = add(redis_client, NEIGHBOUR, 1)
    while client.id != newest:
        assert (await client.next())["op"] == "position"
    websocket = server.sessions[0].connection.websocket
    assert websocket.latency > 0
    assert websocket.request.headers["Host"]


@BOTH_SERVERS
async def test_a_drain_sends_clients_to_another_hub(start, redis_client, adapter):
    server, other = await start(adapter), await start()
    client, unattached = await server.client(), await server.open()
    assert await server.hub.drain() == 0
    assert (await client.closed(), await unattached.closed()) == (1012, 1012)
    with pytest.raises(InvalidStatus, match="503"):
        await server.open()
    add(redis_client, "A", 1)
    client = await other.client(resume=client.resume)
    assert await client.data(1) == [1]
    await other.hub.stop()
    assert (await client.closed(), other.detached()) == (1012, ["stopped"])


async def test_old_and_new_clients_share_a_room(start, redis_client):
    server = await start(rules={"room": Rules(presence=True, joins="always")})
    old, new = await server.client(), await server.peer(TOKENS.issue("bob", allow=["room"]))
    await new.subscribe()
    await server.hub.subscribe("room:B", user="ann")
    add(redis_client, "B", "not for an old client")
    add(redis_client, "A", 1, 2)
    assert await old.data(2) == [1, 2]
    await new.has(1, 2)
    assert sorted(each.user for each in await server.hub.presence("room:A")) == ["ann", "bob"]
    assert server.hub.members("room:B") == ()

    await server.hub.block("ann")
    assert names.family(await old.closed()) == "stop"
    assert await (await server.ask()).closed() == 4301


async def test_an_old_token_opens_its_room_for_a_new_client_and_nothing_else(start):
    both = [Stream(name="room"), Stream(name="chat")]
    for server in (await start(), await start(streams=both, default_stream="room")):
        for room, allowed in (("A", ["room:A"]), ("room", ["room:room"]), ("chat:A", []), ("room:A", [])):
            peer = await server.peer(TOKENS.issue("ann", room))
            channels = ("room:A", "room:B", "room:room", "chat:A")
            assert [each for each in channels if "epoch" in await peer.ask("subscribe", channel=each)] == allowed
    with pytest.raises(ConfigurationError, match="default_stream"):
        server.relay.hub("room", "chat", tokens=TOKENS).websocket_handler(server.play)


async def test_render_makes_the_whole_message_which_may_be_any_text(start, redis_client):
    def render(entry):
        made = {1: None, 2: f"{entry.id}\nplain".encode(), 3: b"\xff", 4: b'{"attach_text":1}'}
        return made.get(entry.json(), names.render_event(entry))

    server = await start(render=render)
    client = await server.client()
    ids = add(redis_client, "A", 1, 2, 3, 4, 5)
    for each in (client, await server.client(resume=client.resume)):
        assert await each.websocket.recv() == f"{ids[1]}\nplain"
        assert await each.next() == {"attach_text": 1}
        assert (await each.next())["id"] == ids[4]


@pytest.mark.parametrize("rendered", [False, True])
async def test_the_rooms_may_be_aggregates_of_another_type(start, rendered, monkeypatch):
    monkeypatch.setenv("ZZOL_OLD_ROOMS", "chat=room, room = table")
    server = await start(render=names.render_event if rendered else None)
    client = await server.client()
    for kind in ("room", "table"):
        await server.relay.publish(Event(type=kind, stream="room", aggregate_type=kind, aggregate_id="A"))
    got = await client.next()
    assert (got["room"], got["type"]) == ("A", "table")

    # In today's protocol, a token opens the same channel, and not that of another aggregate.
    peer = await server.peer(TOKENS.issue("bob", "player/A"))
    assert "epoch" in await peer.ask("subscribe", channel="room:table/player/A")
    assert "epoch" not in await peer.ask("subscribe", channel="room:player/A")


async def test_a_hub_says_once_which_type_its_clients_do_not_get(start, caplog):
    server = await start(streams=[Stream(name="room")])
    client = await server.client()
    for kind, id in [("table", "A"), ("table", "A"), ("chair", "B"), ("room", "A")]:
        await server.relay.publish(Event(type=kind, stream="room", aggregate_type=kind, aggregate_id=id))
    assert (await client.next())["type"] == "room"
    told = [(each.levelname, each.variable) for each in caplog.records if hasattr(each, "variable")]
    assert told == [("ERROR", "ZZOL_OLD_ROOMS=room=table")]


@pytest.mark.parametrize("value", ["table", "room=a/b", "room=a,room=b"])
async def test_wrong_types_of_rooms_are_refused(start, value, monkeypatch):
    monkeypatch.setenv("ZZOL_OLD_ROOMS", value)
    with pytest.raises(ConfigurationError, match=r"ZZOL_OLD_ROOMS (has|names two)"):
        await start()


async def test_a_failure_of_the_application_closes_with_1011(start, caplog):
    server = await start(snapshot=lambda room: 1 / 0)
    assert await (await server.ask()).closed() == 1011
    assert "a session failed" in caplog.text
    await until(lambda: len(server.hub) == 0)


async def test_a_connection_of_your_own_enters_several_rooms(start, redis_client):
    hub, own = (await start()).hub, Collector()
    attached = await hub.attach(own, "A")
    await hub.attach(own, ELSEWHERE, snapshot=lambda room: Snapshot([b'{"op":"state"}'], ""))
    assert (attached.room, attached.how, len(hub)) == ("A", "fresh", 1)
    add(redis_client, "A", 1)
    await until(lambda: len(own.got) == 4)
    assert (await hub.attach(own, "A", f"{attached.epoch}:{attached.id}")).recovered
    assert [each["op"] for each in own.got] == ["attached", "attached", "state", "event", "attached", "event"]
    hub.detach(own)
    assert (len(hub), hub.size("A"), own.closed) == (0, 0, False)

    await hub.attach(own, "A")
    hub.lost(int(key("A").rpartition(":")[2].rstrip("}")))
    assert own.closed == names.CLOSE_LOST
    await hub.stop()
    with pytest.raises(names.AttachRefusedError) as refused:
        await hub.attach(Collector(), "A")
    assert (refused.value.code, len(hub)) == (names.CLOSE_RESTART, 0)


async def test_a_lagging_client_gets_the_last_message_of_its_session(start):
    server, own = await start(), Collector()

    async def receive():
        return json.dumps({"op": "attach", "room": "A", "token": TOKENS.issue("ann", "A")})

    async def play(session):
        own.buffered = server.hub.limits.lag_bytes + 1
        await server.relay.publish("room:A", "frame", 1, latest="frame")
        await until(lambda: server.hub.clients[0].unsent > own.buffered)
        session.send({"op": "result"})

    own.receive = receive
    await server.hub.serve(own, play)
    assert ([each["op"] for each in own.got], own.closed) == (["attached", "event", "result"], names.CLOSE_ENDED)


HIDDEN = {"room": Rules(per_user="hands")}
DEALT = {"turn": 3, "hands": {"ann": [7], "bob": [2]}}
FOR_BOB = {"turn": 3, "hands": {"bob": [2]}}


async def test_an_old_client_gets_only_its_own_entry_of_per_user(start, redis_client):
    state = [json.dumps(DEALT).encode(), b'{"op": "ready"}']
    server = await start(rules=HIDDEN, snapshot=lambda room: Snapshot(state))
    bob, eve = await server.client(user="bob"), await server.client(user="eve")
    assert [await bob.next(), await bob.next()] == [FOR_BOB, {"op": "ready"}]
    assert [await eve.next(), await eve.next()] == [{"turn": 3, "hands": {}}, {"op": "ready"}]
    before = bob.resume
    add(redis_client, "A", DEALT)
    assert await bob.data(1) == [FOR_BOB]
    assert await eve.data(1) == [{"turn": 3, "hands": {}}]
    assert await (await server.client(user="bob", resume=before)).data(1) == [FOR_BOB]

    session = server.sessions[0]
    session.send(DEALT)
    server.hub.send(session.connection, state[0])
    server.hub.send("room:A", DEALT)
    assert [await bob.next() for _ in range(3)] == [FOR_BOB] * 3


async def test_an_old_render_does_not_see_the_field_of_per_user(start, redis_client):
    def render(entry):
        return b"text: " + entry.data if entry.type == "text" else names.render_event(entry)

    bob = await (await start(rules=HIDDEN, render=render)).client(user="bob")
    add(redis_client, "A", DEALT, type="text")
    add(redis_client, "A", DEALT)
    assert await asyncio.wait_for(bob.websocket.recv(), 30) == 'text: {"turn":3}'
    message = await bob.next()
    assert (message["data"], message["hands"]) == ({"turn": 3}, {"bob": [2]})


async def test_messages_that_a_network_stall_has_delayed_are_no_flood(start, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("zzol_relay.compat.hub.session.time", clock)
    client = await (await start()).client()
    clock.monotonic = lambda: 15.0
    for _ in range(300):
        await client.send()
    refused = 0
    while refused < 280:
        refused += (await client.next()).get("code") == "rate"

"""Random games with hidden hands, breaks and recoveries. No client may get a byte of another user's secret."""

import contextlib
import io
import json
import random
import re

import pytest
from centrifuge.protocol import client_pb2
from google.protobuf import proto
from sqlalchemy.orm import Session

from tests.support import event_source
from tests.support.hub import TOKENS
from tests.support.selection import first_few
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import Event, Stream
from zzol_relay.base.events.data import JsonText
from zzol_relay.hub import Rules, Snapshot

PLAYERS = ("ann", "bob", "cy")
USERS = (*PLAYERS, "eve", "")
CHANNEL = "room:A"
SECRET = re.compile(rb"secret-(\w*)-")


class Dealer:
    """Spells its JSON in many ways. ``recorded`` has the number and the hands of each recorded event."""

    def __init__(self, rng):
        self.rng = rng
        self.recorded = []

    def deal(self, number=0):
        rng = self.rng
        hands = {user: f"secret-{user}-{number}" for user in PLAYERS if rng.random() < 0.7}
        # Nobody may get what is called "lost".
        field = json.dumps(hands | {"": "secret-lost-"}, indent=rng.choice([None, 1]))
        if rng.random() < 0.2:
            field = field.replace('"bob"', '"\\u0062ob"')
        if rng.random() < 0.1:
            field, hands = '["secret-lost-"]', None
        key = rng.choice(['"hands"', '"\\u0068ands"'])
        parts = [f"{key}:{field}"]
        if rng.random() < 0.2:
            parts.insert(0, '"hands": {"ann": "secret-lost-"}')
        parts.insert(rng.randrange(len(parts) + 1), f'"number": {number}')
        if number:
            self.recorded.append((number, hands))
        return ("{" + ",".join(parts) + "}").encode()

    def views_of(self, user):
        views = []
        for number, hands in self.recorded:
            own = {} if hands is None else {"hands": {name: hand for name, hand in hands.items() if name == user}}
            views.append({"number": number, **own})
        return views


class Tapped(Wire):
    """Gives each message to its ``client``."""

    client = None

    def _replies(self, message):
        if self.client is not None:
            self.client.take(message)
        return super()._replies(message)


class SocketClient:
    """``received`` has all its bytes, and ``events`` the data of all publications that have an offset."""

    def __init__(self, user, binary):
        self.user, self.binary = user, binary
        self.received = b""
        self.events = []
        self.position = {}
        self.exits = None

    async def come(self, server):
        self.exits = contextlib.AsyncExitStack()
        token = TOKENS.issue(self.user, allow=["room"], anonymous=True)
        self.wire = await self.exits.enter_async_context(Tapped.open(server.url, token, self.binary))
        self.wire.client = self
        recovers = bool(self.position)
        reply = await self.wire.ask("subscribe", channel=CHANNEL, **self.position)
        assert not reply.error.code
        assert reply.subscribe.recovered == recovers

    async def go(self):
        await self.exits.aclose()
        await self.wire._reader
        self.exits = None

    async def look_back(self, reverse):
        assert not (await self.wire.ask("history", channel=CHANNEL, limit=-1, reverse=reverse)).error.code

    def take(self, message):
        self.received += message if self.binary else message.encode()
        for start, publications in self._protobuf(message) if self.binary else self._json(message):
            if start:
                self.position = {"recover": True, "epoch": start[0], "offset": start[1]}
            for offset, data in publications:
                if offset:
                    self.position["offset"] = offset
                    self.events.append(data)

    def _json(self, message):
        reply = json.loads(message)
        start = reply.get("subscribe")
        pushed = reply.get("push", {}).get("pub")
        found = start.get("publications", ()) if start else [pushed] if pushed else ()
        yield start and (start["epoch"], start["offset"]), [(each["offset"], each["data"]) for each in found]

    def _protobuf(self, message):
        reply = proto.parse_length_prefixed(client_pb2.Reply, io.BytesIO(message))
        start = reply.subscribe if reply.HasField("subscribe") else None
        found = start.publications if start else [reply.push.pub] if reply.push.HasField("pub") else ()
        yield start and (start.epoch, start.offset), [(each.offset, json.loads(each.data)) for each in found]


class Page:
    """The same for an ``EventSource``."""

    def __init__(self, user, listen):
        self.user, self.listen = user, listen
        self.responses = []
        self.id = ""
        self.exits = None

    @property
    def received(self):
        return b"".join(each.text for each in self.responses)

    @property
    def events(self):
        return [json.loads(event.data) for each in self.responses for event in each.events if event.name == "message"]

    async def come(self, server):
        token = TOKENS.issue(self.user, allow=["room"], anonymous=True)
        self.exits = await self.listen(f"http://127.0.0.1:{server.port}", CHANNEL, id=self.id, token=token)
        self.responses.append(self.exits)
        await until(lambda: self.exits.events)

    async def go(self):
        self.id = await self.exits.leave()
        self.exits = None

    async def look_back(self, reverse):
        """It has no commands."""


def recorded_in(client):
    return [each for each in client.events if each["number"]]


@pytest.mark.extended
@pytest.mark.parametrize("seed", first_few([1, 2], 1))
@pytest.mark.parametrize("durable", [False, True], ids=["ordinary", "durable"])
async def test_each_client_gets_all_its_own_secrets_and_no_other(serve, make_relay, sqlite_engine, durable, seed):
    rng = random.Random(seed)
    dealer = Dealer(rng)
    streams = [Stream(name="room", durable=durable, retention=0)]
    async with contextlib.AsyncExitStack() as stack:

        def new_relay():
            relay = make_relay(sqlite_engine, streams, start=False, mode="polling", http_transports=True)
            stack.push_async_exit(relay)
            return relay

        backend = new_relay()
        backend.run_once()
        options = {
            "rules": {"room": Rules(per_user="hands", history=1000)},
            "snapshot": lambda member: Snapshot(dealer.deal()),
            "messages_per_second": 10_000,
        }
        # One server recovers from its memory, and the other from Redis or the outbox.
        servers = [await serve("listener", new_relay(), replay_bytes=size, **options) for size in (10**6, 500)]
        listen = await stack.enter_async_context(event_source.listeners())
        clients = [SocketClient(user, binary) for user in USERS for binary in (False, True)]
        clients += [Page(user, listen) for user in USERS]
        for client in clients:
            await client.come(rng.choice(servers))

        for number in range(1, 151):
            client, server = rng.choice(clients), rng.choice(servers)
            step = rng.choice(["record", "record", "break", "break", "publish", "send", "send to one", "history"])
            if step == "record":
                with Session(sqlite_engine) as session, session.begin():
                    backend.record_all(session, [Event(CHANNEL, "dealt", JsonText(dealer.deal(number)))])
                backend.run_once()
            elif step == "break":
                await (client.go() if client.exits else client.come(server))
            elif step == "publish":
                await backend.publish(CHANNEL, "dealt", JsonText(dealer.deal()))
            elif step == "send":
                server.hub.send(CHANNEL, dealer.deal())
            elif step == "send to one":
                for member in server.hub.members(CHANNEL)[:3]:
                    member.send(dealer.deal())
            elif client.exits:
                await client.look_back(reverse=rng.random() < 0.5)

        for client in clients:
            if not client.exits:
                await client.come(rng.choice(servers))
        await until(lambda: all(len(recorded_in(client)) >= len(dealer.recorded) for client in clients))
        for client in clients:
            await client.go()
            owners = {name.decode() for name in SECRET.findall(client.received)}
            assert owners == {client.user} & set(PLAYERS)
            assert recorded_in(client) == dealer.views_of(client.user)
        ways = {how for server in servers for how in server.how()}
        assert ways >= {"fresh", "memory", "outbox" if durable else "stream"}
        for server in servers:
            await server.hub.stop()

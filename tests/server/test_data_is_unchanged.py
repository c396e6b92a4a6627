"""What one door accepts, every reader gets unchanged. What it cannot carry, the door refuses."""

import asyncio
import contextlib
import html
import itertools
import json
import math
import random
import re
from collections import Counter
from datetime import timedelta

import msgspec
import pymysql
import pytest

from tests.support.cli import run_cli
from tests.support.dashboard import PASSWORD, Visitor
from tests.support.databases import ON_ONE_DATABASE
from tests.support.json_texts import (
    CARRIED,
    DEEP,
    DEEPER,
    HUGE,
    KEYS,
    REFUSED,
    REFUSED_KEYS,
    meaning,
    meaning_of,
    random_json,
    spelling,
)
from tests.support.outbox import make_dead
from tests.support.procedures import connect, run
from tests.support.server import token
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import DeadLetterFilter, Entry, Event, InvalidEventError, Stream

CONFIG = f"""
dashboard_password = "{PASSWORD}"
redis_timeout = 30
limits = {{messages_per_second = 10000, command_timeout = 60}}
[streams]
room = {{shards = 2, groups = true, publish = "user", history = 10000}}
"""
STREAMS = [Stream(name="room", shards=2, groups=True)]
CHANNELS = [f"room:{key}" for key in KEYS]
TYPES = ["said", "Said", "t" * 128]
MAX_WAIT = 120


class RefusedError(Exception):
    pass


class Doors:
    """Each door takes a channel, a type and JSON. It returns the type that readers get, or raises ``RefusedError``."""

    OF_TEXT = ("call", "call_at", "http", "json_client", "protobuf_client", "dashboard")
    OF_PYTHON = ("record", "schedule", "publish", "publish_soon", "publish_sync", "request")

    def __init__(self, relay, engine, connection, server, wires, visitor):
        self.relay, self.engine, self.connection = relay, engine, connection
        self.server, self.wires, self.visitor = server, wires, visitor

    async def enter(self, door, channel, type_, text):
        try:
            # A Python program has values, such as those that it has read.
            data = Entry("1-0", [b"data", text]).json() if door in self.OF_PYTHON else text
        except ValueError:
            raise RefusedError from None
        try:
            return await getattr(self, door)(channel, type_, data) or type_
        except InvalidEventError:
            raise RefusedError from None

    async def record(self, *event, at=None):
        with self.relay.begin(self.engine) as connection:
            self.relay.record(connection, *event, at=at)

    async def schedule(self, *event):
        await self.record(*event, at=timedelta(0))

    async def publish(self, *event):
        await self.relay.publish(*event)

    async def publish_soon(self, *event):
        self.relay.publish_soon(*event)

    async def publish_sync(self, *event):
        self.relay.publish_sync(*event)

    async def request(self, *event):
        answer = await self.relay.request(Event(*event, correlation_id="echo"), timeout=MAX_WAIT, reply_stream="echo")
        assert meaning_of(answer.json()) == meaning_of(event[2])

    async def call(self, *event, statement="CALL zzol_record(%s, %s, %s)"):
        try:
            run(self.connection, statement, *event)
        except pymysql.Error as error:
            if error.args[0] not in (1644, 1366):
                raise
            raise RefusedError from None
        finally:
            self.connection.commit()

    async def call_at(self, *event):
        await self.call(*event, statement="CALL zzol_record_at(%s, %s, %s, UTC_TIMESTAMP(), @id)")

    async def http(self, channel, type_, text):
        body = json.dumps({"channel": channel, "tags": {"type": type_}}).encode()[:-1] + b',"data":%b}' % text
        if error := self.server.post("publish", body).json().get("error"):
            assert error["code"] == 107, error
            raise RefusedError

    async def json_client(self, channel, type_, text, wire=0):
        # A line break would end the command.
        error = (
            await self.wires[wire].ask("publish", text if wire else text.replace(b"\n", b""), channel=channel)
        ).error
        if error.code:
            assert (error.code, error.temporary) == (107 if channel in CHANNELS else 103, False)
            raise RefusedError
        return "client"

    async def protobuf_client(self, *event):
        return await self.json_client(*event, wire=1)

    async def dashboard(self, channel, type_, text):
        answer = self.visitor.post("/websockets/publish", {"channel": channel, "data": text})
        if answer.status != 303:
            assert answer.status == 400, answer.text
            raise RefusedError
        return "test"


async def send_everything(doors):
    """Returns the door, channel, type and text of all that was accepted."""
    chance, sent = random.Random(25), []
    channels, types = itertools.cycle(CHANNELS), itertools.cycle(TYPES)
    for door in Doors.OF_TEXT + Doors.OF_PYTHON:
        deep = [] if door.startswith("call") else [DEEP]
        for text in [*CARRIED, *deep, *(random_json(chance) for _ in range(6))]:
            channel = next(channels)
            sent.append((door, channel, await doors.enter(door, channel, next(types), text.encode()), text))
        wrong = [("room:a", "t", text) for text in REFUSED]
        if door.endswith("client") or door in Doors.OF_PYTHON:
            wrong += [("room:a", "t", text) for text in (*HUGE, DEEPER)]
        if door != "dashboard":
            # Its forms forgive spaces around a value.
            wrong += [(f"room:{key}", "t", b"0") for key in REFUSED_KEYS]
        if door != "dashboard" and not door.endswith("client"):
            wrong += [("room:a", type_, b"0") for type_ in ("t ", "é", "t" * 129)]
        for event in wrong:
            with contextlib.suppress(RefusedError):
                await doors.enter(door, *event)
                pytest.fail(f"{door} has accepted {event!r:.100}")
    return sent


def shown(page):
    assert page.status == 200
    return html.unescape(re.search(r'<pre class="payload"[^>]*>(.*?)</pre>', page.text, re.DOTALL)[1])


@pytest.mark.release
@ON_ONE_DATABASE
async def test_a_backend_may_send_huge_numbers_and_deep_data(serve, engine, make_relay):
    server = serve(CONFIG)
    relay = make_relay(engine, STREAMS, start=False)
    texts = [*HUGE, DEEPER]
    consumed = []
    relay.consumer("reader", stream="room")(lambda session, event: consumed.append(event))
    async with relay, Wire.open(server.socket_url, token(allow=["room"]), False) as wire:
        await wire.ask("subscribe", channel="room:a")
        for text in texts:
            assert "result" in server.post("publish", b'{"channel":"room:a","data":%b}' % text).json()
        await until(lambda: len(consumed) == len(wire.live.get("room:a", ())) == len(texts), MAX_WAIT)
    assert [spelling(each.data) for each in wire.live["room:a"]] == list(map(spelling, texts))
    assert [event.raw_data for event in consumed] == texts
    assert [event.data for event in consumed[:3]] == [math.inf, [-math.inf], 10**309 - 1]


@pytest.mark.extended
async def test_every_reader_gets_what_any_door_accepts(serve, server_env, engine, make_relay):
    server = serve(CONFIG)
    visitor = Visitor(server.port, "/dashboard")
    visitor.log_in()
    # A lease that ends early would cost the one attempt.
    one_attempt = {"max_attempts": 1, "consumer_lease": 60.0}
    relay = make_relay(engine, [*STREAMS, Stream(name="echo")], start=False, **one_attempt)
    entries, again, consumed, replayed = [], [], {}, {}

    def listen(stream, batch):
        entries.extend(batch)
        for entry in batch:
            if entry.correlation_id == "echo":
                relay.publish_soon(entry.reply("echo", entry.json(), channel="echo:A"))

    @relay.consumer("reader", stream="room")
    def consume(session, event):
        consumed[str(event.event_id)] = event

    def remember(state, entry):
        return (state or {}) | {entry.event_id: [entry.channel, entry.type, entry.json()]}, None

    def projection(relay):
        return relay.projection("all", stream="room", state=dict, apply=remember)

    async with contextlib.AsyncExitStack() as stack:

        async def client(binary):
            return await stack.enter_async_context(Wire.open(server.socket_url, token(allow=["room"]), binary))

        await stack.enter_async_context(relay)
        await stack.enter_async_context(relay.subscribe("room", listen))
        states = await stack.enter_async_context(projection(relay))
        wires, starts = [await client(False), await client(True)], {}
        for wire, channel in itertools.product(wires, CHANNELS):
            reply = await wire.ask("subscribe", channel=channel)
            assert not reply.error.code, channel
            starts[channel] = {"recover": True, "epoch": reply.subscribe.epoch, "offset": reply.subscribe.offset}
        await until(lambda: relay.clients.hubs() and relay.health().ready, MAX_WAIT)
        connection = stack.enter_context(connect(engine.url))
        sent = await send_everything(Doors(relay, engine, connection, server, wires, visitor))

        # The stream has the values of all doors, and the very text of those that take text.
        await until(lambda: len(entries) >= len(sent), MAX_WAIT)
        for same, of in ((meaning, Doors.OF_TEXT + Doors.OF_PYTHON), (spelling, Doors.OF_TEXT)):
            wanted = Counter((channel, type_, same(text)) for door, channel, type_, text in sent if door in of)
            assert not wanted - Counter((entry.channel, entry.type, same(entry.data)) for entry in entries)
        assert len(entries) == len(sent)
        values = {entry.event_id: (entry.channel, entry.type, meaning(entry.data)) for entry in entries}
        texts = {entry.event_id: (entry.channel, entry.type, spelling(entry.data)) for entry in entries}

        def values_of(events):
            return {id_: (event.channel, event.type, meaning_of(event.data)) for id_, event in events.items()}

        def texts_of(publications):
            each = ((channel, one) for channel, some in publications.items() for one in some)
            return {one.tags["id"]: (channel, one.tags["type"], spelling(one.data)) for channel, one in each}

        async def projected(states):
            await until(lambda: sum(len(states.get(key, ())) for key in KEYS) == len(sent), MAX_WAIT)
            return {id_: (*each[:2], meaning_of(each[2])) for key in KEYS for id_, each in states.get(key).items()}

        # Subscriptions, consumers and projections.
        assert {entry.event_id: (entry.channel, entry.type, meaning_of(entry.json())) for entry in entries} == values
        await until(lambda: len(consumed) + relay.consumer_dead_letters.count() == len(sent), MAX_WAIT)
        assert values_of(consumed) == values
        assert {id_: (each.channel, each.type, spelling(each.raw_data)) for id_, each in consumed.items()} == texts
        assert await projected(states) == values

        # Clients: live, in the history, and after a reconnect.
        for wire in wires:
            await until(lambda: sum(map(len, wire.live.values())) == len(sent), MAX_WAIT)  # noqa: B023
            assert texts_of(wire.live) == texts
            history = {each: (await wire.ask("history", channel=each, limit=-1)).history for each in CHANNELS}
            assert texts_of({channel: each.publications for channel, each in history.items()}) == texts
            back = await client(wire.binary)
            missed = {each: (await back.ask("subscribe", channel=each, **starts[each])).subscribe for each in CHANNELS}
            assert texts_of({channel: each.publications for channel, each in missed.items()}) == texts
        for channel in CHANNELS:
            answer = server.post("history", {"channel": channel, "limit": -1}).content
            result = msgspec.json.decode(answer, type=dict[str, dict[str, msgspec.Raw]])["result"]
            found = msgspec.json.decode(result["publications"], type=list[dict[str, msgspec.Raw]])
            assert [spelling(each["data"]) for each in found] == [
                each[2] for each in texts.values() if each[0] == channel
            ]

        # Operators. One recorded and one direct event of each text is enough here.
        for channel, search in itertools.product(CHANNELS, (relay.events.search, relay.events.search_direct)):
            assert {texts[str(each.event_id)][0] for each in search(channel).events} == {channel}
        examples = {spelling(text) for text in (*CARRIED, DEEP)}
        chosen = {(not each.sequence, spelling(each.data)): each.event_id for each in entries}
        for (direct, text), event_id in chosen.items():
            if text in examples:
                assert spelling(shown(visitor.get(f"/events/{event_id}"))) == text
            if text in (spelling(CARRIED[0]), spelling(CARRIED[4]), spelling(DEEP)) and direct:
                answer = await asyncio.to_thread(run_cli, "find", event_id, "--payload", "--json", **server_env)
                assert spelling(msgspec.json.decode(answer.out, type=dict[str, msgspec.Raw])["payload"]) == text

    # Another process: a projection from its snapshot, dead letters of a consumer, and their replay.
    later = make_relay(engine, STREAMS, start=False, **one_attempt)

    @later.consumer("failing", stream="room", types=["client"], start="begin")
    def fail_at_first(session, event):
        if not event.replayed:
            raise ValueError("not yet")
        replayed[str(event.event_id)] = event

    async with later, later.subscribe("room", lambda stream, batch: again.extend(batch)):
        async with projection(later) as restored:
            assert await projected(restored) == values
        wanted = {id_: value for id_, value in values.items() if value[1] == "client"}
        await until(lambda: later.consumer_dead_letters.count() == len(wanted), MAX_WAIT)
        for letter in later.consumer_dead_letters.list():
            text = shown(visitor.get(f"/consumer-dead-letters/{letter.id}"))
            assert (letter.channel, letter.event_type, spelling(text)) == texts[str(letter.event_id)]
        later.consumer_dead_letters.replay(DeadLetterFilter())
        await until(lambda: len(replayed) == len(wanted), MAX_WAIT)
        assert values_of(replayed) == wanted

        # Dead letters of the outbox, and their replay.
        make_dead(engine)
        recorded = {entry.event_id: texts[entry.event_id] for entry in entries if entry.sequence}
        assert later.dead_letters.replay(DeadLetterFilter()) == len(recorded)
        await until(lambda: len(again) == len(recorded), MAX_WAIT)
        assert {entry.event_id: (entry.channel, entry.type, spelling(entry.data)) for entry in again} == recorded

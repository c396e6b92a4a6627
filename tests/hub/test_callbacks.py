"""Each place where the relay calls the application, with the things that ordinary code does there.

docs/reference/callbacks.md states these results for users.
"""

import asyncio
import contextlib
import functools
import json
import time

import pydantic
import pytest

from tests.support.dashboard import Visitor, served
from tests.support.hub import TOKENS, serving
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import Stream
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.dashboard import Viewer
from zzol_relay.hub import Forward, Grant, RefusedError, Rules, Snapshot


class Name(str):
    """Works as event data, like Django's ``SafeString`` or ``markupsafe.Markup``."""

    __slots__ = ()


class Game:
    """An application that uses every callback. Once armed, the callback at ``place`` misbehaves on its next call.

    Each ``try_*`` method makes the relay call one callback, and returns the result that a user would see.
    """

    def __init__(self, relay, redis, place, behavior):
        self.relay = relay
        self.redis = redis
        self.place = place
        self.behavior = behavior
        self.is_armed = False
        self.has_begun = False
        self.has_ended = False
        self.was_canceled = False
        self.resume = asyncio.Event()
        self.calls = []
        self.heard = []

    def run(self, place, *arguments, result=None):
        """The body of every plain callback."""
        self.calls.append(place)
        if self.is_armed and place == self.place:
            self.is_armed = False
            self.has_begun = True
            try:
                self.behave(arguments)
            finally:
                self.has_ended = True
        return result

    async def arun(self, place, *arguments, result=None):
        """The body of every async callback."""
        if not (self.is_armed and place == self.place and self.behavior in ("is_slow", "is_left", "uses_other_loop")):
            return self.run(place, *arguments, result=result)
        self.is_armed = False
        self.has_begun = True
        try:
            if self.behavior == "uses_other_loop":
                await asyncio.to_thread(asyncio.run, self.call_back_async())
            else:
                await self.resume.wait()
        except asyncio.CancelledError:
            self.was_canceled = True
            raise
        finally:
            self.has_ended = True
        return result

    def behave(self, arguments):
        match self.behavior:
            case "raises":
                raise ValueError("a bug")
            case "reads_canceled_future":
                raise asyncio.CancelledError
            case "is_slow":
                time.sleep(0.02)
            case "calls_back":
                self.call_back()
            case "uses_thread":
                call_on_thread(self.call_back, name="application").result(MAX_WAIT)
            case "changes_arguments":
                for argument in arguments:
                    if isinstance(argument, list | dict):
                        argument.clear()

    def call_back(self):
        self.hub.send("room:W", Name("sent"))
        self.relay.publish_sync("room:W", "said", Name("published"))

    async def call_back_async(self):
        self.hub.send("room:W", Name("sent"))
        await self.relay.publish("room:W", "said", Name("published"))
        assert len(await self.hub.presence("room:W")) == 1

    async def start(self, stack):
        game = self

        class Move(pydantic.BaseModel):
            @pydantic.model_validator(mode="after")
            def check(self):
                return game.run("validator", result=self)

        async def publish(member, data):
            await self.arun("publish", member, data)

        async def snapshot(member):
            return await self.arun("snapshot", member, result=Snapshot(Name("state")))

        def render(entry):
            return self.run("render", entry, result=entry.data)

        allow = functools.partial(self.run, "allow", result=True)
        options = {
            "subscribe": functools.partial(self.arun, "subscribe", result=True),
            "snapshot": snapshot,
            "unsubscribe": functools.partial(self.run, "unsubscribe"),
            "publish": Forward(allow=allow) if self.place == "allow" else publish,
            "inputs": {"room": Move} if self.place == "validator" else None,
            "rpc": functools.partial(self.arun, "rpc", result=Name("reply")),
            "send": functools.partial(self.run, "send"),
            "render": render,
        }
        # The first listener reads each batch before the second listener and the hub do.
        listeners = (functools.partial(self.run, "listener"), self.hear)
        on_loss = functools.partial(self.run, "on_loss")
        await stack.enter_async_context(self.relay.subscribe("room", *listeners, on_loss=on_loss))
        self.server = await stack.enter_async_context(serving(self.relay, presence=True, **options))
        self.hub = self.server.hub
        identify = functools.partial(self.arun, "identify", result=Grant(Name("ann"), info=Name("info")))
        self.hub.serve = functools.partial(self.hub.serve, identify=identify)
        self.hub.watch_presence(functools.partial(self.run, "presence_listener"))
        self.witness = await self.server.peer("W")
        self.player = await self.server.peer("A")
        self.stack = stack

    def hear(self, stream, entries):
        self.heard += [entry.json() for entry in entries]

    async def try_identify(self):
        self.player = await self.server.open()
        return outcome(await self.player.ask("connect"))

    async def try_subscribe(self):
        reply = await self.player.subscribe("B")
        return outcome(reply, {"data": "state"})

    async def try_publish(self):
        return outcome(await self.player.ask("publish", channel="room:A", data={"x": 1}))

    async def try_rpc(self):
        return outcome(await self.player.ask("rpc", method="buy", data={"x": 1}), {"data": "reply"})

    async def try_send(self):
        await self.player.websocket.send(json.dumps({"send": {"data": {"x": 1}}}))
        return "ok"

    async def try_unsubscribe(self):
        await self.player.leave("A")
        return "ok" if not self.hub.members("room:A") else "still a member"

    async def try_presence_listener(self):
        await self.player.leave("A")
        return "ok"

    async def try_render(self):
        await self.relay.publish("room:A", "said", "first")
        await self.relay.publish("room:A", "said", "second")
        await until(lambda: ("second" in self.player.data or self.player.pushes) and "second" in self.heard)
        assert "first" in self.heard
        if [push["unsubscribe"]["code"] for push in self.player.pushes] == [2500]:
            return "told to reload"
        return "ok" if self.player.data == ["first", "second"] else "event hidden"

    async def try_on_loss(self):
        await self.try_render()
        self.redis.flushall()
        await until(lambda: self.has_ended)
        self.witness = await self.server.peer("W")
        return "ok"

    async def try_observer(self):
        self.relay.observe(functools.partial(self.run, "observer"))
        return await self.try_render()

    async def try_apply(self):
        counts = await self.stack.enter_async_context(self.projection())
        await counts.publish("room:A", "tapped")
        await counts.publish("room:A", "tapped")
        return "ok" if counts["A"] == 2 else "event ignored"

    async def try_in_use(self):
        counts = self.projection(in_use=functools.partial(self.run, "in_use", result=True))
        await self.stack.enter_async_context(counts)
        await counts.load("A")
        await until(lambda: self.has_ended)
        return "ok" if counts.available else "unavailable"

    async def try_restore(self):
        async with self.projection() as counts:
            await counts.publish("room:A", "tapped")
        counts = self.projection(restore=lambda count: self.run("restore", result=count))
        try:
            await self.stack.enter_async_context(counts)
        except Exception as error:
            return type(error).__name__
        return "ok" if counts.get("A") == 1 else "state missing"

    async def try_until(self):
        counts = await self.stack.enter_async_context(self.projection())
        await counts.publish("room:A", "tapped")
        try:
            await counts.load("A", until=functools.partial(self.run, "until", result=True))
        except (ValueError, asyncio.CancelledError):
            return "raised"
        return "ok"

    def projection(self, **options):
        def apply(count, entry):
            return self.run("apply", entry, result=((count or 0) + 1, True))

        timers = functools.partial(self.run, "timers", result=())
        on_change = functools.partial(self.run, "on_change")
        return self.relay.projection(
            "counts", stream="room", state=int, apply=apply, timers=timers, on_change=on_change, **options
        )

    async def try_upcast(self):
        await self.relay.publish("room:A", "said", "first")
        await self.relay.publish("room:A", "said", "second")
        await until(lambda: "second" in self.handled)
        return "ok" if [each for each in self.handled if each != "published"] == ["first", "second"] else self.handled

    def declare_consumer(self):
        self.handled = []

        @self.relay.consumer("log", stream="room", upcast=lambda event: self.run("upcast", event, result=event))
        def handle(session, event):
            self.handled.append(event.data)

    async def try_read(self):
        try:
            await self.relay.snapshot("room:A", functools.partial(self.run, "read"))
        except Exception:
            return "raised"
        return "ok"

    async def try_auth(self):
        dashboard = self.relay.dashboard(auth=functools.partial(self.run, "auth", result=Viewer(Name("ann"))))
        with served(dashboard) as port:
            answer = await asyncio.to_thread(Visitor(port).get, "/audit")
        return "ok" if answer.status == 200 else answer.status

    try_snapshot = try_subscribe
    try_allow = try_publish
    try_validator = try_publish
    try_listener = try_render
    try_timers = try_apply
    try_on_change = try_apply


def outcome(reply, expected=()):
    if "code" in reply:
        return f"{reply['code']}, temporary" if reply["temporary"] else reply["code"]
    if "closed" in reply:
        return "closed"
    assert reply | dict(expected) == reply
    return "ok"


AFTER_AN_EXCEPTION = {
    "identify": "100, temporary",
    "subscribe": "100, temporary",
    "snapshot": "100, temporary",
    "publish": 100,
    "rpc": 100,
    "allow": "100, temporary",
    "validator": 107,
    "send": "ok",
    "unsubscribe": "ok",
    "render": "told to reload",
    "presence_listener": "ok",
    "listener": "ok",
    "on_loss": "ok",
    "observer": "ok",
    "apply": "event ignored",
    "timers": "ok",
    "on_change": "ok",
    "in_use": "ok",
    "until": "raised",
    "restore": "ConfigurationError",
    "upcast": "ok",
    "read": "raised",
    "auth": 500,
}
AFTER_A_CANCELED_FUTURE = AFTER_AN_EXCEPTION | {"identify": "closed", "validator": 100}
# Whether the callback is canceled when its client leaves, and how often unsubscribe is called for that client.
AFTER_LEAVING = {
    "identify": (True, 0),
    "subscribe": (False, 2),
    "snapshot": (True, 2),
    "publish": (False, 1),
    "rpc": (False, 1),
}
BEHAVIORS = ("raises", "reads_canceled_future", "is_slow", "calls_back", "uses_thread", "changes_arguments")
SLOW_PLACES = ("upcast", "auth", "on_loss")


def cases():
    for place in AFTER_AN_EXCEPTION:
        while_awaiting = ("is_left", "uses_other_loop") if place in AFTER_LEAVING else ()
        for behavior in BEHAVIORS + while_awaiting:
            is_main_case = behavior in ("raises", "is_left") or (place, behavior) == ("listener", "changes_arguments")
            marks = () if is_main_case and place not in SLOW_PLACES else pytest.mark.extended
            yield pytest.param(place, behavior, marks=marks)


@pytest.fixture
def relay(place, sqlite_engine, make_relay, monkeypatch):
    monkeypatch.setattr("zzol_relay.projections.shard._LINGER_SECONDS", 0)
    monkeypatch.setattr("zzol_relay.projections.shard._ROUND_SECONDS", 0.1)
    stream = Stream(name="room", groups=place == "upcast")
    return make_relay(sqlite_engine, [stream], start=False)


@pytest.mark.parametrize(("place", "behavior"), list(cases()))
async def test_what_a_callback_does_stays_with_its_own_call(place, behavior, relay, redis_client):
    game = Game(relay, redis_client, place, behavior)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_exit(relay)
        if place == "upcast":
            game.declare_consumer()
            await stack.enter_async_context(relay)
        await game.start(stack)
        game.is_armed = True
        attempt = asyncio.create_task(getattr(game, f"try_{place}")())
        await until(lambda: game.has_begun or attempt.done())

        if place in AFTER_LEAVING and behavior in ("is_slow", "is_left"):
            await relay.publish("room:W", "said", "meanwhile")
            await game.witness.has("meanwhile")
        if behavior == "is_left":
            clients = len(game.hub)
            await game.player.cut()
            await until(lambda: game.has_ended or any(client.closed for client in game.hub.clients))
            if AFTER_LEAVING[place][0]:
                await until(lambda: game.has_ended)
            game.resume.set()
            await until(lambda: len(game.hub) < clients)
            assert (game.was_canceled, game.calls.count("unsubscribe")) == AFTER_LEAVING[place]
        game.resume.set()

        expected = {
            "raises": AFTER_AN_EXCEPTION[place],
            "reads_canceled_future": AFTER_A_CANCELED_FUTURE[place],
            "is_left": "closed",
        }
        assert await attempt == expected.get(behavior, "ok")
        await until(lambda: game.has_ended)
        if behavior in ("calls_back", "uses_thread", "uses_other_loop") and place != "on_loss":
            await until(lambda: {"sent", "published"} <= set(game.witness.data))
        await relay.publish("room:W", "said", "afterward")
        await until(lambda: "afterward" in game.witness.data and "afterward" in game.heard)


async def test_an_unsubscribe_callback_can_empty_a_large_room(serve):
    left = []

    def unsubscribe(member):
        left.append(member)
        for other in tuple(member.client.members.values()):
            other.unsubscribe("the game is over")
            assert other in left or len(left) > 20, "in a small room, each callback runs within its unsubscribe()"

    count = 400
    limits = {"subscriptions": count, "messages_per_second": 10_000, "frames_per_second": 10_000}
    server = await serve(unsubscribe=unsubscribe, **limits)
    peer = await server.peer(*map(str, range(count)))
    await peer.leave("0")
    assert len(left) == len(set(left)) == count
    assert len(peer.pushes) == count - 1
    assert not server.refused()


async def test_changing_the_result_of_history_does_not_affect_other_readers(serve):
    server = await serve(rules={"room": Rules(history=100)})
    peer = await server.peer("A")
    await server.relay.publish("room:A", "said", 1)
    await peer.has(1)
    (await server.hub.history("room:A", limit=1))["publications"][0]["tags"].clear()
    history = await peer.ask("history", channel="room:A", limit=1)
    assert history["publications"][0]["tags"].get("type") == "said"


@pytest.mark.parametrize("ending", ["client leaves", "other channel fails"])
async def test_a_seat_taken_during_a_connect_is_given_back(serve, ending):
    seats, asked, resume = [], asyncio.Event(), asyncio.Event()

    async def subscribe(member):
        if member.key == "busy":
            await asked.wait()
            asyncio.get_running_loop().call_later(0.01, resume.set)
            raise RefusedError("later", 400, temporary=True)
        seats.append(member)
        asked.set()
        return await resume.wait()

    server = await serve(subscribe=subscribe, unsubscribe=seats.remove)
    peer = await server.open()
    channels = ["room:A"] if ending == "client leaves" else ["room:A", "room:busy"]
    connecting = asyncio.create_task(peer.ask("connect", token=TOKENS.issue("ann", channels=channels)))
    await asked.wait()
    if ending == "client leaves":
        await peer.cut()
        await until(lambda: all(client.closed for client in server.hub.clients))
        await asyncio.sleep(0.01)
        resume.set()
    await connecting
    await until(lambda: not seats)
    assert not server.hub.members("room:A")


async def test_history_on_another_loop_waits_for_a_busy_hub(serve, monkeypatch):
    server = await serve()
    await server.peer("A")
    loops, visit = [], server.hub._rooms.visit

    def watched_visit(*arguments):
        loops.append(asyncio.get_running_loop())
        return visit(*arguments)

    monkeypatch.setattr(server.hub._rooms, "visit", watched_visit)
    reading = call_on_thread(lambda: asyncio.run(server.hub.history("room:A")), name="application")
    time.sleep(0.4)
    assert "epoch" in await asyncio.wrap_future(reading)
    assert loops == [asyncio.get_running_loop()]


async def test_history_on_another_loop_leaves_the_shard_readable(serve):
    server = await serve()
    await asyncio.to_thread(asyncio.run, server.hub.history("room:A", limit=1))
    async with asyncio.timeout(MAX_WAIT):
        peer = await server.peer("A")
        await server.relay.publish("room:A", "said", 1)
        await peer.has(1)

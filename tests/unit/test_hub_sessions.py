"""Messages of clients are checked before the application gets them. Bad ones get an error or a close code."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from tests.support.hub import FakeConnection, FakeSource
from tests.support.waiting import until
from zzol_relay.core.telemetry import HubRefused, TelemetryEvent
from zzol_relay.hub import (
    CLOSE_ENDED,
    CLOSE_EXPIRED,
    CLOSE_FORBIDDEN,
    CLOSE_IDLE,
    CLOSE_INTERNAL,
    CLOSE_PROTOCOL,
    CLOSE_REPLACED,
    CLOSE_RESTART,
    CLOSE_TOO_BIG,
    CLOSE_UNAUTHORIZED,
    Hub,
    Limits,
    Session,
    Tokens,
    family,
)

KEYS = {"k": b"k" * 32}
TOKENS = Tokens(KEYS)


class Tap(msgspec.Struct, tag_field="op", tag="tap", forbid_unknown_fields=True):
    count: int


class Chat(msgspec.Struct, tag_field="op", tag="chat", forbid_unknown_fields=True):
    text: str


class Game:
    """An application that records the messages it gets."""

    def __init__(self) -> None:
        self.got: list[Any] = []
        self.sessions: list[tuple[str, str | None]] = []

    async def __call__(self, session: Session) -> None:
        self.sessions.append((session.room, session.subject))
        async for message in session:
            self.got.append(message)
            if isinstance(message, Chat) and message.text == "fail":
                raise RuntimeError("a bug in the application")
            if isinstance(message, Chat) and message.text == "bye":
                return


@asynccontextmanager
async def serving(
    *messages: Any, tokens: Tokens | None = TOKENS, facts: list[TelemetryEvent] | None = None, **limits: Any
) -> AsyncIterator[tuple[Hub, Game, FakeConnection, asyncio.Task[None]]]:
    heard = facts if facts is not None else []
    hub = Hub(FakeSource(), tokens=tokens, messages=Tap | Chat, limits=Limits(**limits), observe=heard.append)
    game, client = Game(), FakeConnection()
    client.feed(*messages)
    async with hub:
        task = asyncio.create_task(hub.serve(client, game))
        yield hub, game, client, task
        client.feed(None)
        await task
        assert (len(hub), len(hub.clients)) == (0, 0)


def hello(room: str = "A", subject: str = "ann", **more: Any) -> dict[str, Any]:
    return {"op": "attach", "room": room, "token": TOKENS.issue(subject, room), **more}


async def test_a_session():
    messages = hello(), {"op": "tap", "count": 2}, {"op": "chat", "text": "bye"}
    async with serving(*messages) as (_, game, client, task):
        await task
        assert game.sessions == [("A", "ann")]
        assert game.got == [Tap(2), Chat("bye")]
        assert client.closed_with == [CLOSE_ENDED]
        assert client.ops("attached")[0]["room"] == "A"


BAD: dict[int, list[Any]] = {
    CLOSE_PROTOCOL: [
        "not json", b"\x00\x01", "[]", "{}", '{"op":"attach"}', '{"op":"attach","room":""}', '{"op":"attach","room":5}',
        {"op": "attach", "room": "x" * 129}, {"op": "tap", "count": 1}, hello(extra=1), "[" * 5000, "\ud800",
        hello(resume="x" * 300),
    ],
    CLOSE_TOO_BIG: ['{"op":"attach","room":"A"}' + " " * 20_000, b"x" * 20_000, "ü" * 9_000],
    CLOSE_UNAUTHORIZED: [{"op": "attach", "room": "A"}, {"op": "attach", "room": "A", "token": "forged"}],
    CLOSE_FORBIDDEN: [{**hello("B"), "room": "A"}],
    CLOSE_EXPIRED: [{"op": "attach", "room": "A", "token": TOKENS.issue("ann", "A", lifetime=-60)}],
}  # fmt: skip


@pytest.mark.parametrize(("code", "first"), [(code, first) for code, messages in BAD.items() for first in messages])
async def test_a_bad_first_message_closes_the_client(code, first):
    """And nothing is created for it."""
    facts: list[TelemetryEvent] = []
    async with serving(first, facts=facts) as (hub, game, client, task):
        await task
        assert (client.closed_with, client.aborted) == ([code], [])
        assert game.sessions == []
        assert len(hub._buffers) == 0
        assert client.ops("attached") == []
    assert [type(fact) for fact in facts if not type(fact).__name__.startswith("Loop")] == [HubRefused]


async def test_idle_clients_are_closed_if_you_set_a_timeout():
    async with serving(hello(), idle_timeout=0.02) as (_, _, client, task):
        await task
        assert client.closed_with == [CLOSE_IDLE]


@pytest.mark.parametrize(
    "bad",
    [
        "not json", b"binary", "{}", '{"op":"dance"}', '{"op":"tap"}', '{"op":"tap","count":"many"}',
        '{"op":"tap","count":1,"more":2}', '{"op":"attach","room":"B"}', "null", "1e999", '"\ud800"', "[" * 3000,
    ],
)  # fmt: skip
async def test_an_invalid_message_gets_an_error_and_the_session_goes_on(bad):
    async with serving(hello(), bad, {"op": "chat", "text": "bye"}) as (_, game, client, task):
        await task
        assert game.got == [Chat("bye")]
        (error,) = client.ops("error")
        assert error["code"] == "invalid"
        assert 0 < len(error["message"]) <= 200
        assert client.closed_with == [CLOSE_ENDED]


@pytest.mark.parametrize(("size", "code"), [(1000, CLOSE_ENDED), (1001, CLOSE_TOO_BIG)])
async def test_a_message_over_the_limit_ends_the_session(size, code):
    async with serving(hello(), '{"op":"chat","text":"bye"}'.ljust(size), max_message=1000) as (_, _, client, task):
        await task
        assert client.closed_with == [code]


async def test_too_many_invalid_messages_end_the_session():
    async with serving(hello(), *["nonsense"] * 15, strikes=10) as (_, _, client, task):
        await task
        assert client.closed_with == [CLOSE_PROTOCOL]


async def test_an_error_in_the_application_ends_only_its_session():
    async with serving(hello(), {"op": "chat", "text": "fail"}) as (hub, game, client, task):
        other = FakeConnection()
        other.feed(hello("B", "bob"))
        second = asyncio.create_task(hub.serve(other, game))
        await task
        assert client.closed_with == [CLOSE_INTERNAL]
        await other.wait_for(1)
        assert not other.closed
        other.feed(None)
        await second


async def test_one_player_cannot_fill_a_room():
    """The newest connections stay. The older ones of a phone that reconnects are most likely dead."""
    hub = Hub(FakeSource(), tokens=TOKENS, limits=Limits(subject_connections=2, room_connections=4))
    async with hub:
        clients: list[FakeConnection] = []
        tasks: list[asyncio.Task[None]] = []

        async def enter(room: str, subject: str) -> FakeConnection:
            client = FakeConnection()
            client.feed(hello(room, subject))
            clients.append(client)
            tasks.append(asyncio.create_task(hub.serve(client, Game())))
            await client.wait_for(1)
            return client

        others = [await enter("A", "bob"), await enter("B", "ann")]
        mine = [await enter("A", "ann") for _ in range(10)]
        assert [client.closed_with for client in mine] == [[CLOSE_REPLACED]] * 8 + [[], []]
        assert family(CLOSE_REPLACED) == "stop"
        assert not any(client.closed for client in others)
        assert hub.size("A") == 3
        # One that leaves makes room.
        mine[-1].feed(None)
        await tasks[-1]
        await enter("A", "ann")
        assert not mine[-2].closed
        for client in clients:
            client.feed(None)
        await asyncio.gather(*tasks)


async def test_a_client_that_is_replaced_while_it_enters_does_not_get_in(source):
    source.add()
    source.heard = 1
    hub = Hub(source, tokens=TOKENS, limits=Limits(subject_connections=1))
    async with hub:
        source.gate.clear()
        clients = [FakeConnection() for _ in range(3)]
        tasks = []
        for client in clients:
            client.feed(hello(resume="e1:0-0"))
            tasks.append(asyncio.create_task(hub.serve(client, Game())))
            await until(lambda: source.reads == len(tasks))
        source.gate.set()
        await clients[-1].wait_for(1)
        assert [client.closed_with for client in clients] == [[CLOSE_REPLACED], [CLOSE_REPLACED], []]
        assert (hub.size("A"), clients[0].messages) == (1, [])
        clients[-1].feed(None)
        await asyncio.gather(*tasks)


async def test_a_client_that_connects_when_a_drain_begins_does_not_delay_it():
    hub = Hub(FakeSource(), tokens=None, limits=Limits(handshake_timeout=60))
    async with hub:
        silent = FakeConnection()
        assert hub.admission(None, "h") is None
        draining = asyncio.create_task(hub.drain(30.0))
        await asyncio.sleep(0)
        async with asyncio.timeout(5):
            await hub.serve(silent, Game())
            assert silent.closed_with == [CLOSE_RESTART]
            assert await draining == 0


async def test_a_drain_closes_in_batches_and_aborts_at_the_end():
    hub = Hub(FakeSource(), tokens=None)
    game = Game()
    async with hub:
        clients = [FakeConnection() for _ in range(25)]
        for client in clients:
            client.feed({"op": "attach", "room": "A"})
        tasks = [asyncio.create_task(hub.serve(client, game)) for client in clients]
        for client in clients:
            await client.wait_for(1)
        draining = asyncio.create_task(hub.drain(5.0, batch=10, pause=0.02))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert hub.admission(None, "h") == (503, "the server restarts; come back")
        assert sum(client.closed for client in clients) == 10
        late = FakeConnection()
        late.feed({"op": "attach", "room": "A"})
        await hub.serve(late, game)
        assert late.closed_with == [CLOSE_RESTART]
        for client in clients:
            await client.ended()
            client.feed(None)
        assert await draining == 0
        await asyncio.gather(*tasks)
        assert {code for client in clients for code in client.closed_with[:1]} == {CLOSE_RESTART}
        # One that never answers.
        hub.draining = False
        stuck = FakeConnection()
        stuck.feed({"op": "attach", "room": "A"})
        task = asyncio.create_task(hub.serve(stuck, game))
        await stuck.wait_for(1)
        assert await hub.drain(0.05) == 1
        assert stuck.aborted == [CLOSE_RESTART]
        stuck.feed(None)
        await task

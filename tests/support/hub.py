"""Clients and streams for the tests of the hub. ``FakeSource`` is a stream that the test moves step by step."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, Entry, Settings, Stream
from zzol_relay.app.realtime import RealTime
from zzol_relay.core.event_defaults import complete
from zzol_relay.core.pauses import KnownPauses
from zzol_relay.core.telemetry import Observer, TelemetryEvent
from zzol_relay.hub import Attached, DisconnectedError, Frames, Hub, Limits, Tokens
from zzol_relay.hub.recovery import SnapshotSource
from zzol_relay.hub.replay_buffer import Message
from zzol_relay.hub.source import StreamSource
from zzol_relay.streams.direct_publisher import DirectPublisher
from zzol_relay.streams.history import History, Verdict
from zzol_relay.streams.keys import shard_of, stream_key


class FakeConnection:
    """Records what the hub does with it. The test sets ``buffered``. With ``fails``, writes raise."""

    def __init__(self, buffered: int = 0, fails: bool = False) -> None:
        self.buffered = buffered
        self.fails = fails
        self.sent = 0
        self.written: list[Frames] = []
        self.closed_with: list[int] = []
        self.aborted: list[int] = []
        self._incoming: asyncio.Queue[str | bytes | None] = asyncio.Queue()

    @property
    def closed(self) -> bool:
        return bool(self.closed_with or self.aborted)

    @property
    def messages(self) -> list[Any]:
        """All that was written, decoded."""
        return [json.loads(message) for frames in self.written for message in frames.messages]

    def ops(self, op: str) -> list[Any]:
        """The messages of one kind."""
        return [message for message in self.messages if message["op"] == op]

    async def wait_for(self, count: int, timeout: float = 10.0) -> list[Any]:
        """Wait until so many messages were written; returns them all."""
        await until(lambda: len(self.messages) >= count, timeout)
        return self.messages

    async def ended(self, timeout: float = 10.0) -> int:
        """Wait until it was closed or aborted; returns the code."""
        await until(lambda: self.closed, timeout)
        return (self.closed_with or self.aborted)[0]

    def feed(self, *messages: str | bytes | dict[str, Any] | None) -> None:
        """Messages from its client. None: the client has left."""
        for message in messages:
            self._incoming.put_nowait(json.dumps(message) if isinstance(message, dict) else message)

    async def receive(self) -> str | bytes:
        if self.closed:
            raise DisconnectedError((self.closed_with or self.aborted)[0])
        message = await self._incoming.get()
        if message is None:
            raise DisconnectedError(1001)
        return message

    def write(self, frames: Frames) -> None:
        if self.fails:
            raise OSError("gone")
        if not self.closed:
            self.written.append(frames)

    def close(self, code: int, reason: str) -> None:
        if not self.closed:
            self.closed_with.append(code)
            self._end()

    def abort(self, code: int, reason: str) -> None:
        self.aborted.append(code)
        self._end()

    def _end(self) -> None:
        if self.fails:
            raise OSError("gone")


class FakeSource(StreamSource):
    """A stream with one shard, which a test moves step by step.

    ``add`` adds an entry to the stream. ``hear`` lets the hub read new entries. ``history`` waits for ``gate``, and
    reads what is there then. ``start`` waits for ``start_gate``. ``epochs`` is Redis's epoch, ``known_epoch`` the one
    that the hub knows.
    """

    def __init__(self) -> None:
        self.stream = "room"
        self.shards = 1
        self.entries: list[Entry] = []
        self.heard = 0
        self.known = 0
        self.epochs = self.known_epoch = 1
        self.gate = asyncio.Event()
        self.gate.set()
        self.start_gate = asyncio.Event()
        self.start_gate.set()
        self.reads = 0
        self.away = False
        self.trimmed = 0

    def add(self, room: str = "A") -> str:
        """Add an entry. Its data is its number, plus 1000 for each new epoch. Returns its id."""
        number = len(self.entries) + 1
        data = b"%d" % (number + 1000 * (self.epochs - 1))
        self.entries.append(Entry(f"{number}-0", [b"type", b"t", b"subject", b"room:" + room.encode(), b"data", data]))
        return f"{number}-0"

    def add_many(self, count: int, room: str = "A") -> None:
        for _ in range(count):
            self.add(room)

    def deliver(self, count: int = 1, room: str = "A") -> None:
        """Add entries, and let the hub read them at once."""
        self.add_many(count, room)
        self.hear()

    def hear(self, count: int = 1_000_000) -> None:
        """Let the hub read up to ``count`` new entries."""
        batch = self.entries[self.heard : self.heard + count]
        self.heard += len(batch)
        fresh = [entry for entry in batch if int(entry.id.partition("-")[0]) > self.known]
        if fresh:
            self._on_entries(0, fresh)

    def lose(self, keep: int = 0) -> None:
        """Redis loses all entries but the first ``keep``. The hub reads the stream from the start again, but gets only
        entries that it has not had before."""
        del self.entries[keep:]
        self.known = keep
        self.heard = 0
        self.epochs += 1
        self.known_epoch = self.epochs
        self._on_loss(0, f"{keep}-0")

    def shard_of(self, room: str) -> int:
        return 0

    def position(self, shard: int) -> str:
        return "" if self.away and not self.heard else f"{self.heard}-0"

    def epoch(self, shard: int) -> str:
        return f"e{self.known_epoch}"

    async def history(self, shard: int, room: str, after: str, until: str, *, partial: bool) -> History[Message]:
        self.reads += 1
        await self.gate.wait()
        if self.away:
            raise BrokerUnavailableError("away")
        last, number = len(self.entries), int(after.partition("-")[0])
        verdict: Verdict = "future" if number > last else "trimmed" if number < self.trimmed else "complete"
        since = max(number, self.trimmed)
        later = [entry for entry in self.entries[since : int(until.partition("-")[0])] if entry.key == room]
        items = [message for entry in later if (message := self._render(entry)) is not None]
        return History(f"e{self.epochs}", verdict, f"{since}-0", items if partial or verdict == "complete" else ())

    async def start(
        self,
        on_entries: Callable[[int, Sequence[Entry]], None],
        on_loss: Callable[[int, str], None],
        render: Callable[[Entry], Message | None],
    ) -> None:
        self._on_entries, self._on_loss, self._render = on_entries, on_loss, render
        await self.start_gate.wait()

    async def stop(self) -> None:
        pass


@pytest.fixture
def source() -> FakeSource:
    return FakeSource()


@asynccontextmanager
async def hubs(source: FakeSource, **limits: Any) -> AsyncIterator[Hub]:
    async with Hub(source, tokens=None, limits=Limits(**limits)) as hub:
        yield hub


@pytest.fixture
async def hub(source: FakeSource) -> AsyncIterator[Hub]:
    """A running hub that reads ``source``, with the default limits."""
    async with hubs(source) as running:
        yield running


def seen(connection: FakeConnection) -> list[int]:
    """The numbers of the entries that it got."""
    return [event["data"] for event in connection.ops("event")]


@asynccontextmanager
async def redis_hub(
    url: str, *observers: Observer, tokens: Tokens | None = None, **limits: Any
) -> AsyncIterator[tuple[DirectPublisher, Hub]]:
    """A hub that reads the stream ``room``, with two shards, from Redis. And a publisher for this stream."""

    def observe(fact: TelemetryEvent) -> None:
        for observer in observers:
            observer(fact)

    settings = Settings.load({}, redis_url=url, redis_timeout=0.5, reconnect_delay=0.02, reconnect_delay_max=0.1)
    no_pauses = KnownPauses(tuple, lambda: None)
    parts = RealTime(settings, {"room": Stream(name="room", shards=2, retention=0)}, complete, no_pauses, observe)
    try:
        async with parts.hub("room", Limits(**limits), tokens=tokens) as hub:
            yield parts.direct, hub
    finally:
        await parts.close()


def key(room: str) -> str:
    """The Redis key of the room's shard."""
    return stream_key("zzol", "room", shard_of(f"room:{room}", 2))


def add(client: Any, room: str, *data: Any) -> list[str]:
    """Write an entry for each value; returns their ids. Bytes are written as they are."""
    texts = [each if isinstance(each, bytes) else json.dumps(each) for each in data]
    return [client.xadd(key(room), {"type": "t", "subject": f"room:{room}", "data": text}) for text in texts]


class Player(FakeConnection):
    """A client that knows where it can resume."""

    attached: Attached

    async def enter(
        self, hub: Hub, room: str, resume: str | None = None, snapshot: SnapshotSource | None = None
    ) -> Attached:
        self.attached = await hub.attach(self, room, resume, snapshot)
        return self.attached

    @property
    def position(self) -> str:
        """What it sends as ``resume`` when it comes back."""
        events = self.ops("event")
        return f"{self.attached.epoch}:{events[-1]['id'] if events else self.attached.id}"

    @property
    def numbers(self) -> list[int]:
        return seen(self)

    async def get(self, *numbers: int) -> None:
        """Wait until its first messages are exactly these."""
        await until(lambda: self.numbers[: len(numbers)] == list(numbers))

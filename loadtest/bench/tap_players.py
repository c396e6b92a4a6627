"""The load generator for ``bench taps``: WebSocket players and HTTP API callers.

A *tap* is a message published by a client. Latency is measured from when a tap was scheduled to be sent, so the results
also reflect any lag in this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import gc
import random
import re
import resource
import time
from collections import Counter
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

import uvloop
from picows import WSCloseCode, WSError, WSFrame, WSListener, WSMsgType, WSTransport, ws_connect

__all__ = ["API_KEY", "CENTRIFUGE", "ROOM", "Dialect", "Taps", "players"]

ROOM = 5
API_KEY = "the-key-of-the-benchmark"

_DUE = re.compile(rb'"(due|recorded)":([\d.]+)')
_BODY = b'{"channel":"room:api","data":{"x":412,"y":377}}'
_CALL = b"POST /api/publish HTTP/1.1\r\nHost: bench\r\nX-API-Key: %b\r\nContent-Length: %d\r\n\r\n%b" % (
    API_KEY.encode(), len(_BODY), _BODY,
)  # fmt: skip
_CALLERS = 32
_CONCURRENT_CONNECTS = 100
_TIMER_RESOLUTION_SECONDS = 0.002
"""Event loop timers may fire this late. Shorter delays aren't counted as server latency."""


@dataclasses.dataclass(frozen=True, slots=True)
class Dialect:
    """Message templates for a protocol.

    ``{channel}`` is replaced with the channel name. ``tap`` also has ``%`` placeholders for a command ID and the data.
    """

    path: str
    hello: str
    welcome: bytes
    tap: str
    ping: bytes
    pong: bytes


CENTRIFUGE = Dialect(
    "/connection/websocket",
    '{"id":1,"connect":{}}\n{"id":2,"subscribe":{"channel":"{channel}"}}',
    b'"subscribe"',
    '{"id":%d,"publish":{"channel":"{channel}","data":%b}}',
    b"{}",
    b"{}",
)


@dataclasses.dataclass(slots=True)
class Taps:
    """Results of a run, with times from ``time.monotonic()``.

    ``seen`` (taps) and ``recorded`` (recorded events) hold a (due time, latency) pair for each delivery. ``uncertain``
    counts taps that failed with a non-temporary error, and so may have been published anyway. ``duplicates``
    counts deliveries of a tap that the player already had, or that nobody sent in the player's room.
    """

    sent: list[float] = dataclasses.field(default_factory=list)
    refused: list[float] = dataclasses.field(default_factory=list)
    uncertain: int = 0
    seen: list[tuple[float, float]] = dataclasses.field(default_factory=list)
    recorded: list[tuple[float, float]] = dataclasses.field(default_factory=list)
    duplicates: int = 0

    @property
    def missing(self) -> int:
        """How far the delivery count falls short of what the accepted taps should produce."""
        return max(0, ROOM * (len(self.sent) - len(self.refused) - self.uncertain) - len(self.seen) + self.duplicates)

    @property
    def surplus(self) -> int:
        """The number of extra deliveries, caused by duplicates or by delivering a refused tap."""
        return max(self.duplicates, len(self.seen) - ROOM * (len(self.sent) - len(self.refused)))


class _Player(WSListener):
    def __init__(self, group: _PlayerGroup, channel: str) -> None:
        self._group, self._dialect = group, group.dialect
        self._hello, self._tap = (
            text.replace("{channel}", channel).encode() for text in (group.dialect.hello, group.dialect.tap)
        )
        self._commands = 2
        self.channel = channel
        self.tapped: list[float] = []
        """The due times of this run's own taps, which serve as their IDs."""
        self.received: list[float] = []
        self.joined: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def on_ws_connected(self, transport: WSTransport) -> None:
        self.transport = transport
        transport.send(WSMsgType.TEXT, self._hello)

    def on_ws_disconnected(self, transport: WSTransport) -> None:
        if not self.joined.done():
            self.joined.set_result(False)

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        if frame.msg_type != WSMsgType.TEXT:
            return
        message, now, taps = frame.get_payload_as_bytes(), time.monotonic(), self._group.taps
        if self._dialect.ping in message.split(b"\n"):
            transport.send(WSMsgType.TEXT, self._dialect.pong)
        if not self.joined.done():
            if self._dialect.welcome in message or b'"error"' in message:
                self.joined.set_result(b'"error"' not in message)
            return
        for kind, text in _DUE.findall(message):
            if (due := float(text)) >= self._group.began:
                if kind == b"due":
                    taps.seen.append((due, now - due))
                    self.received.append(due)
                else:
                    taps.recorded.append((due, now - due))
        if errors := message.count(b'"error"'):
            temporary = message.count(b'"temporary":true')
            taps.refused += [now] * temporary
            taps.uncertain += errors - temporary

    def tap(self, due: float) -> None:
        self._commands += 1
        self.tapped.append(due)
        self.transport.send(WSMsgType.TEXT, self._tap % (self._commands, b'{"x":412,"y":377,"due":%.6f}' % due))


def _count_duplicates(players: Sequence[_Player]) -> int:
    # Two taps can be due in the same microsecond, so compare how often each time was sent and received.
    sent: dict[str, Counter[float]] = {player.channel: Counter() for player in players}
    for player in players:
        sent[player.channel].update(round(due, 6) for due in player.tapped)
    return sum((Counter(player.received) - sent[player.channel]).total() for player in players)


class _PlayerGroup:
    """A group of players. Each public method is a command from the parent process."""

    def __init__(self, port: int, dialect: Dialect, name: str) -> None:
        self.dialect = dialect
        self.taps, self.began = Taps(), 0.0
        self._port, self._name = port, name
        self._players: list[_Player] = []
        self._rng = random.Random(1)
        self._refusals = 0

    async def join(self, count: int) -> None:
        """Connect players until the group has this size."""
        for first in range(len(self._players), count, _CONCURRENT_CONNECTS):
            self._players += await asyncio.gather(
                *map(self._connect, range(first, min(count, first + _CONCURRENT_CONNECTS)))
            )

    async def storm(self, count: int, timeout_seconds: float) -> tuple[float, int, int]:
        """Connect ``count`` clients at once. Return (elapsed seconds, failed attempts, clients still not connected)."""
        began = time.monotonic()
        tasks = [asyncio.create_task(self._connect(number)) for number in range(count)]
        _, outside = await asyncio.wait(tasks, timeout=timeout_seconds)
        for task in outside:
            task.cancel()
        return time.monotonic() - began, self._refusals, len(outside)

    async def leave(self) -> None:
        """Disconnect all at once. Half close cleanly, like a closed tab. The others just drop the connection."""
        players = self._players
        self._players = []
        for number, player in enumerate(players):
            if number % 2:
                player.transport.send_close(WSCloseCode.GOING_AWAY)
            else:
                player.transport.disconnect(graceful=False)
        for player in players:
            await player.transport.wait_disconnected()

    async def _connect(self, number: int) -> _Player:
        """Connect, and retry with backoff as the SDKs do."""
        channel, pause = f"room:{self._name}{number // ROOM}", 0.5
        url = f"ws://127.0.0.1:{self._port}{self.dialect.path.replace('{channel}', channel)}"
        while True:
            player = _Player(self, channel)
            with contextlib.suppress(WSError, OSError):
                await ws_connect(lambda player=player: player, url, websocket_handshake_timeout=30)
                if await player.joined:
                    return player
                player.transport.disconnect()
            self._refusals += 1
            await asyncio.sleep(pause * (0.5 + self._rng.random()))
            pause = min(2 * pause, 8.0)

    async def tap(
        self, count: int, began: float, phases: Sequence[tuple[float, float]], timeout_seconds: float
    ) -> Taps:
        """Send taps at random from the first ``count`` players. Each phase is a (taps per second, seconds) pair."""
        taps, players = Taps(), self._players[:count]
        self.taps, self.began, end = taps, began, began
        for player in players:
            player.tapped.clear()
            player.received.clear()
        for rate, seconds in phases:
            due, end = end, end + seconds
            while (due := due + self._rng.expovariate(rate)) < end:
                if (wait := due - time.monotonic()) > 0:
                    await asyncio.sleep(max(wait, 0.001))
                elif len(taps.sent) % 32 == 0:
                    await asyncio.sleep(0)
                # Timers can also fire early. Clamp the timestamp, because receivers ignore taps from before ``began``.
                now = max(time.monotonic(), began + 1e-6)
                taps.sent.append(now if now - due < _TIMER_RESOLUTION_SECONDS else due)
                self._rng.choice(players).tap(taps.sent[-1])
        deadline = time.monotonic() + timeout_seconds
        while taps.missing and time.monotonic() < deadline:
            await asyncio.sleep(0.02)
        self.taps = Taps()
        taps.duplicates = _count_duplicates(players)
        return taps

    async def call(self, seconds: float) -> tuple[int, float]:
        """Call ``/api/publish`` as fast as it responds. Return the number of calls and the elapsed seconds."""

        async def one_after_another() -> int:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            calls = 0
            with contextlib.closing(writer):
                while not calls or time.monotonic() < began + seconds:
                    writer.write(_CALL)
                    if b'{"result":' not in (answer := await reader.readuntil(b"}}")):
                        raise RuntimeError(f"a call failed: {answer!r}")
                    calls += 1
            return calls

        began = time.monotonic()
        return sum(await asyncio.gather(*(one_after_another() for _ in range(_CALLERS)))), time.monotonic() - began


def players(pipe: Connection, number: int, port: int, dialect: Dialect, name: str) -> None:
    """Run ``_PlayerGroup`` methods, received as (method name, *arguments). ``name`` is the prefix for room keys."""
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # A garbage collection here would look like server latency.
    gc.disable()

    async def run_commands() -> None:
        group = _PlayerGroup(port, dialect, name)
        with contextlib.suppress(EOFError):
            while True:
                command: tuple[Any, ...] = await asyncio.to_thread(pipe.recv)
                pipe.send(await getattr(group, command[0])(*command[1:]))

    uvloop.run(run_commands())

"""The child process of ``bench adapters``, which sends messages and measures the latency of those it receives."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import itertools
import time
from collections import Counter
from contextlib import suppress
from multiprocessing.connection import Connection

from loadtest.bench.adapters_setup import Message, Send, Setup

__all__ = ["Received", "Sent", "serve"]

_DELIVERY_TIMEOUT_SECONDS = 30.0


@dataclasses.dataclass(frozen=True, slots=True)
class Sent:
    """The duration of each send (including its transaction) and of the whole run, in seconds."""

    calls: list[float]
    seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class Received:
    """Delivery results. Latencies are in seconds, measured from the start of the send."""

    latencies: list[float]
    lost_or_repeated: int


class _Deliveries:
    def __init__(self, sockets: int) -> None:
        self._sockets = sockets
        self._numbers: Counter[tuple[int, int]] = Counter()
        """How often each (socket, message number) pair was delivered."""
        self._latencies: list[float] = []

    def add(self, socket: int, message: Message) -> None:
        self._numbers[socket, message["number"]] += 1
        self._latencies.append(time.monotonic() - message["at"])

    async def take(self, count: int) -> Received:
        """Wait until all sockets have ``count`` messages, and reset the counts."""
        deadline = time.monotonic() + _DELIVERY_TIMEOUT_SECONDS
        while len(self._latencies) < count * self._sockets and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        self._numbers.subtract(itertools.product(range(self._sockets), range(count)))
        received = Received(self._latencies, sum(map(abs, self._numbers.values())))
        self._numbers.clear()
        self._latencies = []
        return received


def serve(pipe: Connection, number: int) -> None:
    """Run the parent's commands, replying to each.

    A round starts with a ``Setup`` and ends with None. In between, the parent alternates between two messages: how many
    seconds to send for, and a list of how many messages each process sent.
    """
    with suppress(EOFError):
        while True:
            setup = pipe.recv()
            if isinstance(setup, Setup) and number < setup.processes:
                asyncio.run(_take_part(pipe, number, setup))
            pipe.send(None)


async def _take_part(pipe: Connection, number: int, setup: Setup) -> None:
    # Import lazily so that loadtest can start without these frameworks installed.
    from loadtest.bench import adapters_channels, adapters_socketio

    is_channels = setup.backend in adapters_channels.BACKENDS
    application = adapters_channels.application if is_channels else adapters_socketio.application
    deliveries = _Deliveries(setup.load.sockets)
    async with application(setup, number, deliveries.add) as send:
        # Rounds are so short that one full garbage collection over all imported modules would skew the result.
        gc.freeze()
        pipe.send("ready")
        while seconds := await asyncio.to_thread(pipe.recv):
            pipe.send(await _send_for(seconds, send, number, setup))
            counts = await asyncio.to_thread(pipe.recv)
            pipe.send(await deliveries.take(counts[number - 1]))


async def _send_for(seconds: float, send: Send, number: int, setup: Setup) -> Sent:
    """Send for ``seconds``, and at least once. At a fixed rate, the processes stagger their sends."""
    game = (number + 1) % setup.processes
    interval = 1 / setup.load.per_s if setup.load.per_s else 0.0
    await asyncio.sleep(interval * number / setup.processes)
    calls: list[float] = []
    started = time.monotonic()
    while not calls or time.monotonic() < started + seconds:
        at = time.monotonic()
        await send(game, {"type": "moved", "number": len(calls), "at": at, "player": "ann", "square": 4})
        calls.append(time.monotonic() - at)
        due = started + min(seconds, len(calls) * interval)
        await asyncio.sleep(due - time.monotonic())
    return Sent(calls, time.monotonic() - started)

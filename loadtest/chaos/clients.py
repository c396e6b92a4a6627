"""The client process of a chaos run. Its clients log everything they receive, and it is never killed.

``python -m loadtest.chaos.clients DIRECTORY NAME SEED [ACTIVITY ...]``

Most clients use Centrifugo's Python SDK, some of them through ``http_bridge``. Each subscribes to one ordinary and one
durable channel. They join at different times and occasionally go offline. Some get server-side subscriptions to the
channels listed in their tokens.

The process also runs clients that publish (``players``) and clients without an SDK (``pages``).

``calm`` is a marker file that appears when the faults have ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import centrifuge
from sqlalchemy import Engine, text
from sqlalchemy.exc import OperationalError

from loadtest.chaos.http_bridge import http_bridge
from loadtest.chaos.pages import PAGES, Page
from loadtest.chaos.players import PLAYERS, Player
from loadtest.chaos.sdk_client import SdkClient
from loadtest.chaos.shared import (
    BUSY_ROOMS,
    CALM,
    DURABLE,
    RECEIVED,
    TAPPED,
    TAPS,
    TOKENS,
    ActionLog,
    application_engine,
    stop_event,
)
from loadtest.harness.proxy import HOST
from zzol_relay.cli.logs import configure

__all__: list[str] = []

_ON_WEBSOCKETS = 12
_OVER_HTTP = ("http_stream", "sse", "sse", "http_stream")
"""The transport of each client that connects through the HTTP bridge."""
_MAX_DELAY = 1.0
_BY_SERVER = (6, 9, 15)
"""The clients with server-side subscriptions. All are multiples of 3, so they join the durable channel at its end."""


class _Listener(centrifuge.SubscriptionEventHandler):
    def __init__(self, log: ActionLog, name: str, channel: str) -> None:
        self._log, self._prefix, self._channel = log, f"{name} {channel}", channel
        self.has_loaded = False
        self._loadings = 0
        self._write("waits")

    async def on_subscribing(self, context: centrifuge.SubscribingContext) -> None:
        self._write(f"waits {context.code} {context.reason}")

    async def on_unsubscribed(self, context: centrifuge.UnsubscribedContext) -> None:
        self._write(f"waits {context.code} {context.reason}")

    async def on_error(self, context: centrifuge.SubscriptionErrorContext) -> None:
        self._write(f"error {context.error!r}")

    async def on_subscribed(self, context: centrifuge.SubscribedContext) -> None:
        position = context.stream_position
        assert position is not None
        if not context.recovered:
            known = position.offset if self._channel.startswith(f"{DURABLE}:") else "-"
            self._write(f"loads {context.data['sequence'] if context.data else known}")
        self._write(f"{'recovered' if context.recovered else 'subscribed'} {position.epoch} {position.offset}")

    async def on_publication(self, context: centrifuge.PublicationContext) -> None:
        # A player isn't told its tap's event ID, so taps are identified by their payload.
        id_ = context.pub.data if self._channel.startswith(f"{TAPS}:") else context.pub.tags["id"]
        self._write(f"got {id_} {context.pub.offset}")

    def loaded(self, position: centrifuge.StreamPosition) -> centrifuge.StreamPosition:
        self.has_loaded = True
        self._write(f"loads {position.offset}")
        return position

    async def load(
        self, read_position: Callable[[], Awaitable[centrifuge.StreamPosition]]
    ) -> centrifuge.StreamPosition:
        """Read a position for the ``get_state`` callback, and log it only if the SDK can still use it.

        If the connection drops during a call, the SDK calls again and discards the earlier call's result.
        """
        self._loadings += 1
        number = self._loadings
        position = await read_position()
        is_newest = number == self._loadings
        return self.loaded(position) if is_newest else position

    def _write(self, line: str) -> None:
        self._log.write(f"{self._prefix} {line}")


class _ServerListener(centrifuge.ClientEventHandler):
    def __init__(self, listeners: dict[str, _Listener]) -> None:
        self._listeners = listeners

    async def on_subscribing(self, context: Any) -> None:
        self._listeners[context.channel]._write("waits")

    async def on_unsubscribed(self, context: Any) -> None:
        await self.on_subscribing(context)

    async def on_subscribed(self, context: Any) -> None:
        await self._listeners[context.channel].on_subscribed(context)

    async def on_publication(self, context: Any) -> None:
        await self._listeners[context.channel].on_publication(context)


def _position(engine: Engine, channel: str) -> centrifuge.StreamPosition:
    """Read the position that a backend would send along with the state. Retry while the database is unavailable."""
    while True:
        with contextlib.suppress(OperationalError), engine.begin() as connection:
            offset, epoch = connection.execute(text("CALL zzol_position(:channel)"), {"channel": channel}).one()
            return centrifuge.StreamPosition(offset=int(offset), epoch=epoch)
        time.sleep(0.2)


async def _run_client(
    number: int, url: str, log: ActionLog, engine: Engine, rng: random.Random, calm: Path
) -> centrifuge.Client:
    """Run an SDK client until the faults have ended, and return it without disconnecting.

    A third of the clients join the durable channel at its end, a third at a position read from the database, and a
    third at its start.
    """

    async def wait(seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end and not calm.exists():
            await asyncio.sleep(0.1)

    async def get_state(channel: str) -> centrifuge.StreamPosition:
        if listeners[channel].has_loaded:
            # The hub rejected the client's position, as it does after the database loses commits.
            return await listeners[channel].load(lambda: asyncio.to_thread(_position, engine, channel))
        # Don't await anything in the first call. If the connection dropped meanwhile, the SDK would call again, and the
        # second load would look like data loss.
        return listeners[channel].loaded(position if number % 3 == 1 else centrifuge.StreamPosition(0, position.epoch))

    ordinary, durable = (f"{stream}:R{number % BUSY_ROOMS}" for stream in ("room", DURABLE))
    listeners = {channel: _Listener(log, f"client-{number}", channel) for channel in (ordinary, durable)}
    await wait(rng.uniform(0.0, 5.0))
    position = await asyncio.to_thread(_position, engine, durable)
    await wait(rng.uniform(0.0, 1.0))
    token = TOKENS.issue(f"client-{number}", channels=listeners, lifetime=86_400) if number in _BY_SERVER else ""
    client = SdkClient(url, _ServerListener(listeners), token=token, max_reconnect_delay=_MAX_DELAY, proxy=None)
    for channel, listener in () if token else listeners.items():
        state = get_state if channel == durable and number % 3 else None
        await client.new_subscription(channel, listener, max_resubscribe_delay=_MAX_DELAY, get_state=state).subscribe()
    while True:
        await client.connect()
        await wait(rng.uniform(0.5, 6.0))
        if calm.exists():
            return client
        await client.disconnect()
        # Sometimes stay offline for longer than the short retention period.
        await wait(rng.uniform(0.0, 8.0 if rng.random() < 0.3 else 1.0))


async def _run_page(
    number: int, page: Page, http: aiohttp.ClientSession, engine: Engine, rng: random.Random, calm: Path
) -> None:
    """Run a page until canceled. Every other page starts from a position read from the database."""
    await asyncio.sleep(rng.uniform(0.0, 3.0))
    if number % 2:
        position = await asyncio.to_thread(_position, engine, page.durable_channel)
        page.start_from(position.offset, position.epoch)
    await page.run(http, rng, calm)


async def _main(directory: str, name: str, seed: str, *activities: str) -> None:
    configure("warning", json=False)
    stop = stop_event()
    log, engine, calm = ActionLog(Path(directory, RECEIVED)), application_engine(), Path(directory, CALM)
    tapped = ActionLog(Path(directory, TAPPED))
    actions = ActionLog(Path(directory, f"{name}.actions"))
    players = [Player(number, log, tapped, _Listener) for number in range(PLAYERS if "taps" in activities else 0)]
    http = aiohttp.ClientSession(
        f"http://{HOST}:{os.environ['CHAOS_HTTP_PORT']}",
        connector=aiohttp.TCPConnector(force_close=True),
        timeout=aiohttp.ClientTimeout(total=None),
    )
    async with http, http_bridge(http, actions) as bridge:
        urls = [f"ws://{HOST}:{os.environ['CHAOS_PORT']}"] * _ON_WEBSOCKETS
        urls += [f"{bridge}/{transport}" for transport in _OVER_HTTP]
        print("ready", flush=True)
        endless = []
        for number in range(PAGES):
            rng = random.Random(f"{seed} page {number}")
            endless.append(asyncio.create_task(_run_page(number, Page(number, log, actions), http, engine, rng, calm)))
        async with asyncio.TaskGroup() as tasks:
            for player in players:
                tasks.create_task(player.run(random.Random(f"{seed} {player.name}"), calm, stop))
            clients = [
                tasks.create_task(_run_client(number, url, log, engine, random.Random(f"{seed} {number}"), calm))
                for number, url in enumerate(urls)
            ]
        await asyncio.to_thread(stop.wait)
        for task in endless:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        for client in clients:
            await client.result().disconnect()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))

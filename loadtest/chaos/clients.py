"""A process of a chaos run: clients of Centrifugo's Python SDK, which write down all they get. It is never killed.

``python -m loadtest.chaos.clients DIRECTORY NAME SEED [ACTIVITY ...]``

Each is in one ordinary and one durable channel. They come at different times, and go offline now and then.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from pathlib import Path

import centrifuge
from sqlalchemy import Engine, text

from loadtest.chaos.shared import BUSY_ROOMS, CALM, DURABLE, RECEIVED, ActionLog, application_engine, stop_event
from loadtest.proxy import HOST
from zzol_relay.cli.logs import configure

__all__: list[str] = []

_CLIENTS = 12
_MAX_DELAY = 1.0


class _Listener(centrifuge.SubscriptionEventHandler):
    def __init__(self, log: ActionLog, name: str, channel: str) -> None:
        self._log, self._prefix, self._channel = log, f"{name} {channel}", channel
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
        self._write(f"got {context.pub.tags['id']} {context.pub.offset}")

    def loaded(self, position: centrifuge.StreamPosition) -> centrifuge.StreamPosition:
        self._write(f"loads {position.offset}")
        return position

    def _write(self, line: str) -> None:
        self._log.write(f"{self._prefix} {line}")


def _position(engine: Engine, channel: str) -> centrifuge.StreamPosition:
    with engine.begin() as connection:
        offset, epoch = connection.execute(text("CALL zzol_position(:channel)"), {"channel": channel}).one()
    return centrifuge.StreamPosition(offset=int(offset), epoch=epoch)


def _make_client(number: int, log: ActionLog, engine: Engine) -> centrifuge.Client:
    """A third join the durable channel at its end, a third at a position from the database, a third at its start."""
    url, name = f"ws://{HOST}:{os.environ['CHAOS_PORT']}", f"client-{number}"
    client = centrifuge.Client(url, max_reconnect_delay=_MAX_DELAY, proxy=None)
    ordinary, durable = (f"{stream}:R{number % BUSY_ROOMS}" for stream in ("room", DURABLE))
    listener = _Listener(log, name, durable)

    async def get_state(channel: str) -> centrifuge.StreamPosition:
        position = await asyncio.to_thread(_position, engine, channel)
        return listener.loaded(position if number % 3 == 1 else centrifuge.StreamPosition(0, position.epoch))

    client.new_subscription(ordinary, _Listener(log, name, ordinary), max_resubscribe_delay=_MAX_DELAY)
    state = get_state if number % 3 else None
    client.new_subscription(durable, listener, max_resubscribe_delay=_MAX_DELAY, get_state=state)
    return client


async def _come_and_go(client: centrifuge.Client, rng: random.Random, calm: Path) -> None:
    """Returns when the chaos is over, and leaves the client online."""

    async def wait(seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end and not calm.exists():
            await asyncio.sleep(0.1)

    await wait(rng.uniform(0.0, 5.0))
    for subscription in client.subscriptions().values():
        await subscription.subscribe()
    while True:
        await client.connect()
        await wait(rng.uniform(0.5, 6.0))
        if calm.exists():
            return
        await client.disconnect()
        # Sometimes for longer than the short retention.
        await wait(rng.uniform(0.0, 8.0 if rng.random() < 0.3 else 1.0))


async def _main(directory: str, name: str, seed: str, *_: str) -> None:
    configure("warning", json=False)
    stop = stop_event()
    log, engine = ActionLog(Path(directory, RECEIVED)), application_engine()
    clients = [_make_client(number, log, engine) for number in range(_CLIENTS)]
    print("ready", flush=True)
    async with asyncio.TaskGroup() as tasks:
        for number, client in enumerate(clients):
            tasks.create_task(_come_and_go(client, random.Random(f"{seed} {number}"), Path(directory, CALM)))
    await asyncio.to_thread(stop.wait)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))

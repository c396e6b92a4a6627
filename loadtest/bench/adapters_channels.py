"""The Channels application for ``bench adapters``. As under ASGI, a single event loop owns the Redis connections."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from channels.layers import get_channel_layer
from django.db import connection, transaction

from loadtest.bench.adapters_setup import Message, Send, Setup
from loadtest.harness.django_setup import database_entry, using_django

__all__ = ["BACKENDS", "application"]

_OURS = "zzol_relay.django.channels.ChannelLayer"
BACKENDS = {
    "core": "channels_redis.core.RedisChannelLayer",
    "pubsub": "channels_redis.pubsub.RedisPubSubChannelLayer",
    "layer": _OURS,
    "grouped": _OURS,
}
_STREAM = "sockets"


@asynccontextmanager
async def application(setup: Setup, game: int, on_message: Callable[[int, Message], None]) -> AsyncIterator[Send]:
    """Open the sockets of ``game`` and yield a send function. Each socket is a task that waits in ``receive()``."""
    stack = ExitStack()
    await sync_to_async(_configure)(stack, setup)
    layer = get_channel_layer()
    readers = []

    async def read(socket: int, channel: str) -> None:
        while True:
            on_message(socket, await layer.receive(channel))

    async def send(to: int, message: Message) -> None:
        await layer.group_send(f"game-{to}", message)

    def commit(to: int, message: Message) -> None:
        notify = functools.partial(async_to_sync(send), to, message)
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("UPDATE bench_game SET moves = moves + 1 WHERE id = %s", [to])
            if BACKENDS[setup.backend] == _OURS:
                notify()
            else:
                transaction.on_commit(notify)

    try:
        for socket in range(setup.load.sockets):
            channel = await layer.new_channel()
            await layer.group_add(f"game-{game}", channel)
            readers.append(asyncio.create_task(read(socket, channel)))
        yield sync_to_async(commit) if setup.load.commits else send
    finally:
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)
        await layer.flush()
        await sync_to_async(stack.close)()


def _configure(stack: ExitStack, setup: Setup) -> None:
    config: dict[str, Any] = {"stream": _STREAM}
    if setup.backend == "grouped":
        config["order"] = "group"
    elif setup.backend != "layer":
        # With the defaults, redis-py 8 times out on idle reads, and channels_redis drops messages at peak load.
        host = {"address": setup.redis_url, "socket_timeout": None}
        config = {"hosts": [host], "prefix": setup.prefix, "capacity": 100_000}
    settings = using_django(
        {"default": database_entry(setup.database_url)},
        CHANNEL_LAYERS={"default": {"BACKEND": BACKENDS[setup.backend], "CONFIG": config}},
        ZZOL_RELAY={"streams": [_STREAM], "redis_url": setup.redis_url},
    )
    stack.enter_context(settings)

"""Trims streams with ``groups=True`` for consumers in other languages. Consumers in Python trim their own."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable

from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import LoopFailed, Observer
from zzol_relay.settings import Settings, Stream
from zzol_relay.streams import scripts
from zzol_relay.streams.connection import AsyncClient
from zzol_relay.streams.keys import ShardKeys, stream_keys
from zzol_relay.streams.redis_errors import describe
from zzol_relay.streams.tasks import end_tasks

__all__ = ["trimming"]

_log = get_logger("zzol_relay.streams")


@contextlib.asynccontextmanager
async def trimming(settings: Settings, streams: Iterable[Stream], observe: Observer) -> AsyncIterator[None]:
    """While the block runs, delete entries that are older than the retention and that every group has handled."""
    tasks = [
        asyncio.create_task(_keep_trimmed(settings, stream, observe), name="zzol-relay-trimmer")
        for stream in streams
        if stream.groups and stream.retention
    ]
    try:
        yield
    finally:
        await end_tasks(tasks)


async def _keep_trimmed(settings: Settings, stream: Stream, observe: Observer) -> None:
    interval = min(max(stream.retention / 2, 0.1), 30.0)
    while True:
        await asyncio.sleep(interval)
        for key in stream_keys(settings.key_prefix, stream.name, stream.shards):
            try:
                await _trim(settings, key, stream.retention)
            except Exception as error:
                _log.warning("could not trim a stream", extra={"stream_key": key, "error": describe(error)})
                observe(LoopFailed("trimmer", describe(error), interval))


async def _trim(settings: Settings, key: str, retention: float) -> None:
    with contextlib.closing(AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)) as client:
        (more,) = await client.execute(("XRANGE", key, "-", "+", "COUNT", 1))
        command = ("EVAL", scripts.TRIM, 2, key, ShardKeys(key).shard, round(retention * 1000))
        while more:
            ((more, _),) = await client.execute(command)

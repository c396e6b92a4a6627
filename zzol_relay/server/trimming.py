"""Trim streams with ``groups=True`` on behalf of non-Python consumers. Python consumers trim their own streams.

*Bookmarks* are the consumer groups' committed offsets, and ``known`` is each shard's state as last stored in the
database. Both are cached so that trimming can continue during a database outage.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from zzol_relay.app.internals import process_of
from zzol_relay.app.relay import Relay
from zzol_relay.base.background.loops import LoopHealth
from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.telemetry import Observer
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.groups import GroupStore
from zzol_relay.recovery.losses.shard_state import ShardState

_log = get_logger("zzol_relay.streams")


@contextlib.asynccontextmanager
async def trimming(relay: Relay, observe: Observer) -> AsyncIterator[None]:
    """While the block runs, delete entries that are past the retention period and that every group has handled.

    The relay must have the ``database_url`` setting.
    """
    database = Database(relay.settings.database_url, relay.settings, observe)
    supervisor = process_of(relay).supervisor
    is_running = True
    tasks = [
        supervisor.start_task(
            _keep_trimmed(relay, stream, database, observe),
            name="zzol-relay-trimmer",
            is_needed=lambda task: is_running,
        )
        for stream in relay.streams.values()
        if stream.groups and stream.retention
    ]
    try:
        yield
    finally:
        is_running = False
        await end_tasks(tasks)
        database.dispose()


async def _keep_trimmed(relay: Relay, stream: Stream, database: Database, observe: Observer) -> None:
    interval = min(max(stream.retention / 2, 0.1), 30.0)
    store = GroupStore(database, stream.name)
    thread = ThreadPool("trimmer")
    known: dict[str, ShardState] = {}
    bookmarks: dict[str, dict[str, str]] = {}
    health_by_key: dict[str, LoopHealth] = {}
    while True:
        await asyncio.sleep(interval)
        for key in stream_keys(relay.settings.key_prefix, stream.name, relay.streams[stream.name].shards):
            if key not in health_by_key:
                health_by_key[key] = LoopHealth(
                    "trimmer", _log, observe, retry_delays=(interval, interval), explain=format_error
                )
            group = Group(process_of(relay).gated_settings, key, "")
            try:
                try:
                    known[key] = await thread.run(store.known, key)
                    bookmarks[key] = await thread.run(store.bookmarks, key)
                except Exception:
                    # Use the cached state: direct events keep arriving during a database outage and could fill Redis.
                    if key not in known:
                        raise
                if retention := process_of(relay).database.effective_settings.retention_of(stream):
                    await group.trim(retention, known[key], bookmarks.get(key))
            except Exception as error:
                health_by_key[key].failed(error, retry_in=interval, stream_key=key)
            else:
                health_by_key[key].recovered(stream_key=key)
            finally:
                await group.close()

"""Makes snapshots for the hub from the application's tables. See ``Relay.snapshot``.

A snapshot is a channel's state with the position from which a client follows its events. In a ``Reading``, ``recorded``
is the channel's last sequence in the outbox, and ``handled`` the last that the consumer has processed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from zzol_relay import hub as hubs
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.pool_share import PoolShare
from zzol_relay.base.database.connections.pools import protect_pool
from zzol_relay.base.database.connections.tcp_limits import checking_out, prepare_pool
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import key_among
from zzol_relay.hub.redis.history import handled_until
from zzol_relay.hub.sql.snapshots import Reading, read_at_one_moment

_THREADS = 16


class Snapshots:
    """Reads through ``engine``, within ``share``: the relay's quota of the application's connection pool."""

    def __init__(self, engine: Engine | AsyncEngine, tables: Tables, settings: Settings, share: PoolShare) -> None:
        self._engine = engine
        self._tables = tables
        self._settings = settings
        self._share = share
        self._threads = ThreadPool("snapshot", _THREADS)

    async def take(
        self, keys: Sequence[str], channel: str, read: Callable[[Session], Any], consumer: str | None
    ) -> hubs.Snapshot:
        """Read a snapshot of the channel. ``keys`` are the shards of its stream."""

        def read_all(connection: Connection) -> Reading:
            return read_at_one_moment(connection, self._tables, channel, consumer, read)

        if consumer is None:
            reading = await self._with_connection(read_all)
            return hubs.Snapshot(reading.state, sequence=reading.recorded)

        # Ask Redis first: a consumer commits before it acknowledges, so the tables have all that it has acknowledged.
        acknowledged = await handled_until(self._settings, key_among(keys, channel), consumer)
        reading = await self._with_connection(read_all)
        if isinstance(reading.state, hubs.Snapshot):
            # The sequence too, because a repair gives new entry ids to events that the consumer has handled.
            entry_id = max(acknowledged, reading.state.id or "0-0", key=entry_order)
            return hubs.Snapshot(reading.state.data, entry_id, reading.handled)
        # If the consumer has caught up with this channel, its lag in other channels does not matter.
        is_up_to_date = reading.handled == reading.recorded
        return hubs.Snapshot(reading.state, None if is_up_to_date else acknowledged, reading.handled)

    async def _with_connection(self, work: Callable[[Connection], Reading]) -> Reading:
        engine = self._engine
        timeout = self._settings.database_timeout
        protect_pool(engine)
        if isinstance(engine, AsyncEngine):
            prepare_pool(engine.sync_engine)
            async with self._share.async_slot(for_snapshot=True), AsyncExitStack() as stack:
                with checking_out(timeout):
                    connection = await stack.enter_async_context(engine.connect())
                return await connection.run_sync(work)

        def on_thread() -> Reading:
            with self._share.slot(for_snapshot=True):
                with checking_out(timeout):
                    connection = engine.connect()
                with connection:
                    return work(connection)

        prepare_pool(engine)
        return await self._threads.run(on_thread)

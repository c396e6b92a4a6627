"""Build snapshots for the hub from the application's tables. See ``Relay.snapshot``.

A snapshot is a channel's state, plus the position from which a client should follow its events. In a ``Reading``,
``recorded`` is the channel's last sequence number in the outbox, and ``handled`` is the last one the consumer has
processed.

A consumer may take up to a second to acknowledge events that it ignores. Since those events don't change any state, a
snapshot counts them as handled as soon as the consumer has read them. Otherwise a new subscriber would receive events
from before it joined.
"""

from __future__ import annotations

import functools
import inspect
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, closing
from typing import Any, TypeVar, cast

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from zzol_relay import hub as hubs
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.background.user_code import call_contained
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.application.pool_share import PoolShare
from zzol_relay.base.database.connections.application.pools import protect_pool
from zzol_relay.base.database.connections.application.tcp_limits import checking_out, prepare_pool
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.announcements import TypeCache
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.entry_ids import entry_order, id_before
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import key_among
from zzol_relay.hub.redis.consumer_progress import read_entries, read_progress
from zzol_relay.hub.rooms.snapshot import RecordedSnapshot
from zzol_relay.hub.sql.consumer_types import read_declarations
from zzol_relay.hub.sql.snapshots import Reading, read_at_one_moment

T = TypeVar("T")

_THREADS = 16


class Snapshots:
    """Reads snapshots through ``engine``. ``share`` is the relay's quota of the application's connection pool."""

    def __init__(self, engine: Engine | AsyncEngine, tables: Tables, settings: Settings, share: PoolShare) -> None:
        self._engine = engine
        self._tables = tables
        self._settings = settings
        self._share = share
        self._threads = ThreadPool("snapshot", _THREADS)
        self._types: dict[tuple[str, str], TypeCache] = {}

    async def take(
        self, keys: Sequence[str], channel: str, read: Callable[[Any], Any], consumer: str | None
    ) -> hubs.Snapshot:
        """Read a snapshot of the channel. ``keys`` are the Redis keys of its stream's shards."""
        began = time.monotonic()
        read = functools.partial(self._read_state, read)

        def read_all(connection: Connection) -> Reading:
            return read_at_one_moment(connection, self._tables, channel, consumer, read)

        if consumer is None:
            reading = await self._with_connection(read_all)
            return RecordedSnapshot.read_at(began, reading.state, None, reading.recorded)

        key = key_among(keys, channel)
        # Read Redis before the database. A consumer commits before it acknowledges, so the tables will then reflect
        # every entry that Redis reported as acknowledged.
        with self._redis(key) as client:
            progress = await read_progress(client, key, consumer)

        reading = await self._with_connection(read_all)
        state = reading.state if isinstance(reading.state, hubs.Snapshot) else hubs.Snapshot(reading.state)
        entry_id = max(progress.acknowledged, state.id or "0-0", key=entry_order)
        if progress.pending and not _is_up_to_date(reading):

            async def is_ignored(entry: Entry) -> bool:
                arrived_at = progress.delivered_at.get(entry.id)
                return arrived_at is not None and not await self._may_handle(channel, consumer, entry.type, arrived_at)

            later = [each for each in progress.pending if entry_order(each) > entry_order(entry_id)]
            with self._redis(key) as client:
                async with aclosing(read_entries(client, key, later)) as entries:
                    needed, handled = await _skip_ignored(entries, channel, is_ignored, reading.handled)
            reading = reading._replace(handled=handled)
            entry_id = max(entry_id, id_before(needed) if needed else progress.until, key=entry_order)
        # A consumer that is ahead of the outbox got its number from a direct event, so the number covers those too.
        if reading.handled > reading.recorded:
            return hubs.Snapshot(state.data, entry_id, reading.handled)
        # Include the sequence number too, because repairing Redis data loss gives already handled events new entry IDs.
        return RecordedSnapshot.read_at(
            began, state.data, None if _is_up_to_date(reading) else entry_id, reading.handled
        )

    async def _may_handle(self, channel: str, consumer: str, type_: str, arrived_at: float) -> bool:
        stream = channel.partition(":")[0]
        read = functools.partial(read_declarations, tables=self._tables, stream=stream, consumer=consumer)
        types = self._types.setdefault((stream, consumer), TypeCache(read))
        cached = types.cached(type_, arrived_at)
        return await self._with_connection(lambda each: types.load(each, type_)) if cached is None else cached

    def _read_state(self, read: Callable[[Any], Any], session: Session) -> Any:
        state = read(session)
        if inspect.iscoroutine(state):
            # Only the result shows that a lambda is async. The coroutine hasn't begun, so start over.
            state.close()
            if isinstance(self._engine, AsyncEngine):
                state = await_(read(AsyncSession(sync_session_class=cast(Any, lambda **options: session))))
        if inspect.isawaitable(state):
            raise ConfigurationError(
                "read must be a plain def that returns the state. It may be an async def only if the relay has an"
                " AsyncEngine, and must then await its queries"
            )
        return state

    def _redis(self, key: str) -> closing[AsyncClient]:
        return closing(AsyncClient(self._settings.redis_url, timeout=self._settings.redis_timeout, key=key))

    async def _with_connection(self, work: Callable[[Connection], T]) -> T:
        engine = self._engine
        timeout = self._settings.database_timeout
        protect_pool(engine)
        if isinstance(engine, AsyncEngine):
            prepare_pool(engine.sync_engine)
            async with self._share.async_slot(for_snapshot=True), AsyncExitStack() as stack:
                with checking_out(timeout):
                    connection = await stack.enter_async_context(engine.connect())
                return await connection.run_sync(work)

        def on_thread() -> T:
            with self._share.slot(for_snapshot=True):
                with checking_out(timeout):
                    connection = engine.connect()
                with connection:
                    return work(connection)

        prepare_pool(engine)
        return await self._threads.run(call_contained, on_thread)


def _is_up_to_date(reading: Reading) -> bool:
    """Return whether the consumer has caught up with a channel of recorded events, even if it lags in others."""
    return reading.handled == reading.recorded and not isinstance(reading.state, hubs.Snapshot)


async def _skip_ignored(
    pending: AsyncIterable[Entry], channel: str, is_ignored: Callable[[Entry], Awaitable[bool]], handled: int
) -> tuple[str | None, int]:
    """Skip the channel's leading entries that the consumer ignores or has already handled.

    Return the ID of the first entry that the state may not reflect (or None), and the last sequence number before it
    that counts as handled.
    """
    room = channel.partition(":")[2]
    async for entry in pending:
        if entry.key != room:
            continue
        sequence = entry.sequence
        if sequence is not None and sequence <= handled and not entry.replayed:
            continue
        follows_gap = sequence is not None and sequence > handled + 1
        if follows_gap or not await is_ignored(entry):
            return entry.id, handled
        handled = max(handled, sequence or 0)
    return None, handled

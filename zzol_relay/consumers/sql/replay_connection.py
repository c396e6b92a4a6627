"""The database connection that holds the locks of a task's or webhook's replay while its call is in flight."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from sqlalchemy import Connection, select
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.untraced import untraced

T = TypeVar("T")

_PING_SECONDS = 2.0
"""The keepalive interval. The server ends the relay's transactions if they stay idle (see ``limits_of_relay``)."""
_MAX_IDLE_SECONDS = 60.0


class ReplayConnection:
    """A lazily opened connection, detached from the relay's pool so that a slow backend can't exhaust the pool."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._thread = ResilientExecutor("webhook-replay")
        self._connection: Connection | None = None
        self._driver: Any = None
        self._used_at = 0.0

    async def run(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in the open transaction, or begin one. An error closes the connection."""
        return await asyncio.wrap_future(self._thread.submit(self._run, work))

    async def rollback(self) -> None:
        if self._in_transaction():
            await self.run(Connection.rollback)

    async def hold_during(self, request: Callable[[], Awaitable[T]]) -> T:
        """Await ``request`` while keeping the transaction alive, if one is open.

        If the connection fails, the transaction is rolled back but the request continues.
        """
        pings = start_task(self._keep_alive(), name="zzol-relay-webhook-replay")
        try:
            return await request()
        finally:
            pings.cancel()

    def close(self) -> None:
        if self._connection is not None:
            self._thread.submit(self._close)

    def stop(self) -> None:
        """Shut down permanently. The connection is closed once any running statement has finished."""
        # Executors reject new work during interpreter shutdown, but exiting closes the connection anyway.
        with suppress(RuntimeError):
            self._thread.submit(self._close)
        self._thread.shutdown(wait=False)

    async def _keep_alive(self) -> None:
        with suppress(SQLAlchemyError):
            while True:
                await asyncio.sleep(_PING_SECONDS)
                await asyncio.wrap_future(self._thread.submit(self._ping))

    def _ping(self) -> None:
        if self._in_transaction():
            self._run(lambda connection: connection.scalar(select(1)))

    def _in_transaction(self) -> bool:
        connection = self._connection
        return connection is not None and connection.in_transaction()

    def _run(self, work: Callable[[Connection], T]) -> T:
        if time.monotonic() - self._used_at > _MAX_IDLE_SECONDS:
            self._close()
        try:
            with untraced():
                if self._connection is None:
                    self._connection = self._database.engine.connect()
                    self._connection.detach()
                    self._driver = self._connection.connection.dbapi_connection
                if not self._connection.in_transaction():
                    # SQLAlchemy doesn't notice statements that run on the driver, and would never release their locks.
                    self._connection.begin()
                return work(self._connection)
        except BaseException:
            self._close()
            raise
        finally:
            self._used_at = time.monotonic()

    def _close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(SQLAlchemyError):
                connection.close()
            # SQLAlchemy drops an invalidated, detached connection without closing it, so its locks would remain.
            with suppress(Exception):
                self._driver.close()
            self._driver = None


def is_resharded(connection: Connection, tables: Tables, stream: str, shards: int) -> bool:
    """Return whether the stream has been resharded to a shard count other than ``shards``."""
    c = tables.layout.c
    changed = select(c.name).where(c.name == stream, c.resharded != 0, c.shards != shards)
    return connection.scalar(changed) is not None

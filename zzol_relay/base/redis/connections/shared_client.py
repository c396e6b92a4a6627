"""Let many callers share one asyncio connection for their non-blocking commands."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable
from typing import Any

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.async_client import AsyncClient, Command, results_of
from zzol_relay.base.redis.connections.cluster import cluster_url

_CLOSED = "the connection to Redis was closed"


class SharedClient:
    """Like ``AsyncClient``, but all the calls that are waiting share the next round trip. Not thread-safe.

    A call therefore waits for at most one round trip or timeout before its own. A separate task uses the connection, so
    a caller that is canceled or gets an error reply doesn't affect the others. A timeout does, so keep replies small.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._waiting: dict[asyncio.Future[list[Any]], tuple[Command, ...]] = {}
        self._sender: asyncio.Task[None] | None = None

    async def execute(self, *commands: Command) -> list[Any]:
        outcome: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._waiting[outcome] = commands
        if self._sender is None or self._sender.done():
            self._sender = start_task(self._send_waiting(), name="zzol-relay-redis-sender")
        try:
            return results_of(await outcome)
        finally:
            self._waiting.pop(outcome, None)

    async def close(self) -> None:
        if self._sender is not None and not self._sender.done():
            await end_tasks([self._sender])
        self._client.close()
        _fail(self._waiting, BrokerUnavailableError(_CLOSED))

    async def _send_waiting(self) -> None:
        while calls := self._waiting:
            self._waiting = {}
            failure: Exception = BrokerUnavailableError(_CLOSED)
            try:
                replies = iter(await self._client.ask(*itertools.chain(*calls.values())))
                for outcome, commands in calls.items():
                    own = list(itertools.islice(replies, len(commands)))
                    if not outcome.done():
                        outcome.set_result(own)
            except Exception as error:
                failure = error
            finally:
                _fail(calls, failure)


class SharedClients:
    """Holds one client for all keys. In a cluster, it holds one for each key, because keys can move between nodes."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._clients: dict[str, SharedClient] = {}

    def of(self, key: str) -> SharedClient:
        url = self._settings.redis_url
        key = "" if cluster_url(url) is None else key
        if key not in self._clients:
            self._clients[key] = SharedClient(AsyncClient(url, timeout=self._settings.redis_timeout, key=key))
        return self._clients[key]

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()


def _fail(outcomes: Iterable[asyncio.Future[list[Any]]], failure: Exception) -> None:
    for outcome in outcomes:
        if not outcome.done():
            outcome.set_exception(failure)

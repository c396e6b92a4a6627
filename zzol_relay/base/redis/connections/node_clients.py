"""Keep one asyncio connection per server, so that an unresponsive node blocks only work on its own keys."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, TypeVar

from redis.exceptions import RedisError

from zzol_relay.base.background.tasks import LoopLocal, end_tasks, start_task
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.redis.connections.async_client import AsyncClient, Command
from zzol_relay.base.redis.connections.cluster import ClusterNodes, cluster_url, slot_of
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.connections.gate import gate_of, with_gate
from zzol_relay.base.redis.connections.url import Address

T = TypeVar("T")


class NodeClients:
    """Holds one client per server address. Methods raise ``BrokerError`` on failure.

    Without Redis Cluster, the address is always None. In a cluster, None stands for hash slots that no node serves.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._url = cluster_url(settings.redis_url)
        self._nodes = None if self._url is None else ClusterNodes(self._url, settings.redis_timeout)
        self.cluster = self._nodes is not None
        self._thread = ThreadPool("cluster")
        self._clients: dict[Address | None, AsyncClient] = {}
        self._stale = True
        self._refresh_lock = LoopLocal(asyncio.Lock)

    async def split(self, keys: Iterable[str]) -> dict[Address | None, list[str]]:
        """Group keys by server, preserving their order."""
        keys = list(keys)
        if self._nodes is None:
            return {None: keys} if keys else {}
        # If another caller is refreshing the slot map, use the old map, since the refresh may be stuck on a hung node.
        can_go_on = self._refresh_lock.get().locked() and bool(self._nodes.slots.ranges)
        if self._stale and not can_go_on:
            async with self._refresh_lock.get():
                if self._stale:
                    await self._refresh_slots(self._nodes)
        found: dict[Address | None, list[str]] = {}
        for key in keys:
            found.setdefault(self._nodes.slots.primary(slot_of(key)), []).append(key)
        return found

    async def run(self, node: Address | None, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Send the commands to ``node``, and return their replies. An error reply raises ``BrokerError``.

        ``wait`` is added to the timeout, in seconds.
        """
        try:
            return await self._client(node).run(*commands, wait=wait)
        except BrokerError:
            self._stale = True
            raise

    async def run_at(self, key: str, *commands: Command) -> list[Any]:
        """Run the commands on the server that holds ``key``."""
        (node,) = await self.split([key])
        return await self.run(node, *commands)

    def close(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    async def _refresh_slots(self, nodes: ClusterNodes) -> None:
        nodes.refresh()
        try:
            primaries = await self._thread.run(nodes.primaries)
        except RedisError as error:
            raise BrokerUnavailableError(f"Redis cannot be reached: {describe(error)}") from error
        self._stale = False
        for gone in self._clients.keys() - set(primaries):
            self._clients.pop(gone).close()

    def _client(self, node: Address | None) -> AsyncClient:
        if node not in self._clients:
            if self._url is not None and node is None:
                raise BrokerUnavailableError("no node of the cluster holds the slot")
            url = self._settings.redis_url
            if self._url is not None:
                url = with_gate(self._url.node(node), gate_of(url))
            self._clients[node] = AsyncClient(url, timeout=self._settings.redis_timeout)
        return self._clients[node]


class NodeTasks(Generic[T]):
    """Runs at most one task per server at a time."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: dict[Address | None, asyncio.Task[T]] = {}

    def start(
        self, keys: dict[Address | None, list[str]], work: Callable[[Address | None, list[str]], Coroutine[Any, Any, T]]
    ) -> list[asyncio.Task[T]]:
        """Start ``work`` for each server that has no running or uncollected task. Return the new tasks."""
        idle = [node for node in keys if node not in self._tasks]
        for node in idle:
            self._tasks[node] = start_task(work(node, keys[node]), name=self._name)
        return [self._tasks[node] for node in idle]

    async def wait_for_any(self, timeout: float) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

    def collect(self) -> tuple[list[T], BaseException | None]:
        """Remove the finished tasks. Return the successful results and the first exception, if any."""
        ended = [self._tasks.pop(node) for node, task in tuple(self._tasks.items()) if task.done()]
        results = []
        first_error = None
        for task in ended:
            error = task.exception()
            if error is None:
                results.append(task.result())
            elif first_error is None:
                first_error = error
        return results, first_error

    async def stop(self) -> None:
        self.collect()
        tasks = tuple(self._tasks.values())
        self._tasks = {}
        await end_tasks(tasks)

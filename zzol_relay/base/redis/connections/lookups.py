"""Find the server for an asyncio connection, with one query for all connections that open at the same time.

Every shard connects at once on startup and after a failover. With TLS, each query to a Sentinel or cluster node loads
the CA certificates, so a separate query for each connection would take longer than the timeout.
"""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable
from typing import Generic, TypeVar

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.redis.connections.cluster import ClusterNodes, SlotMap, slot_of
from zzol_relay.base.redis.connections.sentinel import Primary
from zzol_relay.base.redis.connections.url import Address, RedisUrl

T = TypeVar("T", Address, SlotMap)


class SharedQuery(Generic[T]):
    """Runs a blocking query in a thread. Calls that overlap it get its result. Usable from any event loop."""

    def __init__(self, query: Callable[[], T]) -> None:
        self._query: Callable[[], T] = query
        self._thread = ThreadPool("locate")
        self._finished = 0
        self._outcome: T | str = ""
        """The last query's result, or its error message."""

    async def run(self) -> T:
        """Return the result of a query that finishes after this call began. Raises ``RedisError``."""
        return await self._thread.run(self._run, self._finished)

    def _run(self, finished_at_call: int) -> T:
        if self._finished == finished_at_call:
            try:
                self._outcome = self._query()
            except RedisError as error:
                self._outcome = str(error)
            self._finished += 1
        if isinstance(self._outcome, str):
            raise RedisConnectionError(self._outcome)
        return self._outcome


_slot_queries: weakref.WeakValueDictionary[tuple[RedisUrl, float, int], SharedQuery[SlotMap]]
_slot_queries = weakref.WeakValueDictionary()
"""The values are weak so that a cluster's known nodes are forgotten along with its last client."""


@functools.lru_cache(maxsize=32)
def primary_query(primary: Primary) -> SharedQuery[Address]:
    """Return the shared query for the address of a Sentinel-managed primary."""
    return SharedQuery(primary.discover)


def slot_query(url: RedisUrl, timeout: float) -> SharedQuery[SlotMap]:
    """Return the shared query for a cluster's slot map."""
    nodes = ClusterNodes(url, timeout)

    def query() -> SlotMap:
        nodes.refresh()
        nodes.primaries()
        return nodes.slots

    # A forked process needs its own query, because it may have inherited the lock of ``nodes`` while it was held.
    return _slot_queries.setdefault((url, timeout, os.getpid()), SharedQuery(query))


async def node_of(key: str, slots: SharedQuery[SlotMap]) -> Address:
    """Return the cluster node that holds ``key``. Raises ``RedisError`` if no node responds or none holds the key."""
    slot_map = await slots.run()
    address = slot_map.primary(slot_of(key))
    if address is None:
        raise RedisConnectionError(f"no node of the cluster holds the slot of {key}")
    return address

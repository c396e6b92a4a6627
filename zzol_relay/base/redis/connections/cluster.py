"""Route keys to the server that holds them: a single server, or one of a Redis Cluster's primaries.

We avoid the redis-py cluster client because, as of 8.1, it resends a pipeline when a reply is lost, even with retries
disabled. Three XADDs can then produce six entries. Its pipelines also reject ``evalsha()``.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any

import redis
from redis.crc import key_slot
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError

from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.connections.gate import gate_of, with_gate
from zzol_relay.base.redis.connections.sync_client import OnConnect, connect, exchange
from zzol_relay.base.redis.connections.url import Address, RedisUrl, read_url


@dataclasses.dataclass(frozen=True, slots=True)
class SlotMap:
    """Maps hash slots to primaries. Each range is a (first slot, last slot, address) tuple."""

    ranges: tuple[tuple[int, int, Address], ...] = ()

    @classmethod
    def from_reply(cls, reply: Any, asked: Address) -> SlotMap:
        """Parse a CLUSTER SLOTS reply from node ``asked``, using that node's host wherever the host is unknown."""
        ranges = []
        for first, last, (host, port, *_), *_ in reply:
            name = host.decode() if isinstance(host, bytes) else host or ""
            if name in ("", "?"):
                name = asked[0]
            address = (name, int(port))
            ranges.append((int(first), int(last), address))
        return cls(tuple(sorted(ranges)))

    @property
    def primaries(self) -> tuple[Address, ...]:
        """The distinct primaries that hold at least one slot."""
        return tuple(dict.fromkeys(address for _, _, address in self.ranges))

    def primary(self, slot: int) -> Address | None:
        """Return the primary that holds a slot, or None."""
        return next((address for first, last, address in self.ranges if first <= slot <= last), None)


class _State(enum.Enum):
    """What a node reports about its cluster."""

    UP = enum.auto()
    DOWN = enum.auto()
    UNKNOWN = enum.auto()
    """Our Redis user isn't allowed to run CLUSTER INFO."""


class ClusterNodes:
    """Finds the cluster node that holds a key. Thread-safe."""

    def __init__(self, url: RedisUrl, timeout: float) -> None:
        self._url = url
        self._timeout = timeout
        self._lock = threading.Lock()
        self._known: tuple[Address, ...] = url.seeds
        self._stale = True
        self.slots = SlotMap()
        """The most recently fetched slot map."""

    def primaries(self) -> tuple[Address, ...]:
        """Return all primaries, reloading the slot map if it's stale. Raises ``RedisError`` if no node responds."""
        with self._lock:
            if self._stale:
                self.slots = self._query_slots()
                self._stale = False
            return self.slots.primaries

    def primary(self, key: str) -> Address:
        """Return the node that holds ``key``. Raises ``RedisError`` if no node responds or none holds the key."""
        self.primaries()
        address = self.slots.primary(slot_of(key))
        if address is None:
            self.refresh()
            raise RedisConnectionError(f"no node of the cluster holds the slot of {key}")
        return address

    def refresh(self) -> None:
        """Reload the slot map before the next lookup."""
        self._stale = True

    def _query_slots(self) -> SlotMap:
        """Fetch the slot map from the first node that doesn't report the cluster as down.

        A node that is cut off from the others still responds, but its map may predate a failover. Such a node reports
        the cluster as down, as does one that was removed and reset. If all responding nodes report this, fall back to
        the first nonempty map.
        """
        nodes = list(self._known)
        unconfirmed: list[SlotMap] = []
        reason: Exception | None = None
        for address in nodes:
            try:
                found, state = self._query_node(address, timeout_share(self._timeout, nodes))
            except RedisError as error:
                reason = error
                continue
            if state is not _State.DOWN:
                self._reorder_nodes(address, found, state)
                return found
            unconfirmed.append(found)
            # Extend the loop to the newly discovered primaries, since the URL may not list any other node.
            nodes += [each for each in found.primaries if each not in nodes]
        if not unconfirmed:
            raise RedisConnectionError(f"no node of the cluster answers: {reason}")
        return next((each for each in unconfirmed if each.ranges), SlotMap())

    def _query_node(self, address: Address, timeout: float) -> tuple[SlotMap, _State]:
        with connect(self._url.node(address), timeout=timeout) as client:
            slots, info = exchange(client, [("CLUSTER", "SLOTS"), ("CLUSTER", "INFO")])
        if isinstance(slots, Exception):
            raise RedisConnectionError(describe(slots))
        found = SlotMap.from_reply(slots, address)
        if not found.ranges:
            return found, _State.DOWN
        if isinstance(info, Exception):
            return found, _State.UNKNOWN
        return found, _State.UP if "cluster_state:ok" in info else _State.DOWN

    def _reorder_nodes(self, address: Address, found: SlotMap, state: _State) -> None:
        """Order the nodes for the next query."""
        if state is _State.UP:
            self._known = tuple(dict.fromkeys((address, *found.primaries, *self._url.seeds)))
            return
        # We can't tell whether this node is cut off. Query the nodes round-robin, so that an outdated map lasts only
        # until a failed command triggers the next refresh.
        current = (*found.primaries, *self._url.seeds)
        rotation = dict.fromkeys((*self._known, *current))
        others = [each for each in rotation if each in current and each != address]
        self._known = (*others, address)


class Servers:
    """Provides the redis-py client for each key's server. Thread-safe. Clients connect on first use."""

    def __init__(
        self, url: str, *, timeout: float, reply_timeout: float | None = None, on_connect: OnConnect | None = None
    ) -> None:
        self._connect = functools.partial(connect, timeout=timeout, reply_timeout=reply_timeout, on_connect=on_connect)
        self._url = cluster_url(url)
        self._gate = gate_of(url)
        self._nodes = None if self._url is None else ClusterNodes(self._url, timeout)
        self._lock = threading.Lock()
        self._clients: dict[Address, redis.Redis] = {}
        self.single = self._connect(url) if self._url is None else None
        """The client for a standalone or Sentinel-managed server. None for a cluster."""

    def of(self, key: str) -> redis.Redis:
        """Return the client for the server that holds ``key``. Raises ``RedisError`` if the cluster lookup fails."""
        if self._nodes is None:
            assert self.single is not None
            return self.single
        return self._client(self._nodes.primary(key))

    def all(self) -> list[redis.Redis]:
        """Return a client for each server. Raises ``RedisError`` if the cluster doesn't respond."""
        if self._nodes is None:
            assert self.single is not None
            return [self.single]
        return [self._client(address) for address in self._nodes.primaries()]

    def split(self, keys: Sequence[str]) -> list[tuple[redis.Redis, list[int]]]:
        """Group ``keys`` by server, as (client, ascending indexes into ``keys``) pairs. Raises ``RedisError``."""
        if self.single is not None:
            return [(self.single, list(range(len(keys))))]
        clients = {key: self.of(key) for key in dict.fromkeys(keys)}
        found: dict[int, tuple[redis.Redis, list[int]]] = {}
        for index, key in enumerate(keys):
            client = clients[key]
            found.setdefault(id(client), (client, []))[1].append(index)
        return list(found.values())

    def ask(self, commands: Sequence[tuple[str, tuple[Any, ...]]]) -> list[Any]:
        """Send each (key, command) pair to the key's server, using one pipeline per server.

        Return a reply or an exception for each command, in order. Raises ``RedisError`` without sending anything if a
        key's cluster node can't be determined.
        """
        keys = [key for key, _ in commands]
        return self.ask_lazily(keys, lambda index: commands[index][1])

    def ask_lazily(self, keys: Sequence[str], make_command: Callable[[int], tuple[Any, ...]]) -> list[Any]:
        """Send commands like ``ask``, but build each one on demand with ``make_command(index)``.

        This lets Redis run the first commands while later ones are still being built.
        """
        replies: dict[int, Any] = {}
        for client, indexes in self.split(keys):
            replies.update(zip(indexes, exchange(client, map(make_command, indexes)), strict=True))
        return [replies[index] for index in range(len(keys))]

    def holds(self, connection: Any, key: str) -> bool:
        """Return whether ``connection`` goes to the server that holds ``key``, using only the cached slot map."""
        if self._nodes is None:
            return True
        return self._nodes.slots.primary(slot_of(key)) == (connection.host, connection.port)

    def refresh(self) -> None:
        """Mark the slot map as stale. Clients do this automatically when their node fails or a slot moves."""
        if self._nodes is not None:
            self._nodes.refresh()

    def close(self) -> None:
        """Close every connection."""
        if self.single is not None:
            self.single.close()
        with self._lock:
            while self._clients:
                self._clients.popitem()[1].close()

    def _client(self, address: Address) -> redis.Redis:
        assert self._url is not None
        assert self._nodes is not None
        with self._lock:
            for gone in self._clients.keys() - {address, *self._nodes.slots.primaries}:
                self._clients.pop(gone).close()
            if address not in self._clients:
                url = with_gate(self._url.node(address), self._gate)
                self._clients[address] = self._connect(url, on_lost=self._nodes.refresh)
            return self._clients[address]


def slot_of(key: str) -> int:
    """Return a key's cluster slot. If the key has a hash tag (a part in braces), only the tag is hashed."""
    return key_slot(key.encode())


def timeout_share(timeout: float, addresses: Sequence[Address]) -> float:
    """Return the timeout for a single node, chosen to leave time for trying the others."""
    return max(0.1, timeout / (len(addresses) + 1))


def cluster_url(url: str) -> RedisUrl | None:
    """Return the parsed URL if it's a cluster URL, or None. Raises ``ConfigurationError`` if it's invalid."""
    parts = read_url(url)
    return parts if parts.kind == "cluster" else None

"""The Redis servers that hold the keys: one server, or the primaries of a Redis Cluster.

The cluster client of redis-py 8.1 is not used, because it sends a pipeline again when a reply is lost, even with its
retries turned off: three XADDs then leave six entries. Its pipelines also refuse ``evalsha()``.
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
from zzol_relay.base.redis.connections.sync_client import OnConnect, connect, exchange
from zzol_relay.base.redis.connections.url import Address, RedisUrl, read_url


@dataclasses.dataclass(frozen=True, slots=True)
class SlotMap:
    """Which primary holds which slots: (first slot, last slot, address)."""

    ranges: tuple[tuple[int, int, Address], ...] = ()

    @classmethod
    def from_reply(cls, reply: Any, asked: Address) -> SlotMap:
        """Read the reply to CLUSTER SLOTS. A node that does not know its own host is the one that was ``asked``."""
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
        """Every primary that holds a slot, once."""
        return tuple(dict.fromkeys(address for _, _, address in self.ranges))

    def primary(self, slot: int) -> Address | None:
        """The primary that holds a slot, or None."""
        return next((address for first, last, address in self.ranges if first <= slot <= last), None)


class _State(enum.Enum):
    """What a node reports about its cluster."""

    UP = enum.auto()
    DOWN = enum.auto()
    UNKNOWN = enum.auto()
    """Our user may not call CLUSTER INFO."""


class ClusterNodes:
    """Finds the node of a cluster that holds a key. Any thread may use it."""

    def __init__(self, url: RedisUrl, timeout: float) -> None:
        self._url = url
        self._timeout = timeout
        self._lock = threading.Lock()
        self._known: tuple[Address, ...] = url.seeds
        self._stale = True
        self.slots = SlotMap()
        """The slots as they were when a node was last asked."""

    def primaries(self) -> tuple[Address, ...]:
        """Every primary. Raises ``RedisError`` if no node answers."""
        with self._lock:
            if self._stale:
                self.slots = self._query_slots()
                self._stale = False
            return self.slots.primaries

    def primary(self, key: str) -> Address:
        """The node that holds ``key``. Raises ``RedisError`` if no node answers, or none holds it."""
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
        """The map of the first node that reports the cluster as up. If none does, the first map.

        A node that is cut off from the others still answers, with the map from before their failover. But it knows
        that it is alone, and says that the cluster is down. So does a node that was taken out and reset.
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
            # The loop asks these too. The URL may name no other node.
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
        # This node may be cut off. So query the nodes round-robin, and a wrong map lasts only until a command fails.
        current = (*found.primaries, *self._url.seeds)
        rotation = dict.fromkeys((*self._known, *current))
        others = [each for each in rotation if each in current and each != address]
        self._known = (*others, address)


class Servers:
    """redis-py clients by key, made by ``connect``. Any thread may use them. They connect at the first command."""

    def __init__(
        self, url: str, *, timeout: float, reply_timeout: float | None = None, on_connect: OnConnect | None = None
    ) -> None:
        self._connect = functools.partial(connect, timeout=timeout, reply_timeout=reply_timeout, on_connect=on_connect)
        self._url = cluster_url(url)
        self._nodes = None if self._url is None else ClusterNodes(self._url, timeout)
        self._lock = threading.Lock()
        self._clients: dict[Address, redis.Redis] = {}
        self.single = self._connect(url) if self._url is None else None
        """The client of the one server; None for a cluster."""

    def of(self, key: str) -> redis.Redis:
        """The client of the server that holds ``key``. Raises ``RedisError`` if the cluster does not answer."""
        if self._nodes is None:
            assert self.single is not None
            return self.single
        return self._client(self._nodes.primary(key))

    def all(self) -> list[redis.Redis]:
        """A client of each server. Raises ``RedisError`` if the cluster does not answer."""
        if self._nodes is None:
            assert self.single is not None
            return [self.single]
        return [self._client(address) for address in self._nodes.primaries()]

    def split(self, keys: Sequence[str]) -> list[tuple[redis.Redis, list[int]]]:
        """Group ``keys`` by server: each client with the indexes of its keys, in their order. Raises ``RedisError``."""
        if self.single is not None:
            return [(self.single, list(range(len(keys))))]
        clients = {key: self.of(key) for key in dict.fromkeys(keys)}
        found: dict[int, tuple[redis.Redis, list[int]]] = {}
        for index, key in enumerate(keys):
            client = clients[key]
            found.setdefault(id(client), (client, []))[1].append(index)
        return list(found.values())

    def ask(self, commands: Sequence[tuple[str, tuple[Any, ...]]]) -> list[Any]:
        """Send each (key, command) to the server of its key, in one pipeline per server.

        Returns a reply or an exception for each, in their order. Raises ``RedisError`` if the cluster does not say
        where a key is. Then nothing was sent.
        """
        keys = [key for key, _ in commands]
        return self.ask_lazily(keys, lambda index: commands[index][1])

    def ask_lazily(self, keys: Sequence[str], make_command: Callable[[int], tuple[Any, ...]]) -> list[Any]:
        """Like ``ask``, with ``make_command(index)`` for each key. Redis runs the first while the next are made."""
        replies: dict[int, Any] = {}
        for client, indexes in self.split(keys):
            replies.update(zip(indexes, exchange(client, map(make_command, indexes)), strict=True))
        return [replies[index] for index in range(len(keys))]

    def holds(self, connection: Any, key: str) -> bool:
        """Whether ``connection`` leads to the server of ``key``, as far as is known. Sends nothing."""
        if self._nodes is None:
            return True
        return self._nodes.slots.primary(slot_of(key)) == (connection.host, connection.port)

    def refresh(self) -> None:
        """Ask the cluster again for its slots. A client does this by itself if its node fails or has lost a slot."""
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
                self._clients[address] = self._connect(self._url.node(address), on_lost=self._nodes.refresh)
            return self._clients[address]


def slot_of(key: str) -> int:
    """The cluster slot of a key. If the key has a part in braces, only that part counts."""
    return key_slot(key.encode())


def timeout_share(timeout: float, addresses: Sequence[Address]) -> float:
    """Seconds to wait for one node, so that there is time left to ask the others."""
    return max(0.1, timeout / (len(addresses) + 1))


def cluster_url(url: str) -> RedisUrl | None:
    """The parts of the URL if it names a cluster, else None. Raises ``ConfigurationError``."""
    parts = read_url(url)
    return parts if parts.kind == "cluster" else None

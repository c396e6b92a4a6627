"""Replicated Redis setups (Sentinel and Cluster), and their failover faults.

Most Redis failovers lose entries, and the relay resends the recorded events among them. The usual requirements apply,
with one exception. Redis can briefly have two primaries, and a client may miss a direct event that only the old primary
accepted, without being told to reload.
"""

from __future__ import annotations

import contextlib
import random
import time
from abc import ABC, abstractmethod
from typing import Any

import redis

from loadtest.chaos.shared import CONSUMED
from loadtest.harness.cluster import start_cluster
from loadtest.harness.proxy import HOST
from loadtest.harness.sentinel import QUICK, SentinelServer
from loadtest.harness.waiting import wait_until
from zzol_relay.embedded import RedisServer

__all__ = ["ClusterRedis", "ReplicatedRedis", "SentinelRedis"]

_TIMEOUT_SECONDS = 60.0
_DOWN_AFTER_MS = 2500
"""The failure detection timeout. A shorter one causes unplanned failovers on a busy machine."""


class ReplicatedRedis(ABC):
    """A Redis setup with one replica per primary. A failover ends once the old primary has rejoined as a replica."""

    url: str
    nodes: list[RedisServer]

    def cut(self) -> None:
        """Close the connections of all clients."""
        for node in self.nodes:
            _ask(node, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")

    def flush(self) -> None:
        """Flush a primary, which also empties its replica."""
        _ask(self._primary(), "FLUSHALL")

    def fail_over(self, behind: float) -> None:
        """Stop replication for ``behind`` seconds, then kill the primary so that its lagging replica takes over."""
        old, new = self._choose()
        _ask(new, "CONFIG", "SET", "masterauth", "wrong")
        _ask(new, "CLIENT", "KILL", "TYPE", "master")
        time.sleep(behind)
        old.kill()
        _ask(new, "CONFIG", "SET", "masterauth", "")
        wait_until(lambda: self._leads(new), _TIMEOUT_SECONDS)
        old.start()
        _wait_until_replica(old)

    def freeze(self) -> None:
        """Freeze a primary until its replica takes over. The old primary wakes up unaware that it was replaced."""
        old, new = self._choose()
        old.pause()
        try:
            wait_until(lambda: self._leads(new), _TIMEOUT_SECONDS)
        finally:
            old.resume()
        _wait_until_replica(old)

    def switch_over(self) -> None:
        """Request a manual failover, as an operator would before maintenance."""
        old, new = self._choose()
        self._ask_for_failover(new)
        _wait_until_replica(old)

    def _choose(self) -> tuple[RedisServer, RedisServer]:
        primary = self._primary()
        wait_until(lambda: "slave0" in _replication(primary), _TIMEOUT_SECONDS)
        return primary, next(node for node in self.nodes if node.port == _replication(primary)["slave0"]["port"])

    def _leads(self, node: RedisServer) -> bool:
        return bool(_replication(node).get("role") == "master")

    @abstractmethod
    def _primary(self) -> RedisServer:
        """Return a primary that holds a shard."""

    @abstractmethod
    def _ask_for_failover(self, replica: RedisServer) -> None: ...


class SentinelRedis(ReplicatedRedis):
    """A primary, a replica and three Sentinels, which all stop when ``exits`` closes."""

    def __init__(self, exits: contextlib.ExitStack) -> None:
        primary, replica = self.nodes = [exits.enter_context(RedisServer(config=QUICK)) for _ in range(2)]
        _ask(replica, "REPLICAOF", HOST, primary.port)
        _wait_until_replica(replica)
        self._sentinels = [exits.enter_context(SentinelServer(primary, 2, _DOWN_AFTER_MS)) for _ in range(3)]
        wait_until(lambda: all(len(_ask(one, "SENTINEL", "SENTINELS", "main")) == 2 for one in self._sentinels), 60)
        self.url = f"sentinel://{','.join(f'{HOST}:{one.port}' for one in self._sentinels)}/main"

    def _primary(self) -> RedisServer:
        _, port = _ask(self._sentinels[0], "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main")
        return next(node for node in self.nodes if node.port == int(port))

    def _leads(self, node: RedisServer) -> bool:
        return self._primary() is node

    def _ask_for_failover(self, replica: RedisServer) -> None:
        def accepted() -> object:
            # Sentinel refuses until it has seen that the replica is healthy.
            with contextlib.suppress(redis.ResponseError):
                return _ask(self._sentinels[0], "SENTINEL", "FAILOVER", "main")
            return False

        wait_until(accepted, _TIMEOUT_SECONDS)


class ClusterRedis(ReplicatedRedis):
    """Three primaries and three replicas, which all stop when ``exits`` closes."""

    def __init__(self, exits: contextlib.ExitStack, seed: int) -> None:
        self._cluster = exits.enter_context(start_cluster(replicas=True, down_after_ms=_DOWN_AFTER_MS))
        self._rng = random.Random(seed)
        self.url, self.nodes = self._cluster.url, self._cluster.nodes

    def move_slot(self, seconds: float) -> None:
        """Migrate a shard's slot to another primary, pausing for ``seconds`` with only some keys moved."""
        key = self._rng.choice(CONSUMED)
        self.nodes.sort(key=self._leads, reverse=True)
        others = [node for node in self.nodes if self._leads(node) and node is not self._cluster.owner(key)]
        self._cluster.move(key, self._rng.choice(others), halfway=lambda: time.sleep(seconds))

    def _primary(self) -> RedisServer:
        return self._cluster.owner(self._rng.choice(CONSUMED))

    def _ask_for_failover(self, replica: RedisServer) -> None:
        # Retry, because the cluster abandons a failover after five seconds, for example if it has just held an
        # election.
        for _ in range(5):
            _ask(replica, "CLUSTER", "FAILOVER")
            with contextlib.suppress(AssertionError):
                return wait_until(lambda: self._leads(replica), 6)
        raise RuntimeError("the cluster refuses the failover")


def _wait_until_replica(node: RedisServer) -> None:
    wait_until(lambda: _replication(node).get("master_link_status") == "up", _TIMEOUT_SECONDS)


def _replication(node: RedisServer) -> Any:
    time.sleep(0.05)
    try:
        return _ask(node, "INFO", "replication")
    except redis.ConnectionError:
        # A server closes its connections when its role changes.
        return {}


def _ask(node: RedisServer, *command: object) -> Any:
    with redis.Redis.from_url(node.url, socket_timeout=10, protocol=2) as client:
        return client.execute_command(*command)

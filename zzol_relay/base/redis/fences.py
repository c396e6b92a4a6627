"""Begins a new epoch in a shard on purpose: before its entries move, or because this Redis replaces another."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from typing import Any

from redis.exceptions import RedisError

from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code, is_outage
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.keys import ShardKeys

_FENCE = """
local before = redis.call('HGET', KEYS[1], 'epoch')
redis.call('HSET', KEYS[1], 'epoch', ARGV[1], 'cause', ARGV[1] .. ' restart')
return before
"""


class Fences:
    """Fences shards. Raises ``BrokerUnavailableError`` in an outage, and ``BrokerError`` if Redis refuses a command."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers

    def fence(self, key: str, follows: str = "") -> str:
        """Begin a new epoch, and return it. Redis refuses recorded events that were prepared in an earlier one.

        Returns '' if it was meant to follow a certain epoch, and the shard was in another.
        """
        epoch = secrets.token_hex(8)
        _, before = self.ask(key, epoch_command(key, ""), ("EVAL", _FENCE, 1, ShardKeys(key).shard, epoch))
        return epoch if follows in ("", before) else ""

    def fence_as_loss(self, key: str) -> None:
        """Begin a new epoch, in which the shard may lack any entry from before now. Trimming does not explain those."""
        shard = ShardKeys(key).shard
        (_, last, _), earlier_loss = self.ask(key, epoch_command(key, ""), ("HGET", shard, "lost_to"))
        until_now = f"{self.now(key)}-{2**64 - 1}"
        lost_to = max(until_now, last, earlier_loss or last, key=entry_order)
        self.ask(key, ("HSET", shard, "lost_to", lost_to))
        self.fence(key)

    def now(self, key: str) -> int:
        """Unix milliseconds by the clock of the shard's server."""
        ((seconds, microseconds),) = self.ask(key, ("TIME",))
        return int(seconds) * 1000 + int(microseconds) // 1000

    def ask(self, key: str, *commands: tuple[Any, ...]) -> list[Any]:
        """Send commands to the server of this shard."""
        with broker_errors(self._servers):
            replies = exchange(self._servers.of(key), commands)
            for reply in replies:
                if isinstance(reply, Exception):
                    raise reply
        return replies


@contextlib.contextmanager
def broker_errors(servers: Servers) -> Iterator[None]:
    """Raise ``BrokerUnavailableError`` for transient errors of Redis, and ``BrokerError`` for the others."""
    try:
        yield
    except (RedisError, OSError) as error:
        servers.refresh()
        code = error_code(error)
        is_passing_outage = is_outage(error) and code not in ("OOM", "NOPERM")
        if not code or is_passing_outage or "no such key" in str(error):
            raise BrokerUnavailableError(f"Redis is unavailable: {describe(error)}") from error
        raise BrokerError(f"Redis refuses a command: {describe(error)}") from error

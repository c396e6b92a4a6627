"""Force a shard into a new epoch, before moving its entries or when switching to a different Redis server."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from typing import Any

from redis.exceptions import RedisError

from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code, is_missing_key, is_outage
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.keys import ShardKeys

_FENCE = """
local before = redis.call('HGET', KEYS[1], 'epoch')
redis.call('HSET', KEYS[1], 'epoch', ARGV[1], 'cause', ARGV[1] .. ' restart')
return before
"""


class Fences:
    """Fences shards by starting new epochs.

    Methods raise ``BrokerUnavailableError`` during an outage, and ``BrokerError`` if Redis rejects a command.
    """

    def __init__(self, servers: Servers) -> None:
        self._servers = servers

    def fence(self, key: str, expected_epoch: str = "") -> str:
        """Start and return a new epoch, so that Redis rejects recorded events prepared in an earlier one.

        If ``expected_epoch`` is given and doesn't match the previous epoch, still fence the shard, but return ''.
        """
        epoch = secrets.token_hex(8)
        _, before = self.ask(key, epoch_command(key, ""), ("EVAL", _FENCE, 1, ShardKeys(key).shard, epoch))
        return epoch if expected_epoch in ("", before) else ""

    def fence_as_loss(self, key: str) -> None:
        """Start a new epoch in which any missing older entry counts as possibly lost rather than trimmed."""
        shard = ShardKeys(key).shard
        (_, last, _), earlier_loss = self.ask(key, epoch_command(key, ""), ("HGET", shard, "lost_to"))
        until_now = f"{self.now(key)}-{2**64 - 1}"
        lost_to = max(until_now, last, earlier_loss or last, key=entry_order)
        self.ask(key, ("HSET", shard, "lost_to", lost_to))
        self.fence(key)

    def now(self, key: str) -> int:
        """Return the current time on the shard's server, in Unix milliseconds."""
        ((seconds, microseconds),) = self.ask(key, ("TIME",))
        return int(seconds) * 1000 + int(microseconds) // 1000

    def ask(self, key: str, *commands: tuple[Any, ...]) -> list[Any]:
        """Send commands to the shard's server and return their replies."""
        with broker_errors(self._servers):
            replies = exchange(self._servers.of(key), commands)
            for reply in replies:
                if isinstance(reply, Exception):
                    raise reply
        return replies


@contextlib.contextmanager
def broker_errors(servers: Servers) -> Iterator[None]:
    """Convert transient Redis errors to ``BrokerUnavailableError``, and other Redis errors to ``BrokerError``."""
    try:
        yield
    except (RedisError, OSError) as error:
        servers.refresh()
        code = error_code(error)
        is_passing_outage = is_outage(error) and code not in ("OOM", "NOPERM")
        if not code or is_passing_outage or is_missing_key(error):
            raise BrokerUnavailableError(f"Redis is unavailable: {describe(error)}") from error
        raise BrokerError(f"Redis refuses a command: {describe(error)}") from error

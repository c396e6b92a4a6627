"""Keeps in Redis how far the database has come. A database that is behind its mark was restored."""

from __future__ import annotations

from typing import Any

from redis.exceptions import RedisError

from zzol_relay.streams.keys import ShardKeys, stream_key
from zzol_relay.streams.servers.cluster import Servers
from zzol_relay.streams.servers.sync_client import exchange

__all__ = ["DatabaseMarks"]


class DatabaseMarks:
    """A number for each epoch of a durable stream, in the hash of its first shard.

    The marks of ended epochs stay, because the same backup may be restored again.
    """

    def __init__(self, servers: Servers, key_prefix: str) -> None:
        self._servers = servers
        self._key_prefix = key_prefix

    def read(self, stream: str, epoch: str) -> int | None:
        """0 if there is no mark; None if Redis does not answer."""
        reply = self._ask("HGET", stream, epoch)
        return None if isinstance(reply, Exception) else int(reply or 0)

    def write(self, stream: str, epoch: str, mark: int) -> None:
        """If Redis refuses, the old mark stays."""
        self._ask("HSET", stream, epoch, str(mark))

    def _ask(self, command: str, stream: str, *arguments: str) -> Any:
        key = stream_key(self._key_prefix, stream, 0)
        try:
            return exchange(self._servers.of(key), [(command, ShardKeys(key).shard, *arguments)])[0]
        except RedisError as error:
            return error

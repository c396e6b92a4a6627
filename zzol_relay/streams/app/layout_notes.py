"""A copy of each stream's number of shards in Redis, for processes that send direct events without a database."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from redis.exceptions import RedisError

from zzol_relay.streams.keys import ShardKeys, stream_key
from zzol_relay.streams.servers.cluster import Servers
from zzol_relay.streams.servers.errors import describe, error_code
from zzol_relay.streams.servers.sync_client import exchange

__all__ = ["LayoutNotes"]

_WRITE = (
    "if redis.call('HGET', KEYS[1], 'epoch') == ARGV[1] then redis.call('HSET', KEYS[1], 'layout', ARGV[2]) end"
    " return 1"
)


class LayoutNotes:
    """The field ``layout`` in the hash of a stream's first shard."""

    def __init__(self, servers: Servers, key_prefix: str) -> None:
        self._servers = servers
        self._prefix = key_prefix
        self._written: dict[str, tuple[str, int]] = {}

    def read_if_possible(self, streams: Sequence[str]) -> dict[str, int]:
        """Like ``read``, but empty if Redis does not answer."""
        try:
            return self.read(streams)
        except RedisError:
            return {}

    def read(self, streams: Sequence[str]) -> dict[str, int]:
        """The numbers of those streams that have a note. Raises ``RedisError`` if a single Redis does not answer."""
        replies = self._ask(streams, lambda name, key: ("HGET", key, "layout"))
        failures = [reply for reply in replies.values() if isinstance(reply, Exception) and not error_code(reply)]
        # In a cluster, the other nodes can take events all the same.
        if failures and self._servers.single is not None:
            raise RedisError(describe(failures[0]))
        numbers = {name: int(reply) for name, reply in replies.items() if isinstance(reply, str) and reply.isdecimal()}
        return {name: count for name, count in numbers.items() if 0 < count <= 1024}

    def write(self, shards: Mapping[str, int], epochs: Mapping[str, str]) -> None:
        """Write each number once in each epoch, or do nothing if Redis fails. Read them after ``epochs``."""
        notes = {name: (epochs.get(self._first(name), ""), count) for name, count in shards.items()}
        due = [name for name, note in notes.items() if note[0] and note != self._written.get(name)]
        replies = self._ask(due, lambda name, key: ("EVAL", _WRITE, 1, key, *notes[name]))
        self._written.update((name, notes[name]) for name, reply in replies.items() if reply == 1)

    def _first(self, stream: str) -> str:
        return stream_key(self._prefix, stream, 0)

    def _ask(self, streams: Sequence[str], command: Callable[[str, str], tuple[Any, ...]]) -> dict[str, Any]:
        keys = [self._first(name) for name in streams]
        replies: dict[str, Any] = {}
        with suppress(RedisError):
            for client, indexes in self._servers.split(keys) if keys else ():
                commands = [command(streams[index], ShardKeys(keys[index]).shard) for index in indexes]
                replies.update(zip((streams[index] for index in indexes), exchange(client, commands), strict=True))
        if any(isinstance(reply, Exception) for reply in replies.values()):
            self._servers.refresh()
        return replies

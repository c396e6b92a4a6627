"""Copy a stream's entries into the drafts of its new shards, one page at a time. All calls are blocking.

The old shards are merged in entry ID order. Each entry keeps its millisecond timestamp, and the counter after the dash
only increases if entries from different shards share a timestamp. For example, if one old shard has 100-0 and 100-1 and
another has 100-0, a new shard that receives all three stores them as 100-0, 100-1 and 100-2.
"""

from __future__ import annotations

import heapq
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.redis_py_versions import get_connection
from zzol_relay.base.redis.fences import broker_errors
from zzol_relay.base.redis.formats import check_format
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.reshard.redis.shards import DRAFT

_MAX_BATCH_ENTRIES = 2000
_MAX_BATCH_BYTES = 8 << 20
"""A write batch ends when it reaches either limit. The pages read from the old shards share a similar budget."""
_MAX_MEMORY_SHARE = 0.9
"""The share of ``maxmemory`` at which copying stops, so that the application can still write."""


class _Found(NamedTuple):
    order: tuple[int, int]
    source: str
    fields: list[bytes]


class EntryMover:
    """A single attempt to copy a stream. ``highest_id`` is the highest entry ID written so far.

    After an error, delete the drafts and start over with a new instance.
    """

    def __init__(self, servers: Servers, sources: Sequence[str], targets: Sequence[str]) -> None:
        self._servers = servers
        self._targets = targets
        self._read_to = dict.fromkeys(sources, "0-0")
        self._written_to = dict.fromkeys(targets, (0, 0))
        self._counts: Counter[str] = Counter()

    @property
    def count(self) -> int:
        return self._counts.total()

    @property
    def highest_id(self) -> str:
        return "{}-{}".format(*max(self._written_to.values()))

    def copy(self, after_batch: Callable[[], None], *, to_the_end: bool) -> None:
        """Copy the entries that haven't been copied yet.

        Pass ``to_the_end=False`` while the stream is still being written to. Copying then stops at the time of the
        call, because later entries couldn't be merged in order.
        """
        with broker_errors(self._servers):
            now = min(_milliseconds(client.time()) for client in self._servers.all())
            batch: list[_Found] = []
            size = 0
            until = "+" if to_the_end else str(now - 1)
            for found in heapq.merge(*(self._read(key, until) for key in self._read_to)):
                batch.append(found)
                size += sum(map(len, found.fields))
                if len(batch) == _MAX_BATCH_ENTRIES or size >= _MAX_BATCH_BYTES:
                    self._write(batch)
                    after_batch()
                    batch = []
                    size = 0
            self._write(batch)

    def check(self) -> None:
        """Raise ``BrokerUnavailableError`` unless the drafts still contain every copied entry."""
        with broker_errors(self._servers):
            lengths = self._send([("XLEN", key + DRAFT) for key in self._targets])
        if lengths != [self._counts[key] for key in self._targets]:
            raise BrokerUnavailableError("Redis has lost some of the entries that were copied to the new shards")

    def _read(self, key: str, until: str) -> Iterator[_Found]:
        count = 4
        while page := self._page(key, until, count):
            self._read_to[key] = page[-1][0].decode()
            largest = max(sum(map(len, fields)) for _, fields in page)
            # Double the page size up to this shard's share of a batch: 20 entries, given 100 kB entries and 4 shards.
            fit_in_batch = min(_MAX_BATCH_ENTRIES, _MAX_BATCH_BYTES // (largest + 1))
            share = fit_in_batch // len(self._read_to)
            count = max(1, min(2 * count, share))
            for entry_id, fields in page:
                yield _Found(entry_order(entry_id.decode()), key, fields)

    def _page(self, key: str, until: str, count: int) -> Any:
        """Read a page of entries without decoding them, because other programs may have written arbitrary bytes."""
        pool = self._servers.of(key).connection_pool
        connection = get_connection(pool)
        try:
            connection.send_command("XRANGE", key, f"({self._read_to[key]}", until, "COUNT", count)
            return connection.read_response(disable_decoding=True)
        finally:
            pool.release(connection)

    def _write(self, batch: Sequence[_Found]) -> None:
        commands: list[tuple[Any, ...]] = []
        dedup_keys = []
        for order, source, fields in batch:
            named = dict(zip(fields[::2], fields[1::2], strict=True))
            check_format(named.get(b"zzolformat"), entry_id="{}-{}".format(*order))
            channel = named.get(b"subject", b"")
            event_id = named.get(b"id", b"")
            # This must match how ``shard_of`` routes ``Event.partition``.
            partition = channel if b":" in channel else event_id
            target = self._targets[zlib.crc32(partition) % len(self._targets)]
            last = self._written_to[target]
            new = max(order, (last[0], last[1] + 1))
            new_id = "{}-{}".format(*new)
            self._written_to[target] = new
            self._counts[target] += 1
            commands.append(("XADD", target + DRAFT, new_id, *fields))
            # Look up old entries too, because the publisher's dedup_window may be longer than this process's.
            may_be_remembered = b"prevsequence" not in named
            if target != source and may_be_remembered:
                name = event_id.decode(errors="replace")
                dedup_keys.append((ShardKeys(source).seen(name), ShardKeys(target).seen(name), new_id))
        # Copy deduplication keys, so that the new shard recognizes repeats of events published with once=True.
        left = self._send([("PTTL", old) for old, _, _ in dedup_keys])
        commands += (("SET", new, id_, "PX", ms) for (_, new, id_), ms in zip(dedup_keys, left, strict=True) if ms > 0)
        self._refuse_if_full([command[1] for command in commands])
        self._send(commands)

    def _refuse_if_full(self, keys: Sequence[str]) -> None:
        if not keys:
            return
        for client, _ in self._servers.split(keys):
            memory: Any = client.info("memory")
            if memory.get("maxmemory") and memory["used_memory"] > _MAX_MEMORY_SHARE * memory["maxmemory"]:
                raise BrokerError("Redis has no room for a second copy of the stream; raise its maxmemory")

    def _send(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Send commands, and raise the first error. The first argument of each command is its key."""
        replies = self._servers.ask([(command[1], command) for command in commands])
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        return replies


def _milliseconds(time: Any) -> int:
    return int(time[0]) * 1000 + int(time[1]) // 1000

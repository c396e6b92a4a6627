"""Reads how far a consumer has come in a shard, for snapshots. All functions raise ``BrokerError``."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import NamedTuple

from redis.exceptions import ResponseError

from zzol_relay.base.errors import BrokerError
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.info import group_infos
from zzol_relay.hub.redis.history import id_before

_MAX_PENDING_ENTRIES = 300
"""A consumer defers up to 100 ignored entries. The rest is for applied ones that wait for their acknowledgement."""
_CHUNK_ENTRIES = 50


class Progress(NamedTuple):
    """The consumer has acknowledged every entry up to the id ``until``, except for the ``pending`` ones."""

    until: str
    pending: Sequence[str] = ()

    @property
    def acknowledged(self) -> str:
        """The id up to which there is no exception."""
        return id_before(self.pending[0]) if self.pending else self.until


async def read_progress(client: AsyncClient, key: str, consumer: str) -> Progress:
    (groups,) = await client.run(("XINFO", "GROUPS", key))
    group = group_infos(groups).get(consumer)
    if group is None:
        return Progress("0-0")
    (rows,) = await client.run(("XPENDING", key, consumer, "-", group.last_read, _MAX_PENDING_ENTRIES))
    pending = [row[0].decode() for row in rows]
    is_complete = len(pending) < _MAX_PENDING_ENTRIES
    return Progress(group.last_read if is_complete else pending[-1], pending)


async def read_members(client: AsyncClient, key: str, consumer: str) -> frozenset[bytes] | None:
    """The tokens of the processes that may read the shard, from ``shard_lease.lua``. None if Redis refuses to tell."""
    try:
        (tokens,) = await client.run(("ZRANGE", f"{key}:group:{consumer}:members", 0, -1))
    except BrokerError as error:
        if isinstance(error.__cause__, ResponseError):
            return None
        raise
    return frozenset(tokens)


async def read_entries(client: AsyncClient, key: str, ids: Sequence[str]) -> AsyncGenerator[Entry, None]:
    """The entries with these ids, without those that were trimmed."""
    for first in range(0, len(ids), _CHUNK_ENTRIES):
        commands = [("XRANGE", key, id_, id_) for id_ in ids[first : first + _CHUNK_ENTRIES]]
        for reply in await client.run(*commands):
            for raw_id, fields in reply:
                yield Entry(raw_id.decode(), fields or ())

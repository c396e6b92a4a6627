"""Read a consumer's progress through a shard, for use in snapshots. All functions may raise ``BrokerError``."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import id_before
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.info import group_infos

_MAX_PENDING_ENTRIES = 300
"""Enough for the 100 ignored entries that a consumer may defer, plus handled entries awaiting acknowledgment."""
_CHUNK_ENTRIES = 50
_OVERDUE_MS = 3000
"""A running consumer acknowledges an ignored entry well within this time."""


class Progress(NamedTuple):
    """The consumer has acknowledged every entry up to the ID ``until``, except for the ``pending`` ones.

    ``delivered_at`` has the monotonic time by which each was delivered. It lacks the overdue ones: their reader may
    have been killed, and its successor may handle other types.
    """

    until: str
    pending: Sequence[str] = ()
    delivered_at: Mapping[str, float] = {}

    @property
    def acknowledged(self) -> str:
        """The ID up to which every entry has been acknowledged."""
        return id_before(self.pending[0]) if self.pending else self.until


async def read_progress(client: AsyncClient, key: str, consumer: str) -> Progress:
    (groups,) = await client.run(("XINFO", "GROUPS", key))
    group = group_infos(groups).get(consumer)
    if group is None:
        return Progress("0-0")
    (rows,) = await client.run(("XPENDING", key, consumer, "-", group.last_read, _MAX_PENDING_ENTRIES))
    pending = [row[0].decode() for row in rows]
    is_complete = len(pending) < _MAX_PENDING_ENTRIES
    # Redis may overstate an idle time by up to a millisecond.
    now = time.monotonic() + 0.001
    delivered_at = {id_.decode(): now - idle_ms / 1000 for id_, _, idle_ms, _ in rows if idle_ms <= _OVERDUE_MS}
    return Progress(group.last_read if is_complete else pending[-1], pending, delivered_at)


async def read_entries(client: AsyncClient, key: str, ids: Sequence[str]) -> AsyncGenerator[Entry, None]:
    """Yield the entries with the given IDs, skipping any that have been trimmed."""
    for first in range(0, len(ids), _CHUNK_ENTRIES):
        commands = [("XRANGE", key, id_, id_) for id_ in ids[first : first + _CHUNK_ENTRIES]]
        for reply in await client.run(*commands):
            for raw_id, fields in reply:
                yield Entry(raw_id.decode(), fields or ())

"""Find the rows that one stream published in a given period, without a dedicated index.

Such an index would slow down every commit for the sake of a rare search. Both existing indexes match too many rows: the
due-time index matches every stream in the period, and the channel index matches the stream's entire history. This
module probes both at increasing offsets and uses the one that runs out first. For a quiet stream with 3 rows among a
million others, only those 3 rows are fetched.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from sqlalchemy import Select, select

from zzol_relay.base.database.by_key import force_index
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status

_PROBE_OFFSETS = (500, 2_000, 8_000, 32_000, 128_000, 512_000)
"""The offsets to probe. A stream with even more rows is read by time, because its IDs would use too much memory."""


class StreamRows:
    """Finds a stream's row IDs with index-only queries."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.outbox

    def ids_if_fewer(self, stream: str, since: datetime, until: datetime) -> list[int] | None:
        """Return the sorted IDs of all the stream's rows, or None if the caller should scan the period instead."""
        c = self._t.c
        in_time = select(c.id).where(c.status == Status.PUBLISHED.value, c.due_at.between(since, until))
        in_time = self._db.tables.by_due(in_time)
        of_stream = self._of_stream(stream)
        for count in _PROBE_OFFSETS:
            if not self._has_more(in_time, count):
                return None
            if not self._has_more(of_stream, count):
                return sorted(id_ for (id_,) in self._db.read("loss_check", of_stream))
        return None

    def _of_stream(self, stream: str) -> Select[Any]:
        t = self._t
        with_key = stream.replace("_", "/_") + ":%"
        chosen = select(t.c.id).where((t.c.channel == stream) | t.c.channel.like(with_key, escape="/"))
        return force_index(chosen, t, f"uq_{t.name}_sequence")

    def _has_more(self, rows: Select[Any], count: int) -> bool:
        return bool(self._db.read("loss_check", rows.offset(count).limit(1)))

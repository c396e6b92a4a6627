"""Reset published rows to pending after Redis has lost their entries, so that the poller resends them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

import orjson
from sqlalchemy import Connection, case, func, select, update

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.recovery.losses.shard_state import PublishedEntry
from zzol_relay.recovery.losses.sql.stream_rows import StreamRows

_MERGE_WINDOW_SECONDS = 60.0
"""Repairs of a shard that follow each other within this many seconds are reported as one."""
_SIZES_BY_ID = 500
_SIZES_BY_TIME = 5000
"""The number of rows whose sizes are summed per statement."""


class MissingEvent(NamedTuple):
    """The details of a row whose entry is missing.

    ``size`` is the payload size in bytes. ``former`` lists the entry IDs that the row had before earlier repairs.
    """

    row: PublishedEntry
    event_id: str
    channel: str
    sequence: int | None
    replays: int
    size: int
    former: Sequence[str]


class RepairStore:
    """Reads and requeues lost rows, using only short transactions."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.outbox

    def describe(self, rows: Sequence[PublishedEntry]) -> list[MissingEvent]:
        """Read the rows' details. Omit rows that were deleted or whose ID was reused after a lossy failover."""
        c = self._t.c
        by_id = {row.id: row for row in rows}
        about = (c.channel, c.sequence, c.replays, func.length(c.payload))
        fields = func.json_array(c.id, func.hex(c.event_id), c.former_entry_ids, *about)
        found = self._db.read("repair", self._db.tables.by_id(select(fields).where(c.id.in_(by_id))))
        # Every complete ID in former_entry_ids ends with a space, so [:-1] drops a truncated last ID.
        return [
            MissingEvent(by_id[id_], _with_hyphens(event_id.lower()), channel, sequence, replays, size, former)
            for id_, event_id, ids, channel, sequence, replays, size in (orjson.loads(text) for (text,) in found)
            if event_id.lower().endswith(by_id[id_].mark)
            for former in [(ids or "").split(" ")[:-1]]
        ]

    def sizes(self, stream: str, since: datetime, until: datetime) -> Iterator[tuple[int, int]]:
        """Yield (row count, payload bytes) for each page of rows that the stream published in this period.

        The totals may be overestimates. ``StreamRows`` keeps the cost from growing with other streams' traffic.
        """
        c = self._t.c
        in_time = (c.status == Status.PUBLISHED.value, c.due_at.between(since, until))
        ids = StreamRows(self._db).ids_if_fewer(stream, since, until)
        if ids is not None:
            for some in batched(ids, _SIZES_BY_ID):
                total: Any = select(func.count(), func.sum(func.length(c.payload))).where(c.id.in_(some), *in_time)
                ((count, size),) = self._db.read("repair", self._db.tables.by_id(total))
                yield count, int(size or 0)
            return
        is_ours = (c.channel == stream) | (func.substr(c.channel, 1, len(stream) + 1) == f"{stream}:")
        rows = select(c.due_at, case((is_ours, func.length(c.payload))).label("size")).where(*in_time)
        limit = _SIZES_BY_TIME
        while True:
            page = self._db.tables.by_due(rows.where(c.due_at >= since).limit(limit)).subquery()
            tally = select(func.count(), func.max(page.c.due_at), func.count(page.c.size), func.sum(page.c.size))
            ((read, last, count, size),) = self._db.read("repair", tally)
            yield count, int(size or 0)
            if read < limit:
                return
            # Rows marked together share a timestamp, so the next page recounts those with the last timestamp. If they
            # filled the whole page, enlarge it to make progress.
            limit = 2 * limit if last == since else _SIZES_BY_TIME
            since = last

    def kept_for(self, stream: str, own_retention: float) -> float:
        """Return for how many seconds the cleanup keeps the stream's rows at least."""
        retention: float = self._db.effective_settings.value("retention", own_retention)
        return max(retention, LayoutStore(self._db).row_retentions().get(stream, 0.0))

    def requeue(self, stream_key: str, entries: Mapping[int, str]) -> int:
        """Put a shard's lost rows at the front of the poller's queue. Return the number of rows requeued.

        ``entries`` maps row IDs to lost entry IDs. Rows that have since received a different entry ID are skipped.
        """
        c = self._t.c
        shard = self._db.tables.shard
        # Readers recognize a resent event by any of its former entry IDs. If the column is full, drop the oldest.
        former = c.stream_entry_id + " " + func.coalesce(c.former_entry_ids, "")
        values = {
            "status": Status.PENDING.value,
            "due_at": case((c.created_at < utc_now(), c.created_at), else_=utc_now()),
            "former_entry_ids": func.substr(former, 1, c.former_entry_ids.type.length),  # type: ignore[attr-defined]
            "retry_count": 0,
        }
        change = update_by_key(self._t).where(
            c.id.in_(entries),
            c.status == Status.PUBLISHED.value,
            (c.stream_entry_id + " ").concat(c.id).in_([f"{entry_id} {id_}" for id_, entry_id in entries.items()]),
        )

        def work(connection: Connection) -> int:
            count = connection.execute(change.values(values)).rowcount
            if count:
                before = case((shard.c.repaired_at > from_now(-_MERGE_WINDOW_SECONDS), shard.c.repaired), else_=0)
                # Assign repaired first: it needs the old repaired_at, and MySQL applies assignments left to right.
                counted = update(shard).where(shard.c.stream_key == stream_key)
                connection.execute(counted.ordered_values(("repaired", before + count), ("repaired_at", utc_now())))
            return count

        return self._db.run("repair", work)


def _with_hyphens(digits: str) -> str:
    """Format a UUID, faster than ``uuid.UUID`` does."""
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

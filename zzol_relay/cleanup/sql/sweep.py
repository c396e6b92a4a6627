"""Delete old rows from a table with per-stream retention periods, without rescanning the retained rows every time.

All streams share one time index. Suppose that ``chat`` keeps its rows for a year and other streams keep theirs for a
day. Scanning from the oldest row up to yesterday would read a year of chat rows without deleting them. Instead, each
sweep saves its cutoff times, and the next sweep reads only the time ranges that have passed a cutoff since then. In
this example, those are the day before yesterday and everything older than a year.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

import orjson
from sqlalchemy import Column, ColumnElement, Connection, Row, Select, select, tuple_, update

from zzol_relay.base.database.by_key import delete_by_key, force_index
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.recovery.losses.shard_state import BEGINNING

Cutoffs = Mapping[str, datetime]
"""Maps each stream to the time up to which its rows are deleted. Always contains the default key ``OTHER_STREAMS``."""
OTHER_STREAMS = ""

_CUTOFF_REFRESH_SECONDS = 1.0
"""How often a sweep rereads its cutoffs, in case a stream's ``keep`` has been increased."""


class Span(NamedTuple):
    start: datetime
    end: datetime


class _Page(NamedTuple):
    """One transaction's result: the rows read, the expired rows that are still needed, and the number deleted."""

    rows: Sequence[Row[Any]]
    needed: Collection[Row[Any]]
    deleted: int


def spans(done: Cutoffs, wanted: Cutoffs) -> list[Span]:
    """Return the sorted time ranges to scan to get from the previous sweep's cutoffs (``done``) to ``wanted``."""
    # Every row before the earliest cutoff has expired, so starting at the oldest row costs nothing extra.
    needed = [Span(BEGINNING, min(wanted.values()))]
    needed += (Span(_cutoff(done, stream), _cutoff(wanted, stream)) for stream in {*done, *wanted})
    merged: list[Span] = []
    for span in sorted(each for each in needed if each.start < each.end):
        if merged and span.start <= merged[-1].end:
            merged[-1] = Span(merged[-1].start, max(merged[-1].end, span.end))
        else:
            merged.append(span)
    return merged


@dataclasses.dataclass
class Sweep:
    """One pass over a table.

    - ``name``: the table name without its prefix.
    - ``at``: the timestamp column that determines a row's age.
    - ``index``: the name suffix of an index that sorts each part by ``at``.
    - ``parts``: conditions that select the parts of the table to scan, one at a time.
    - ``read_cutoffs``: returns the current cutoffs.
    - ``still_needed``: picks the expired rows that must be kept anyway. The next sweep checks them again.
    """

    database: Database
    name: str
    at: Column[datetime]
    index: str
    parts: Sequence[ColumnElement[bool]]
    read_cutoffs: Callable[[], Cutoffs]
    batch: int
    still_needed: Callable[[Connection, Sequence[Row[Any]]], Collection[Row[Any]]] = lambda connection, rows: ()

    def batches(self) -> Iterator[int]:
        """Yield the number of rows deleted by each transaction. Cutoffs are saved only if the sweep runs to the end."""
        cutoffs = self.read_cutoffs()
        read_at = time.monotonic()
        needed_since: dict[str, datetime] = {}
        for span in spans(self._saved_cutoffs(), cutoffs):
            for part in self.parts:
                last = None
                while True:
                    if time.monotonic() - read_at > _CUTOFF_REFRESH_SECONDS:
                        cutoffs = _earliest(cutoffs, self.read_cutoffs())
                        read_at = time.monotonic()
                    page = self._delete_page(part, span, last, cutoffs)
                    for row in page.needed:
                        stream = _stream_of(row)
                        needed_since[stream] = min(row.at, needed_since.get(stream, row.at))
                    yield page.deleted
                    if len(page.rows) < self.batch:
                        break
                    last = page.rows[-1]
        self._save(_earliest(cutoffs, {**cutoffs, **needed_since}))

    def _delete_page(self, part: ColumnElement[bool], span: Span, last: Row[Any] | None, cutoffs: Cutoffs) -> _Page:
        table = self.at.table

        def work(connection: Connection) -> _Page:
            rows = connection.execute(self._page(part, span, last)).all()
            old = [row for row in rows if row.at <= _cutoff(cutoffs, _stream_of(row))]
            needed = set(self.still_needed(connection, old)) if old else set()
            keys = [row[2:] for row in old if row not in needed]
            # Recheck the conditions: a row that has changed since it was read has a later timestamp, and must be kept.
            deleted = delete_by_key(connection, table, keys, part, self.at <= span.end)
            return _Page(rows, needed, deleted)

        return self.database.run("cleanup", work)

    def _page(self, part: ColumnElement[bool], span: Span, last: Row[Any] | None) -> Select[Any]:
        """Build the query for the page that follows the row ``last``.

        During a long transaction, such as a nightly dump, the server can't purge the index entries of deleted rows, so
        searching from the beginning would reread them for every page.
        """
        table = self.at.table
        key = list(table.primary_key)
        page: Select[Any] = select(self.at.label("at"), table.c.channel, *key).where(part, self.at <= span.end)
        if last is None:
            page = page.where(self.at >= span.start)
        else:
            # The server can't use the index for the second condition, so the first one provides the lower bound.
            page = page.where(self.at >= last.at, (self.at > last.at) | (tuple_(*key) > tuple(last[2:])))
        return force_index(page, table, f"ix_{table.name}_{self.index}").order_by(self.at, *key).limit(self.batch)

    def _saved_cutoffs(self) -> Cutoffs:
        saved = self.database.run("cleanup", self._read_progress).get(self.name, {})
        return {OTHER_STREAMS: BEGINNING} | {stream: datetime.fromisoformat(at) for stream, at in saved.items()}

    def _save(self, cutoffs: Cutoffs) -> None:
        """Save the cutoffs. No lease check is needed, because the cutoffs of any finished sweep remain valid."""
        lease = self.database.tables.lease

        def work(connection: Connection) -> None:
            progress = orjson.dumps(self._read_progress(connection) | {self.name: dict(cutoffs)})
            connection.execute(update(lease).where(lease.c.name == "cleanup").values(progress=progress))

        self.database.run("cleanup", work)

    def _read_progress(self, connection: Connection) -> dict[str, Any]:
        c = self.database.tables.lease.c
        saved = connection.execute(select(c.progress).where(c.name == "cleanup")).scalar()
        return dict(orjson.loads(saved or b"{}"))


def _stream_of(row: Row[Any]) -> str:
    channel: str = row.channel
    return channel.partition(":")[0]


def _cutoff(cutoffs: Cutoffs, stream: str) -> datetime:
    return cutoffs.get(stream, cutoffs[OTHER_STREAMS])


def _earliest(one: Cutoffs, other: Cutoffs) -> Cutoffs:
    return {stream: min(_cutoff(one, stream), _cutoff(other, stream)) for stream in {*one, *other}}

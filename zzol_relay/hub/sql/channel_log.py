"""Read the outbox as a per-channel event log, for clients of durable streams.

Each method serves a batch of requests with a few statements, using range scans on the unique (channel, sequence) index.
A channel is locked from when a row is numbered until the commit, so its rows become visible in sequence order.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

import orjson
from sqlalchemy import Connection, bindparam, select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.deployment.sql.durable_streams import durable_epochs
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import Event, entry_fields

T = TypeVar("T")

_INLINE_BYTES = 1024
"""Larger payloads are fetched by a second query, once we know how many of them fit in the result."""
_MAX_IDS_PER_QUERY = 1000
_MAX_SELECTS_PER_UNION = 100
_UNSENT = "(status IN ('PENDING', 'IN_PROGRESS') AND stream_entry_id = '' AND replays = 0)"
# Pack the metadata into one JSON column. This is much faster, because PyMySQL decodes each column in Python.
_EVENT = (
    f"CASE WHEN LENGTH(payload) <= {_INLINE_BYTES} THEN payload END, JSON_ARRAY(sequence, prev_sequence, status, id,"
    " LENGTH(payload), stream_entry_id, HEX(event_id), event_type, schema_version, correlation_id, causation_id,"
    " traceparent, occurred_at)"
)


class End(NamedTuple):
    """A channel's ``last`` sequence number, and the last one ``released`` to clients. Later events are held back."""

    released: int
    last: int


class Range(NamedTuple):
    """A request for a channel's rows with ``after < sequence <= until``, read from the newest if ``reverse`` is set.

    The result is limited to ``rows`` rows and ``size`` payload bytes, but the first row is returned whatever its size.
    """

    channel: str
    after: int
    until: int
    rows: int
    size: int
    reverse: bool = False


class LogRow(NamedTuple):
    """An outbox row in the form of a Redis entry. ``fields`` is empty if the event was discarded."""

    sequence: int
    prev_sequence: int
    entry_id: str = ""
    fields: Sequence[bytes] = ()


class Rows(NamedTuple):
    """The result of reading a ``Range``. If ``more`` is true, a limit was reached and more rows may remain."""

    rows: Sequence[LogRow]
    more: bool


class _Part(NamedTuple):
    """One SELECT in a UNION. ``rest`` is the SQL that follows ``WHERE channel = ? AND``."""

    channel: str
    rest: str


class ChannelLog:
    """Runs the event log queries. ``declare`` stores this process's stream declarations. Thread-safe."""

    def __init__(self, database: Database, settings: Settings, declare: Callable[[], None]) -> None:
        self._db = database
        self._tables = database.tables
        self._settings = settings
        self._declare = declare
        c = self._tables.channel.c
        is_requested = c.channel.in_(bindparam("channels", expanding=True))
        self._select_sequences = select(c.channel, c.last_sequence).where(is_requested)
        self._select_pauses = select(self._tables.pause)

    def read(self, work: Callable[[Connection], T]) -> tuple[T, dict[str, str]]:
        """Run ``work``, then read each durable stream's epoch, and return both results. Database errors propagate."""

        def with_epochs(connection: Connection) -> tuple[T, dict[str, str]]:
            return work(connection), durable_epochs(connection, self._tables)

        self._declare()
        try:
            return self._db.run("log", with_epochs)
        except DBAPIError as error:
            if not error.connection_invalidated:
                raise
        # Retry once, because the pooled connection may predate a database restart.
        return self._db.run("log", with_epochs)

    def ends(self, connection: Connection, requested: Sequence[tuple[str, int | None]]) -> list[End]:
        """Return the ``End`` of each requested channel.

        Each request pairs a channel with a sequence number that is already known to be released, or with None.

        A committed event is normally released whether or not it has reached Redis. If an operator holds events back,
        with a pause or ``on_dead_letter = "block"``, an event is only released once it has been sent.
        """
        last = self._last_sequences(connection, [channel for channel, _ in requested])
        if not last:
            return [End(0, 0)] * len(requested)
        pauses = self._pauses(connection)
        blocks = self._db.effective_settings.on_dead_letter(self._settings) == "block"
        held = [
            (channel, known)
            for channel, known in requested
            if last.get(channel, 0) > (known or 0)
            and (blocks or any(pause.covers("stream", channel.partition(":")[0]) for pause in pauses))
        ]
        unknown = [channel for channel, known in held if known is None]
        sent = dict(zip(unknown, self._newest(connection, [(each, f"NOT {_UNSENT}") for each in unknown]), strict=True))
        parts = [
            _Part(channel, f"sequence > {known or sent.get(channel, 0):d} AND {_UNSENT} ORDER BY sequence LIMIT 1")
            for channel, known in held
        ]
        waiting = dict(zip(held, self._union(connection, "prev_sequence", parts), strict=True))
        ends = []
        for request in requested:
            end = last.get(request[0], 0)
            first = waiting.get(request)
            ends.append(End(min(end, first[0][0] or 0) if first else end, end))
        return ends

    def ranges(self, connection: Connection, requested: Sequence[Range]) -> list[Rows]:
        """Return the rows in each range. Check ``LogRow.prev_sequence`` to detect rows deleted by cleanup."""
        parts = [
            _Part(
                each.channel,
                f"sequence > {each.after:d} AND sequence <= {each.until:d}"
                f" ORDER BY sequence {'DESC' if each.reverse else ''} LIMIT {each.rows:d}",
            )
            for each in requested
        ]
        found = [
            [(*orjson.loads(text), data) for data, text in rows] for rows in self._union(connection, _EVENT, parts)
        ]
        chosen = [_fitting(each, rows) for each, rows in zip(requested, found, strict=True)]
        large = self._payloads(connection, [row[3] for rows in chosen for row in rows if row[-1] is None])
        results = []
        for each, rows, all_rows in zip(requested, chosen, found, strict=True):
            # Skip rows that were deleted between the two queries.
            whole = [self._log_row(each.channel, row, large) for row in rows if row[-1] is not None or row[3] in large]
            results.append(Rows(whole, len(rows) < len(all_rows) or len(rows) == each.rows))
        return results

    def are_intact(self, connection: Connection, requested: Sequence[tuple[str, int, int]]) -> list[bool]:
        """For each (channel, after, until), return whether all rows with ``after < sequence <= until`` still exist."""
        parts = [
            _Part(channel, f"sequence > {after:d} AND sequence <= {until:d}") for channel, after, until in requested
        ]
        found = self._union(connection, "MIN(prev_sequence), SUM(sequence - prev_sequence)", parts)
        return [
            first is not None and first <= after and first + int(covered) == until
            for (_, after, until), ((first, covered),) in zip(requested, found, strict=True)
        ]

    def predecessors(self, connection: Connection, requested: Sequence[tuple[str, int, str]]) -> list[int | None]:
        """For each (channel, sequence, event ID), return the previous sequence number, or None if no row matches."""
        parts = [_Part(channel, f"sequence = {sequence:d}") for channel, sequence, _ in requested]
        found = self._union(connection, "event_id, prev_sequence", parts)
        return [
            (rows[0][1] or 0) if rows and str(uuid.UUID(bytes=bytes(rows[0][0]))) == event_id else None
            for (_, _, event_id), rows in zip(requested, found, strict=True)
        ]

    def sequences_at(self, connection: Connection, requested: Sequence[tuple[str, str]]) -> list[int | None]:
        """For each (channel, entry ID), return the last sequence number a stream reader has seen by that entry.

        The result is None if the next event is in flight: it may already be in the stream, but its row has no entry ID
        yet.
        """
        last = self._last_sequences(connection, [channel for channel, _ in requested])
        pauses = self._pauses(connection)
        read = self._newest(connection, [(channel, _published_until(entry_id)) for channel, entry_id in requested])
        parts = [
            _Part(channel, f"sequence > {sequence:d} ORDER BY sequence LIMIT 1")
            for (channel, _), sequence in zip(requested, read, strict=True)
        ]
        following = self._union(connection, "prev_sequence, status, stream_entry_id", parts)
        results: list[int | None] = []
        for (channel, entry_id), sequence, rows in zip(requested, read, following, strict=True):
            if not rows:
                results.append(max(sequence, last.get(channel, 0)))
                continue
            before, status, its_entry = rows[0]
            if status in (Status.PENDING, Status.IN_PROGRESS):
                sure = any(pause.covers("stream", channel.partition(":")[0]) for pause in pauses)
            else:
                # The row may have been marked as published between the two queries.
                sure = not its_entry or entry_order(its_entry) > entry_order(entry_id)
            results.append((before or 0) if sure else None)
        return results

    def next_entries(self, connection: Connection, requested: Sequence[tuple[str, int, str]]) -> list[str | None]:
        """For each (channel, sequence, entry ID or ''), return the entry of the first event that follows both.

        The result is None if no event follows, '' if its row isn't marked yet, and "0-1", the lowest ID, if the rows
        after the sequence number were deleted. Dead letters don't count, because they have no entry.
        """
        last = self._last_sequences(connection, [channel for channel, _, _ in requested])
        with_entry = [(channel, _included_until(entry_id)) for channel, _, entry_id in requested if entry_id]
        included = iter(self._newest(connection, with_entry))
        parts = []
        for channel, sequence, entry_id in requested:
            later = f"sequence > {max(sequence, next(included) if entry_id else 0):d}"
            # A replayed event's entry comes after those of its successors.
            in_order = f"(status = 'PUBLISHED' AND replays = 0 OR {_UNSENT})"
            parts += [
                _Part(channel, f"{rest} ORDER BY sequence LIMIT 1") for rest in (later, f"{later} AND {in_order}")
            ]
        found = self._union(connection, "prev_sequence, stream_entry_id", parts)
        results: list[str | None] = []
        for (channel, sequence, entry_id), first, sent in zip(requested, found[::2], found[1::2], strict=True):
            deleted_until = (first[0][0] or 0) if first else last.get(channel, 0)
            entries = [row[1] for row in (*first, *sent) if row[1]]
            if deleted_until > sequence and not entry_id:
                results.append("0-1")
            elif sent and not sent[0][1]:
                results.append("")
            else:
                results.append(min(entries, key=entry_order, default=None))
        return results

    def _pauses(self, connection: Connection) -> list[Pause]:
        return [Pause(*row) for row in connection.execute(self._select_pauses)]

    def _last_sequences(self, connection: Connection, channels: Sequence[str]) -> dict[str, int]:
        rows = connection.execute(self._select_sequences, {"channels": channels})
        return {row.channel: row.last_sequence for row in rows}

    def _newest(self, connection: Connection, requested: Sequence[tuple[str, str]]) -> list[int]:
        """For each (channel, SQL condition), return the highest matching sequence number, or 0."""
        parts = [
            _Part(channel, f"sequence > 0 AND {where} ORDER BY sequence DESC LIMIT 1") for channel, where in requested
        ]
        return [rows[0][0] if rows else 0 for rows in self._union(connection, "sequence", parts)]

    def _union(self, connection: Connection, columns: str, parts: Sequence[_Part]) -> list[list[Sequence[Any]]]:
        """Run the parts as a UNION, and return each part's rows, which are in no particular order.

        This uses raw SQL, because SQLAlchemy would take longer to build the statement than the server takes to run it.
        """
        found: list[list[Sequence[Any]]] = [[] for _ in parts]
        outbox = self._tables.outbox
        table = connection.dialect.identifier_preparer.format_table(outbox)
        if self._db.is_sqlite:
            form = "SELECT * FROM ({})"
            source = f"{table} WHERE channel = ?"
        else:
            form = "({})"
            source = f"{table} FORCE INDEX (`uq_{outbox.name}_sequence`) WHERE channel = %s"
        selects = [f"SELECT {number}, {columns} FROM {source} AND {part.rest}" for number, part in enumerate(parts)]  # noqa: S608
        for some in batched(list(zip(selects, parts, strict=True)), _MAX_SELECTS_PER_UNION):
            statement = " UNION ALL ".join(form.format(text) for text, _ in some)
            channels = tuple(part.channel for _, part in some)
            for row in connection.exec_driver_sql(statement, channels).all():
                found[row[0]].append(row[1:])
        return found

    def _payloads(self, connection: Connection, ids: Sequence[int]) -> dict[int, bytes]:
        c = self._tables.outbox.c
        found: dict[int, bytes] = {}
        for some in batched(ids, _MAX_IDS_PER_QUERY):
            rows = connection.execute(select(c.id, c.payload).where(c.id.in_(some)))
            found.update((row.id, row.payload) for row in rows)
        return found

    def _log_row(self, channel: str, row: Sequence[Any], large: dict[int, bytes]) -> LogRow:
        sequence, before, status, id_, _, entry_id, event_id, type_, version, *causes, occurred_at, data = row
        if status == Status.DISCARDED:
            return LogRow(sequence, before or 0)
        occurred_at = datetime.fromisoformat(occurred_at + "Z")
        event = Event(
            channel, type_, event_id=uuid.UUID(int=int(event_id, 16)), sequence=sequence, schema_version=version,
            correlation_id=causes[0], causation_id=causes[1], traceparent=causes[2], occurred_at=occurred_at,
        )  # fmt: skip
        fields = entry_fields(event, bytes(large[id_] if data is None else data), self._settings.source)
        fields[-2:-2] = ("prevsequence", str(before or 0))
        raw = [each.encode() if isinstance(each, str) else each for each in fields]
        return LogRow(sequence, before or 0, entry_id or "0-0", raw)


def _fitting(requested: Range, rows: Sequence[Sequence[Any]]) -> Sequence[Sequence[Any]]:
    ordered = sorted(rows, key=lambda row: row[0], reverse=requested.reverse)
    size = 0
    for index, row in enumerate(ordered):
        size += row[4]
        if index and size > requested.size:
            return ordered[:index]
    return ordered


def _published_until(entry_id: str) -> str:
    """Return an SQL condition that matches rows published at or before an entry ID."""
    return f"status = 'PUBLISHED' AND {_is_at_most('stream_entry_id', entry_id)}"


def _included_until(entry_id: str) -> str:
    """Like ``_published_until``, but also match a repaired row by the entry that Redis last lost."""
    return f"({_published_until(entry_id)} OR {_is_at_most('former_entry_ids', entry_id)})"


def _is_at_most(column: str, entry_id: str) -> str:
    """Return an SQL condition that compares the entry ID at the start of a column.

    The millisecond parts can be compared as strings, because they all have the same number of digits.
    """
    ms, number = entry_order(entry_id)
    prefix = f"{ms:013d}-"
    same_ms = f"{column} < '{ms + 1:013d}-' AND SUBSTR({column}, {len(prefix) + 1}) + 0 <= {number:d}"
    return f"({column} < '{prefix}' OR ({same_ms}))"

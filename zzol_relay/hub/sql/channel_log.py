"""Reads the outbox as a log of each channel, for the clients of durable streams.

Each method serves a batch of requests with one or a few statements. All of them read ranges of the unique index on
channel and sequence. A channel is locked from ``record()`` to the commit, so its rows become visible in their order.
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
"""Larger payloads are read in a second step, when it is known how many of them fit."""
_MAX_IDS_PER_QUERY = 1000
_MAX_SELECTS_PER_UNION = 100
_UNSENT = "(status IN ('PENDING', 'IN_PROGRESS') AND stream_entry_id = '' AND replays = 0)"
# PyMySQL decodes each column in Python. One column of JSON is much faster.
_EVENT = (
    f"CASE WHEN LENGTH(payload) <= {_INLINE_BYTES} THEN payload END, JSON_ARRAY(sequence, prev_sequence, status, id,"
    " LENGTH(payload), stream_entry_id, HEX(event_id), event_type, schema_version, correlation_id, causation_id,"
    " traceparent, occurred_at)"
)


class End(NamedTuple):
    """``last`` is the last sequence of a channel. Clients may get its events up to ``released``; later ones wait."""

    released: int
    last: int


class Range(NamedTuple):
    """The rows after the sequence ``after``, up to ``until``: the first ones, or with ``reverse`` the last ones.

    At most ``rows`` of them, with ``size`` bytes of data. The first one always fits.
    """

    channel: str
    after: int
    until: int
    rows: int
    size: int
    reverse: bool = False


class LogRow(NamedTuple):
    """An event as its entry would be, after the sequence ``before``. It has no ``fields`` if it was discarded."""

    sequence: int
    before: int
    entry_id: str = ""
    fields: Sequence[bytes] = ()


class Rows(NamedTuple):
    """The rows of a range. With ``more``, a limit has cut the result, so the range may have further rows."""

    rows: Sequence[LogRow]
    more: bool


class _Part(NamedTuple):
    """One SELECT of a union. ``rest`` follows the condition on the channel."""

    channel: str
    rest: str


class ChannelLog:
    """The log's queries. ``declare`` stores this process's stream declarations. Thread-safe."""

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
        """What ``work`` returns, and the epoch of each durable stream after it. Raises the database's errors."""

        def with_epochs(connection: Connection) -> tuple[T, dict[str, str]]:
            return work(connection), durable_epochs(connection, self._tables)

        self._declare()
        try:
            return self._db.run("log", with_epochs)
        except DBAPIError as error:
            if not error.connection_invalidated:
                raise
        # The pool may have had this connection since before a restart of the database.
        return self._db.run("log", with_epochs)

    def ends(self, connection: Connection, requested: Sequence[tuple[str, int | None]]) -> list[End]:
        """The ``End`` of each channel. Each comes with a sequence that is known to be released, or None.

        A committed event is released whether or not Redis has it, unless an operator holds it back: by a pause, or by
        ``on_dead_letter = "block"``. Then it is released when it has been sent.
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
        """The rows of each range. Those that the cleanup has deleted are missing: compare ``before``."""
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
            # A row may have been deleted between the two steps.
            whole = [self._log_row(each.channel, row, large) for row in rows if row[-1] is not None or row[3] in large]
            results.append(Rows(whole, len(rows) < len(all_rows) or len(rows) == each.rows))
        return results

    def are_whole(self, connection: Connection, requested: Sequence[tuple[str, int, int]]) -> list[bool]:
        """For each channel, whether it has every row after one sequence and up to another."""
        parts = [
            _Part(channel, f"sequence > {after:d} AND sequence <= {until:d}") for channel, after, until in requested
        ]
        found = self._union(connection, "MIN(prev_sequence), SUM(sequence - prev_sequence)", parts)
        return [
            first is not None and first <= after and first + int(covered) == until
            for (_, after, until), ((first, covered),) in zip(requested, found, strict=True)
        ]

    def predecessors(self, connection: Connection, requested: Sequence[tuple[str, int, str]]) -> list[int | None]:
        """For each channel, sequence and event id, the sequence before that event; None if it was not recorded."""
        parts = [_Part(channel, f"sequence = {sequence:d}") for channel, sequence, _ in requested]
        found = self._union(connection, "event_id, prev_sequence", parts)
        return [
            (rows[0][1] or 0) if rows and str(uuid.UUID(bytes=bytes(rows[0][0]))) == event_id else None
            for (_, _, event_id), rows in zip(requested, found, strict=True)
        ]

    def sequences_at(self, connection: Connection, requested: Sequence[tuple[str, str]]) -> list[int | None]:
        """For each channel and entry id, the last sequence that a reader of the stream has had at that entry.

        None if the next event is in flight: it may be in the stream, and its row does not say where yet.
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
                # It may have been marked between the two steps.
                sure = not its_entry or entry_order(its_entry) > entry_order(entry_id)
            results.append((before or 0) if sure else None)
        return results

    def _pauses(self, connection: Connection) -> list[Pause]:
        return [Pause(*row) for row in connection.execute(self._select_pauses)]

    def _last_sequences(self, connection: Connection, channels: Sequence[str]) -> dict[str, int]:
        rows = connection.execute(self._select_sequences, {"channels": channels})
        return {row.channel: row.last_sequence for row in rows}

    def _newest(self, connection: Connection, requested: Sequence[tuple[str, str]]) -> list[int]:
        """For each channel, the last sequence whose row meets a condition, or 0."""
        parts = [
            _Part(channel, f"sequence > 0 AND {where} ORDER BY sequence DESC LIMIT 1") for channel, where in requested
        ]
        return [rows[0][0] if rows else 0 for rows in self._union(connection, "sequence", parts)]

    def _union(self, connection: Connection, columns: str, parts: Sequence[_Part]) -> list[list[Sequence[Any]]]:
        """The rows of each part, in no particular order.

        As text, because SQLAlchemy would take longer to build the statement than the server to answer it.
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
    """The SQL condition for rows published up to an entry id. The milliseconds of all ids have equally many digits."""
    ms, number = entry_order(entry_id)
    prefix = f"{ms:013d}-"
    same_ms = f"stream_entry_id < '{ms + 1:013d}-' AND SUBSTR(stream_entry_id, {len(prefix) + 1}) + 0 <= {number:d}"
    return f"status = 'PUBLISHED' AND (stream_entry_id < '{prefix}' OR ({same_ms}))"

"""Writes outbox rows in the caller's transaction, and reads them for operators."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import Connection, Row, bindparam
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched, batched_by_size
from zzol_relay.base.database.connections.interrupted import OutOfStepError
from zzol_relay.base.database.dialect import utc_after, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import InvalidEventError, SequenceError
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id
from zzol_relay.outbox.sql.prepared import PreparedSql
from zzol_relay.outbox.sql.sequences import Sequences

_MAX_IDS = 500
"""Event ids in one ``IN (...)``. With very many, the server would read the whole table."""
_MAX_STATEMENT_BYTES = 512 * 1024
"""A larger statement would save little, and the server's ``max_allowed_packet`` might refuse it."""
_STATEMENT_OVERHEAD_BYTES = 500
_ROW_OVERHEAD_BYTES = 300
_BYTES_PER_ID = 36
"""Upper bounds on the parts of a statement: its keywords and names, the numbers and times of a row, and an id."""


@dataclasses.dataclass(frozen=True, slots=True)
class OutboxRecord:
    """One outbox row, for operators. ``payload`` is JSON.

    ``due_at``: when the poller may publish a pending event, or when the claim of an event in progress ends. For all
    others, when they got their status. ``published_by`` is ``after_commit`` or ``poller``, and empty until then.
    """

    id: int
    event_id: uuid.UUID
    stream_key: str
    channel: str
    sequence: int | None
    event_type: str
    schema_version: int
    status: Status
    retry_count: int
    replays: int
    last_error: str | None
    correlation_id: str | None
    causation_id: str | None
    occurred_at: datetime
    created_at: datetime
    due_at: datetime
    stream_entry_id: str
    published_by: str
    payload: bytes

    @property
    def published_at(self) -> datetime | None:
        """When the event was published; None if it is not."""
        return self.due_at if self.status is Status.PUBLISHED else None


class OutboxWriter:
    """The statements of ``relay.record()``. They run on the caller's connection, in the caller's transaction."""

    def __init__(self, tables: Tables, token: bytes, poller_delay: float, max_payload_bytes: int) -> None:
        """``token`` identifies this process. New rows belong to it for ``poller_delay`` seconds."""
        self._tables = tables
        self._token = token
        self._lease = round(poller_delay * 1e6)
        self._max_payload_bytes = max_payload_bytes
        # The server takes a statement of this size, because one event may need it when its bytes are escaped.
        self._max_bytes = min(2 * max_payload_bytes, _MAX_STATEMENT_BYTES) - _STATEMENT_OVERHEAD_BYTES
        self._sequences = Sequences(tables.channel, self._max_bytes)
        self._insert = PreparedSql(
            tables.outbox.insert().values(
                due_at=utc_after(bindparam("lease")),
                created_at=utc_now(),
                status=Status.PENDING.value,
                retry_count=0,
                replays=0,
            )
        )

    def for_tables(self, tables: Tables) -> OutboxWriter:
        return OutboxWriter(tables, self._token, self._lease / 1e6, self._max_payload_bytes)

    def insert(
        self, connection: Connection, rows: Sequence[OutgoingEvent], *, leased: bool
    ) -> list[Sequence[OutgoingEvent]]:
        """Insert completed events as PENDING rows, and give them their sequences. Channels are locked in this order.

        Returns the groups of rows that have shared an INSERT. Only the first of each gets its id, because the others
        need not follow it: ``row_ids`` reads them.

        With ``leased`` the rows belong to this process, which publishes them after the commit. Otherwise the poller may
        take them at once. Raises ``InvalidEventError`` or ``SequenceError`` if the outbox already has an event's id or
        sequence. Of several rows, some may be written by then.
        """
        self._allocate(connection, [row for row in rows if row.event.ordered])
        lease = self._lease if leased else 0
        # SQLite has no round trips to save.
        may_share = len(rows) > 1 and connection.dialect.name != "sqlite"
        groups = batched_by_size(rows, _bytes_of, self._max_bytes) if may_share else [[row] for row in rows]
        shared = []
        for group in groups:
            if len(group) > 1 and self._insert_together(connection, group, lease):
                shared.append(group)
            else:
                for row in group:
                    self._insert_alone(connection, row, lease)
        return shared

    def try_lock(self, connection: Connection, channel: str) -> bool:
        """Lock the channel, unless another transaction holds it."""
        return self._sequences.try_lock(connection, channel)

    def _allocate(self, connection: Connection, rows: Sequence[OutgoingEvent]) -> None:
        allocated = self._sequences.allocate(connection, [row.event for row in rows])
        for row, numbers in zip(rows, allocated, strict=True):
            row.event = dataclasses.replace(row.event, sequence=numbers.sequence)
            row.prev_sequence = numbers.previous

    def _insert_together(self, connection: Connection, rows: Sequence[OutgoingEvent], lease: int) -> bool:
        """Insert the rows with one statement.

        False if the outbox has refused one of them. Then none is written, and single inserts show which it was.
        """
        try:
            reply = self._insert.insert_all(connection, [self._values(row, lease) for row in rows])
        except IntegrityError:
            return False
        except StatementError as error:
            # The application will log this error, and the payloads are among the parameters.
            error.hide_parameters = True
            raise
        if reply.rowcount != len(rows) or not reply.lastrowid:
            raise OutOfStepError
        rows[0].id = int(reply.lastrowid)
        return True

    def _insert_alone(self, connection: Connection, row: OutgoingEvent, lease: int) -> None:
        try:
            reply = self._insert.execute(connection, self._values(row, lease))
        except StatementError as error:
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise self._refusal(row, error) from error
            raise
        # If the connection is one reply behind, this is the reply to the upsert. It counts 2 for a channel that exists.
        if reply.rowcount != 1 or not reply.lastrowid:
            raise OutOfStepError
        row.id = int(reply.lastrowid)

    def _values(self, row: OutgoingEvent, lease: int) -> dict[str, Any]:
        event = row.event
        assert event.occurred_at is not None
        return {
            "event_id": row.event_id.bytes,
            "stream_key": row.stream_key,
            "channel": event.channel,
            "sequence": event.sequence,
            "prev_sequence": row.prev_sequence,
            "event_type": event.type,
            "schema_version": event.schema_version,
            "payload": row.data,
            "correlation_id": event.correlation_id,
            "causation_id": event.causation_id,
            "traceparent": event.traceparent,
            "occurred_at": event.occurred_at.astimezone(UTC).replace(tzinfo=None),
            "claim_token": self._token,
            "lease": lease,
        }

    def _refusal(self, row: OutgoingEvent, error: IntegrityError) -> SequenceError | InvalidEventError:
        # The message ends with the name of the unique key; SQLite's with the last column of it.
        if not str(error.orig).rstrip("')\"").endswith("sequence"):
            return repeated_id(row.event_id, IN_OUTBOX)
        sequence = row.event.sequence or 0
        return SequenceError(
            row.event.channel,
            sequence,
            sequence,
            f"its counter in {self._tables.channel.name} is behind the outbox: was it deleted, or restored from"
            " a backup? Set last_sequence to the highest sequence among the channel's events",
        )

    def row_ids(self, connection: Connection, event_ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, int]:
        """The rows of those of these events that the transaction of ``connection`` can see."""
        table = connection.dialect.identifier_preparer.format_table(self._tables.outbox)
        if connection.dialect.name != "sqlite":
            # At SERIALIZABLE each read locks. So a scan would wait for the events of other transactions.
            table += f" FORCE INDEX (uq_{self._tables.outbox.name}_event_id)"
        batch_size = max(1, min(_MAX_IDS, self._max_bytes // _BYTES_PER_ID))
        found: dict[uuid.UUID, int] = {}
        for some in batched(event_ids, batch_size):
            wanted = ",".join(f"x'{event_id.hex}'" for event_id in some)
            # With a limit, because the session may have a lower sql_select_limit. With the status, because MariaDB 11
            # scans a small index if that has all the columns.
            chosen = f"SELECT event_id, id, status FROM {table}"  # noqa: S608
            statement = f"{chosen} WHERE event_id IN ({wanted}) LIMIT {len(some)}"
            rows = connection.exec_driver_sql(statement)
            found.update((uuid.UUID(bytes=bytes(event_id)), row_id) for event_id, row_id, _ in rows)
        return found


def _bytes_of(row: OutgoingEvent) -> int:
    """The maximum size of a row in an INSERT. The driver may escape each byte."""
    event = row.event
    texts = (row.stream_key, event.channel, event.type, event.correlation_id, event.causation_id, event.traceparent)
    return 2 * (row.size + sum(len(text.encode()) for text in texts if text)) + _ROW_OVERHEAD_BYTES


def to_record(row: Row[Any], *, payload: bool = True) -> OutboxRecord:
    """A whole row as an ``OutboxRecord``. Without ``payload``, the row may lack that column."""
    fields = {name: getattr(row, name) for name in OutboxRecord.__slots__ if payload or name != "payload"}
    fields["event_id"] = uuid.UUID(bytes=bytes(row.event_id))
    fields["status"] = Status(row.status)
    fields["payload"] = bytes(row.payload) if payload else b""
    return OutboxRecord(**fields)

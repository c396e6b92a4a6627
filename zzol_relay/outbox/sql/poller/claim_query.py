"""Locks the rows that have been due for longest.

During a long transaction elsewhere, such as a nightly dump, the server keeps the index entries of all rows that were
published since. A search from the start of the index reads all of them. Most searches therefore start where the last
one found its first row, and the longer a full search takes, the fewer there are. A locking read that finds nothing
costs MariaDB 25 times as much as a plain one. So a plain read comes first, unless the last search or the wake query has
found rows.
"""

from __future__ import annotations

import itertools
import time
import uuid
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, bindparam, case, func, null, select

from zzol_relay.base.database.dialect import seconds_since, utc_after, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.event import Event
from zzol_relay.base.retry_policy import throttle_delay
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.sql.poller.parking import PARKED_UNTIL, Hold
from zzol_relay.outbox.sql.prepared import IDS, PreparedSql

_OVERLAP_SECONDS = 2.0
"""Seconds by which searches overlap, to find rows of transactions that commit late."""
_FULL_LOOKBACK_SECONDS = 10 * 365 * 86400.0
_FULL_SEARCH_SHARE = 0.02
"""The share of time that full searches may take. They find rows of transactions longer than ``_OVERLAP_SECONDS``."""
_MAX_FULL_SEARCH_INTERVAL_SECONDS = 60.0
_PARKED_CHECK_INTERVAL_SECONDS = 2.0
"""Seconds between two checks for parked rows while other rows are waiting to be sent. It is only a fallback: when a
hold ends, ``search_from_start`` is called."""


class DueRows:
    """Finds the rows for the claims of one poller."""

    def __init__(self, tables: Tables, batch: int, inline_bytes: int) -> None:
        """Larger payloads than ``inline_bytes`` are not read together with their rows."""
        t = self._t = tables.outbox
        pending = t.c.status == Status.PENDING.value

        def queries(*due: ColumnElement[bool]) -> tuple[PreparedSql, PreparedSql]:
            rows = select_outgoing(t, inline_bytes).where(pending, *due).limit(batch).with_for_update(skip_locked=True)
            any_row = select(t.c.id).where(pending, *due).limit(1)
            return PreparedSql(tables.by_due(any_row)), PreparedSql(tables.by_due(rows))

        self._due = queries(
            t.c.due_at <= utc_now(), t.c.due_at >= utc_after(bindparam("from", 0)), t.c.due_at > PARKED_UNTIL
        )
        self._parked = queries(t.c.due_at <= PARKED_UNTIL)
        by_id = select_outgoing(t, inline_bytes).where(t.c.id.in_(IDS), pending, t.c.due_at <= utc_now())
        self._lock_by_id = tables.by_id(by_id.with_for_update(skip_locked=True))
        self._batch = batch
        self._none_due_before = 0.0
        self._search_all = True
        self._next_full_search = 0.0
        self.has_resumed_rows = False
        """Whether rows were found that are parked and no longer held."""
        self._resumed_go_first = False
        self._next_parked_check = 0.0
        self._expects_rows = False

    def expect_rows(self) -> None:
        """Rows are due, so the next search may lock at once. Thread-safe."""
        self._expects_rows = True

    def search_from_start(self) -> None:
        """Make the next search a full one. Thread-safe."""
        self._search_all = True

    def lock(self, connection: Connection, holds: Collection[Hold] = ()) -> list[OutgoingEvent]:
        """Lock up to a batch of due rows that none of ``holds`` covers.

        Rows that were parked alternate with the others, so that a stream's backlog does not delay all other streams.
        """
        free = [~hold.covers(self._t) for hold in holds]
        no_longer_held = [*free, *(self._t.c.due_at != hold.parked_at for hold in holds)]
        self._resumed_go_first = self.has_resumed_rows and not self._resumed_go_first
        if self._resumed_go_first:
            rows = self._lock(connection, self._parked, no_longer_held, {})
            if rows:
                return rows
            self.has_resumed_rows = self._resumed_go_first = False
        started = time.monotonic()
        was_asked_for = self._search_all
        full = was_asked_for or started >= self._next_full_search
        self._search_all = False
        lookback = {
            "from": -round(
                1e6 * (_FULL_LOOKBACK_SECONDS if full else started - self._none_due_before + _OVERLAP_SECONDS)
            )
        }
        rows = self._lock(connection, self._due, free, lookback)
        # No row is due before it was created.
        self._none_due_before = started - (rows[0].age if rows else 0.0)
        if full:
            if was_asked_for or not rows or started >= self._next_parked_check:
                self.has_resumed_rows = (
                    connection.execute(self._parked[0].statement.where(*no_longer_held)).first() is not None
                )
                self._next_parked_check = started + _PARKED_CHECK_INTERVAL_SECONDS
            ended = time.monotonic()
            delay = throttle_delay(ended - started, _FULL_SEARCH_SHARE, max_delay=_MAX_FULL_SEARCH_INTERVAL_SECONDS)
            self._next_full_search = ended + delay
        if not rows and self.has_resumed_rows:
            self._resumed_go_first = True
            rows = self._lock(connection, self._parked, no_longer_held, {})
            self.has_resumed_rows = bool(rows)
        return rows

    def lock_by_id(self, connection: Connection, ids: Sequence[int]) -> list[OutgoingEvent]:
        """Lock those of the rows that are still due. They keep the order of ``ids``."""
        rows = connection.execute(self._lock_by_id, {"ids": ids}).all() if ids else []
        positions = {id_: position for position, id_ in enumerate(ids)}
        return sorted(itertools.starmap(to_outgoing, rows), key=lambda row: positions[row.id])

    def _lock(
        self,
        connection: Connection,
        queries: tuple[PreparedSql, PreparedSql],
        only: Sequence[ColumnElement[bool]],
        values: dict[str, int],
    ) -> list[OutgoingEvent]:
        if not only:
            return self._lock_any(connection, *queries, values)
        any_row, lock = (query.statement.where(*only) for query in queries)
        # Many held rows may not be parked yet. Step over them once, and without locks.
        ids = connection.execute(any_row.limit(self._batch), values).scalars().all()
        if not ids:
            return []
        return self.lock_by_id(connection, ids) or [to_outgoing(*row) for row in connection.execute(lock, values)]

    def _lock_any(
        self, connection: Connection, any_row: PreparedSql, lock: PreparedSql, values: dict[str, int]
    ) -> list[OutgoingEvent]:
        is_worth_locking = self._expects_rows or any_row.execute(connection, values).first() is not None
        found = lock.execute(connection, values).all() if is_worth_locking else []
        self._expects_rows = bool(found)
        return [to_outgoing(*row) for row in found]


def select_outgoing(t: Any, inline_bytes: int) -> Any:
    """Selects the arguments of ``to_outgoing`` from the outbox."""
    size = func.length(t.c.payload)
    # PyMySQL decodes each column in Python. One column of JSON is much faster than sixteen.
    fields = func.json_array(
        t.c.id, func.hex(t.c.event_id), t.c.stream_key, t.c.channel, t.c.sequence, t.c.prev_sequence, t.c.event_type,
        size, t.c.schema_version, t.c.retry_count, t.c.replays, t.c.occurred_at,
        t.c.correlation_id, t.c.causation_id, t.c.traceparent, seconds_since(t.c.created_at), t.c.former_entry_ids,
    )  # fmt: skip
    return select(fields, case((size <= inline_bytes, t.c.payload), else_=null()))


def to_outgoing(fields: str, data: bytes | None) -> OutgoingEvent:
    (
        id_, event_id, stream_key, channel, sequence, prev_sequence, event_type,
        size, schema_version, retry_count, replays, occurred_at, correlation_id, causation_id, traceparent, age,
        former,
    ) = orjson.loads(fields)  # fmt: skip
    event = Event(
        channel,
        event_type,
        sequence=sequence,
        schema_version=schema_version,
        event_id=uuid.UUID(int=int(event_id, 16)),
        occurred_at=datetime.fromisoformat(occurred_at + "Z"),
        correlation_id=correlation_id,
        causation_id=causation_id,
        traceparent=traceparent,
    )
    return OutgoingEvent(
        id=id_,
        event=event,
        data=data,
        stream_key=stream_key,
        prev_sequence=prev_sequence,
        retry_count=retry_count,
        replays=replays,
        size=size,
        # Negative if the database's clock was set back.
        age=max(0.0, float(age)),
        # The last id is cut off if they did not all fit.
        former_entry_ids=former.rpartition(" ")[0] if former else "",
    )

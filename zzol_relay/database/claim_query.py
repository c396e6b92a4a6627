"""Locks the rows that have been due for longest.

During a long transaction elsewhere, such as a nightly dump, the server keeps the index entries of all rows that were
published since. A search from the start of the index reads all of them. Most searches therefore start where the last
one found its first row, and the longer a full search takes, the fewer there are. A plain read always comes first, since
a locking read that finds nothing costs MariaDB 25 times as much.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, bindparam, case, func, null, select

from zzol_relay.core.events import Event
from zzol_relay.core.lifecycle import Status
from zzol_relay.core.ordering import OutgoingEvent
from zzol_relay.core.retry_policy import rest_after
from zzol_relay.database.dialect import seconds_since, utc_after, utc_now
from zzol_relay.database.tables import Tables

__all__ = ["DueRows", "select_outgoing", "to_outgoing"]

_OVERLAP = 2.0
"""Seconds by which searches overlap, to find rows of transactions that commit late."""
_FOREVER = 10 * 365 * 86400.0
_FULL_SEARCH_SHARE = 0.02
"""The share of time that full searches may take. They find the rows of transactions longer than ``_OVERLAP``."""
_FULL_SEARCH_PAUSE_MAX = 60.0


class DueRows:
    """Finds the rows for the claims of one poller."""

    def __init__(self, tables: Tables, batch: int, inline_bytes: int) -> None:
        """Larger payloads than ``inline_bytes`` are not read together with their rows."""
        t = tables.outbox
        due = (t.c.status == Status.PENDING.value, t.c.due_at <= utc_now(), t.c.due_at >= utc_after(bindparam("from")))
        rows = select_outgoing(t, inline_bytes).where(*due).limit(batch)
        self._any = tables.by_due(select(t.c.id).where(*due).limit(1))
        self._lock = tables.by_due(rows.with_for_update(skip_locked=True))
        self._none_due_before = 0.0
        self._search_all = True
        self._next_full_search = 0.0

    def search_from_start(self) -> None:
        """Make the next search a full one. Any thread may call this."""
        self._search_all = True

    def lock(self, connection: Connection, only: Sequence[ColumnElement[bool]] = ()) -> list[OutgoingEvent]:
        """Lock up to a batch of due rows. They have to meet the conditions in ``only``."""
        any_row, lock = (self._any.where(*only), self._lock.where(*only)) if only else (self._any, self._lock)
        started = time.monotonic()
        full = self._search_all or started >= self._next_full_search
        self._search_all = False
        reach = {"from": -round(1e6 * (_FOREVER if full else started - self._none_due_before + _OVERLAP))}
        found = connection.execute(any_row, reach).first() is not None
        rows = [to_outgoing(*row) for row in connection.execute(lock, reach).all()] if found else []
        # No row is due before it was created.
        self._none_due_before = started - (rows[0].age if rows else 0.0)
        if full:
            ended = time.monotonic()
            pause = rest_after(ended - started, _FULL_SEARCH_SHARE, longest=_FULL_SEARCH_PAUSE_MAX)
            self._next_full_search = ended + pause
        return rows


def select_outgoing(t: Any, inline_bytes: int) -> Any:
    """Selects the arguments of ``to_outgoing`` from the outbox."""
    size = func.length(t.c.payload)
    # PyMySQL decodes each column in Python. One column of JSON is much faster than sixteen.
    fields = func.json_array(
        t.c.id, func.hex(t.c.event_id), t.c.stream_key, t.c.channel, t.c.sequence, t.c.prev_sequence, t.c.event_type,
        size, t.c.schema_version, t.c.retry_count, t.c.replays, t.c.occurred_at,
        t.c.correlation_id, t.c.causation_id, t.c.traceparent, seconds_since(t.c.created_at),
    )  # fmt: skip
    return select(fields, case((size <= inline_bytes, t.c.payload), else_=null()))


def to_outgoing(fields: str, data: bytes | None) -> OutgoingEvent:
    (
        id_, event_id, stream_key, channel, sequence, prev_sequence, event_type,
        size, schema_version, retry_count, replays, occurred_at, correlation_id, causation_id, traceparent, age,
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
        age=float(age),
    )

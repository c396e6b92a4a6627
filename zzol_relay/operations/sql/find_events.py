"""Finds events in the outbox: by id, by channel, or by any text."""

from __future__ import annotations

import dataclasses
import math
import re
import sys
import time
import uuid
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Row, func, or_, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import UNPUBLISHED
from zzol_relay.consumers.sql.dead_letter_queue import ConsumerDeadLetter, to_dead_letter
from zzol_relay.operations.sql.statistics import CAP
from zzol_relay.outbox.sql.writer import OutboxRecord, to_record

SCAN_BATCH_ROWS = 10_000
"""Rows that one query of a search reads."""
_ENTRY_ID = re.compile("[0-9]{1,20}-[0-9]{1,20}")
_MAX_ENTRY_ID_LENGTH = 41


@dataclasses.dataclass(frozen=True, slots=True)
class Delivered:
    """A consumer's outcome: ``applied``, ``rejected``, ``discarded``, ``stale``, ``declined``, ``dead``."""

    consumer: str
    outcome: str
    reason: str | None
    at: datetime


class EventFinder:
    """Looks up outbox rows. Published and discarded events are found until the retention ends."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.outbox

    def by_id(self, event_id: uuid.UUID) -> OutboxRecord | None:
        """The row of an event, or None."""
        rows = self._read(select(self._t).where(self._t.c.event_id == event_id.bytes))
        return to_record(rows[0]) if rows else None

    def by_channel(
        self, channel: str, *, limit: int = 100, payloads: bool = True, below: int = sys.maxsize
    ) -> list[OutboxRecord]:
        """The newest ``limit`` events of a channel with a row id under ``below``, in sequence order."""
        t = self._t
        # With "+ 0" the server stays with the index of the channel, and does not read by id.
        newest = select(*self._columns(payloads)).where(t.c.channel == channel, t.c.id + 0 < below)
        newest = newest.order_by(t.c.sequence.desc(), t.c.id.desc()).limit(limit)
        return [to_record(row, payload=payloads) for row in reversed(self._read(newest))]

    def search(
        self,
        text: str,
        columns: Sequence[str] = ("event_type", "correlation_id", "causation_id"),
        *,
        limit: int = 100,
        below: int | None = None,
        above: int = 0,
        seconds: float = math.inf,
        payloads: bool = False,
    ) -> tuple[list[OutboxRecord], int | None]:
        """The newest ``limit`` events with ``text`` in one of the ``columns``, newest first.

        An empty text matches all. The columns have no index, which would cost every commit. So this reads the rows
        between the ids ``above`` and ``below`` in batches, and stops after ``seconds``. To continue, pass the second
        value as ``below``. It is None when all were searched.
        """
        t = self._t
        found: list[OutboxRecord] = []
        until = time.monotonic() + seconds
        below = sys.maxsize if below is None else below
        # MySQL refuses to compare an ASCII column with other text.
        matches = [t.c[name] == text for name in columns if name != "event_type" or text.isascii()]
        wanted = [or_(*matches)] if text else []
        while below > above and len(found) < limit:
            newest = select(t.c.id).where(t.c.id < below, t.c.id >= above).order_by(t.c.id.desc())
            first = self._read(newest.limit(1))
            lowest = max(above, first[0].id - SCAN_BATCH_ROWS) if first else above
            piece = newest.with_only_columns(*self._columns(payloads)).where(t.c.id >= lowest, *wanted)
            found += [to_record(row, payload=payloads) for row in self._read(piece.limit(limit - len(found)))]
            below = found[-1].id if len(found) == limit else lowest
            if time.monotonic() >= until:
                break
        return found, below if below > above else None

    def recorded(self, event_ids: Sequence[uuid.UUID]) -> set[uuid.UUID]:
        """The subset of ``event_ids`` that is in the outbox."""
        column = self._t.c.event_id
        rows = self._read(select(column).where(column.in_([each.bytes for each in event_ids]))) if event_ids else ()
        return {uuid.UUID(bytes=bytes(row.event_id)) for row in rows}

    def deliveries(self, event_id: uuid.UUID) -> list[Delivered]:
        """What each consumer did with an event, until the inbox is cleaned up."""
        c = self._db.tables.inbox.c
        # The index begins with the consumer, so the server jumps from one to the next.
        consumers: list[str] = []
        following = select(c.consumer).order_by(c.consumer).limit(1)
        while rows := self._read(following.where(c.consumer > max(consumers, default=""))):
            consumers.append(rows[0].consumer)
        chosen = select(c.consumer, c.outcome, c.reason, c.processed_at)
        rows = self._read(chosen.where(c.consumer.in_(consumers), c.event_id == event_id.bytes))
        return [Delivered(row.consumer, row.outcome, row.reason, row.processed_at) for row in rows]

    def replayed(self, event_id: uuid.UUID, channel: str, consumers: Sequence[str]) -> list[ConsumerDeadLetter]:
        """The event's replayed dead letters of these consumers. The inbox records neither a wait nor a decline."""
        if not consumers:
            return []
        c = self._db.tables.inbox_dead_letter.c
        chosen = select(*(column for column in c if column.name != "fields"))
        chosen = chosen.where(c.consumer.in_(consumers), c.channel == channel, c.event_id == event_id.bytes)
        rows = self._read(chosen.where(c.replays > 0))
        return [to_dead_letter(row, payload=False) for row in rows]

    def dead_letters_of_entry(self, text: str) -> list[ConsumerDeadLetter]:
        """The consumer dead letters with this entry id, in any status, without payloads. Empty for other text.

        There can be several, because consumers share a stream, and an entry id is unique only within its shard.
        """
        if not _ENTRY_ID.fullmatch(text):
            return []
        t = self._db.tables.inbox_dead_letter
        # If Redis has used an id again, ``DeadLetterQueue.add`` stores it with leading zeros.
        spellings = [text.replace("-", "-" + "0" * zeros) for zeros in range(_MAX_ENTRY_ID_LENGTH - len(text) + 1)]
        # The index begins with these two columns, so the server jumps from one pair to the next.
        shards = self._read(select(t.c.consumer, t.c.stream_key).distinct())
        chosen = select(*(column for column in t.c if column.name != "fields")).where(t.c.entry_id.in_(spellings))
        rows: list[Row[Any]] = []
        for consumer in sorted({shard.consumer for shard in shards}):
            keys = [shard.stream_key for shard in shards if shard.consumer == consumer]
            rows += self._read(chosen.where(t.c.consumer == consumer, t.c.stream_key.in_(keys)))
        return [to_dead_letter(row, payload=False) for row in rows]

    def predecessor(self, record: OutboxRecord) -> OutboxRecord | None:
        """The event before this one in its channel, without its payload. None if the outbox does not have it."""
        t = self._t
        if record.sequence is None:
            return None
        before = (t.c.channel == record.channel, t.c.sequence < record.sequence)
        newest = select(*self._columns(payloads=False)).where(*before).order_by(t.c.sequence.desc()).limit(1)
        rows = self._read(newest)
        return to_record(rows[0], payload=False) if rows else None

    def waiting_behind(self, record: OutboxRecord) -> int:
        """How many later events of the same channel are not published yet, counted up to 100,000."""
        if record.sequence is None:
            return 0
        t = self._t
        waiting = (
            select(t.c.id)
            .where(
                t.c.channel == record.channel,
                t.c.sequence > record.sequence,
                t.c.status.in_(sorted(UNPUBLISHED)),
            )
            .limit(CAP)
            .subquery()
        )
        (row,) = self._read(select(func.count().label("number")).select_from(waiting))
        return int(row.number)

    def _columns(self, payloads: bool) -> list[Any]:
        # A payload may have 256 KiB, and a list does not show it.
        return [column for column in self._t.c if payloads or column.name != "payload"]

    def _read(self, statement: Any) -> Sequence[Row[Any]]:
        return self._db.read("find", statement)

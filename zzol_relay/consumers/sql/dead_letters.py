"""The dead letters of consumers: stored by the consumer, and handled again after an operator replays them.

``dead_letter_list`` has what operators do with them.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

import msgspec
from sqlalchemy import ColumnElement, Connection, Row, func, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.reporting.error_report import MAX_ERROR

_SEARCH_PAGE_ROWS = 100


@dataclasses.dataclass(frozen=True, slots=True)
class ConsumerDeadLetter:
    """A stream entry that a consumer could not handle.

    ``event_id``, ``event_type`` and ``sequence`` are None if the entry is not a valid event. ``channel`` is only
    the name of the stream, without a colon, if the entry has no key.
    """

    id: int
    consumer: str
    stream_key: str
    entry_id: str
    event_id: uuid.UUID | None
    event_type: str | None
    channel: str
    sequence: int | None
    fields: Mapping[str, bytes]
    status: str
    deliveries: int
    replays: int
    last_error: str | None
    created_at: datetime
    updated_at: datetime


class DeadLetterQueue:
    """A consumer adds a DEAD_LETTER. An operator's replay makes it PENDING. The consumer then handles it again, and it
    becomes DONE or a DEAD_LETTER once more."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.inbox_dead_letter

    def add(
        self,
        connection: Connection,
        consumer: str,
        *,
        channel: str,
        stream_key: str,
        entry_id: str,
        fields: Mapping[str, bytes],
        event: InboundEvent | None,
        deliveries: int,
        error: str,
    ) -> bool:
        """Store an entry in the caller's transaction. Returns False if it is stored already."""
        event_id = event.event_id.bytes if event is not None and event.event_id is not None else None
        stored = select(self._t.c.event_id).filter_by(consumer=consumer, stream_key=stream_key)
        while (same := connection.execute(stored.filter_by(entry_id=entry_id)).first()) and same[0] != event_id:
            # A Redis that has lost an entry may give its id to another event. With a leading zero, it is the same id.
            entry_id = entry_id.replace("-", "-0")
        try:
            with connection.begin_nested():
                connection.execute(
                    self._t.insert().values(
                        consumer=consumer,
                        stream_key=stream_key,
                        entry_id=entry_id,
                        event_id=event_id,
                        event_type=event.type if event is not None else None,
                        channel=channel,
                        sequence=event.sequence if event is not None else None,
                        fields=msgspec.msgpack.encode(dict(fields)),
                        status="DEAD_LETTER",
                        deliveries=deliveries,
                        replays=0,
                        last_error=error[:MAX_ERROR],
                        created_at=utc_now(),
                        updated_at=utc_now(),
                    )
                )
        except IntegrityError:
            return False
        return True

    def next_replay(
        self, connection: Connection, consumer: str, skipped_channels: Collection[str] = (), first_id: int = 0
    ) -> ConsumerDeadLetter | None:
        """The oldest replayed dead letter of a consumer, locked until the commit.

        With ``skipped_channels``, find the first replay from ``first_id`` on that is in another channel, and return the
        oldest replay of that channel.
        """
        c = self._t.c
        is_replayed = (c.status == "PENDING") & (c.consumer == consumer)
        if not skipped_channels:
            return self._lock_first(connection, is_replayed)
        while True:
            chosen = (
                select(c.id, c.channel).where(is_replayed, c.id >= first_id).order_by(c.id).limit(_SEARCH_PAGE_ROWS)
            )
            rows = connection.execute(chosen).all()
            for channel in dict.fromkeys(row.channel for row in rows if row.channel not in skipped_channels):
                oldest = connection.scalar(select(func.min(c.id)).where(is_replayed, c.channel == channel))
                if dead := self._lock_first(connection, is_replayed & (c.id == oldest)):
                    return dead
            if len(rows) < _SEARCH_PAGE_ROWS:
                return None
            first_id = rows[-1].id + 1

    def open_replays(self, consumer: str, limit: int) -> list[int]:
        """The ids of replayed dead letters that wait for the consumer, or are being handled."""
        t = self._t
        waiting = select(t.c.id).where(t.c.status == "PENDING", t.c.consumer == consumer).limit(limit)
        return self._db.run("inbox_replay", lambda connection: list(connection.scalars(waiting)))

    def finish(self, connection: Connection, id: int) -> None:
        """Mark a replay as done, in the handler's transaction."""
        self._leave_pending(connection, id, {"status": "DONE"})

    def put_back(self, connection: Connection, id: int, error: str) -> None:
        """Make a replay that failed a dead letter again."""
        self._leave_pending(connection, id, {"status": "DEAD_LETTER", "last_error": error[:MAX_ERROR]})

    def fail(self, id: int, error: str) -> None:
        """``put_back`` in a transaction of its own."""
        self._db.run("inbox_replay", lambda connection: self.put_back(connection, id, error))

    def _lock_first(self, connection: Connection, condition: ColumnElement[bool]) -> ConsumerDeadLetter | None:
        chosen = select(self._t).where(condition).order_by(self._t.c.id).limit(1)
        row = connection.execute(chosen.with_for_update(skip_locked=True)).one_or_none()
        return None if row is None else to_dead_letter(row)

    def _leave_pending(self, connection: Connection, id: int, values: dict[str, Any]) -> None:
        pending = (self._t.c.id == id, self._t.c.status == "PENDING")
        connection.execute(update(self._t).where(*pending).values(updated_at=utc_now(), **values))


def to_dead_letter(row: Row[Any], *, payload: bool = True) -> ConsumerDeadLetter:
    """Decode a row. Without ``payload``, the row was read without its ``fields``, and they are empty."""
    values = {name: getattr(row, name) for name in ConsumerDeadLetter.__slots__ if payload or name != "fields"}
    values["event_id"] = uuid.UUID(bytes=bytes(row.event_id)) if row.event_id is not None else None
    values["fields"] = msgspec.msgpack.decode(bytes(row.fields), type=dict[str, bytes]) if payload else {}
    return ConsumerDeadLetter(**values)

"""The dead letters of consumers, as operators see them."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from sqlalchemy import Row, select

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.consumers.sql.dead_letter_queue import ConsumerDeadLetter, to_dead_letter
from zzol_relay.dead_letters.sql.failure_list import BATCH, Action, DeadLetterFilter, FailureList, ListSchema


class ConsumerDeadLetterStore(FailureList[ConsumerDeadLetter, int]):
    """Entries that a consumer could not handle, sorted by consumer."""

    def __init__(self, database: Database, settings: Settings) -> None:
        t = database.tables.inbox_dead_letter
        schema = ListSchema(table=t, id=t.c.id, sorted_by=t.c.consumer, failed_at=t.c.updated_at, index="status")
        super().__init__(database, settings, schema, audit_prefix="consumer-")

    def consumers(self, *, limit: int) -> list[str]:
        """The consumers that have dead letters, by name."""
        consumer = self._t.c.consumer
        names = select(consumer).where(self._is_listed).distinct().order_by(consumer).limit(limit)
        return [name for (name,) in self._db.read("dead_letters", names)]

    def of_events(self, event_ids: Sequence[uuid.UUID], *, limit: int) -> list[ConsumerDeadLetter]:
        """The dead letters of these events. Event ids have no index, so this may read all dead letters."""
        searched = self._listed(DeadLetterFilter(), "oldest", None)
        is_wanted = self._t.c.event_id.in_([event_id.bytes for event_id in event_ids])
        chosen = searched.with_only_columns(*self._columns(payloads=False)).where(is_wanted).limit(limit)
        return [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]

    def open_of_event(self, event_id: uuid.UUID) -> list[ConsumerDeadLetter]:
        """An event's dead letters, with those whose replay is pending. This reads all of both kinds."""
        c = self._t.c
        is_open = c.status.in_((Status.DEAD_LETTER.value, Status.PENDING.value))
        chosen = select(*self._columns(payloads=False)).where(is_open, c.event_id == event_id.bytes)
        letters = [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]
        return sorted(letters, key=lambda letter: letter.id)

    def in_channel(self, channel: str, event_id: uuid.UUID) -> list[ConsumerDeadLetter]:
        """The dead letters of one event. With its channel and the consumers, the server can use an index."""
        c = self._t.c
        # Without a condition on the status, the server jumps from one consumer to the next.
        consumers = [name for (name,) in self._db.read("dead_letters", select(c.consumer).distinct())]
        is_wanted = (c.consumer.in_(consumers), c.channel == channel, self._is_listed, c.event_id == event_id.bytes)
        chosen = select(*self._columns(payloads=False)).where(*is_wanted).order_by(c.consumer)
        return [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]

    def payloads(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """The stream entry's ``data`` field, if it has one, by dead letter id. ``numbers`` are those ids."""
        found = {}
        for number, fields in super().payloads(numbers).items():
            with suppress(KeyError, msgspec.DecodeError):
                found[number] = msgspec.msgpack.decode(fields, type=dict[str, bytes])["data"]
        return found

    def _batches(self, action: Action, ids: Sequence[int]) -> Iterable[Sequence[int]]:
        # A consumer starts on a batch at once, so no later batch may have an older dead letter of the same channel.
        if action == "replay" and len(ids) > BATCH:
            ids = sorted(ids, key=int)
        return super()._batches(action, ids)

    def _payload_column(self) -> Any:
        return self._t.c.fields

    def _location_column(self) -> Any:
        """A subquery for the file and line at which the handler raised."""
        failure = self._db.tables.failure.c
        same = (failure.consumer == self._t.c.consumer, failure.event_id == self._t.c.event_id)
        return select(failure.location).where(*same).correlate(self._t).scalar_subquery()

    def _letter(self, row: Row[Any], payload: bool) -> ConsumerDeadLetter:
        return to_dead_letter(row, payload=payload)

"""Operator queries for consumer dead letters."""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from sqlalchemy import ColumnElement, Connection, Row, Select, case, func, literal, select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import force_index, update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.job_items import consumer_replay
from zzol_relay.base.database.last_applied import applied_in_channel, is_overtaken
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.consumers.sql.dead_letter_queue import letter_columns, to_dead_letter
from zzol_relay.dead_letters.job import Action, Job, Skip
from zzol_relay.dead_letters.sql.failure_list import BATCH, FailureList, ListSchema
from zzol_relay.dead_letters.sql.older_letters import Selected, find_older


class ConsumerDeadLetterStore(FailureList[ConsumerDeadLetter, int]):
    """Entries that a consumer could not handle, sorted by consumer."""

    def __init__(self, database: Database, settings: Settings, listed: ColumnElement[bool] | None = None) -> None:
        t = database.tables.inbox_dead_letter
        last_failure = _last_failure(database.tables)
        schema = ListSchema(
            table=t,
            id=t.c.id,
            sorted_by=t.c.consumer,
            failed_at=t.c.updated_at,
            failed_first_at=t.c.created_at,
            failed_last_at=last_failure,
            aged_from=last_failure,
            index="status",
            listed=listed,
        )
        super().__init__(database, settings, schema, audit_prefix="consumer-")
        self._settings = settings

    def consumers(self, *, limit: int) -> list[str]:
        """Return the sorted names of the consumers that have dead letters."""
        consumer = self._t.c.consumer
        names = select(consumer).where(self._is_listed).distinct().order_by(consumer).limit(limit)
        return [name for (name,) in self._db.read("dead_letters", names)]

    def of_events(self, event_ids: Sequence[uuid.UUID]) -> list[ConsumerDeadLetter]:
        """Return the dead letters of these events, whatever their status."""
        letters = []
        for some in batched([event_id.bytes for event_id in event_ids], BATCH):
            chosen = select(*self._columns(payloads=False)).where(self._t.c.event_id.in_(some))
            letters += [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]
        return sorted(letters, key=lambda letter: letter.id)

    def open_of_event(self, event_id: uuid.UUID) -> list[ConsumerDeadLetter]:
        """Return an event's dead letters and pending replays. This scans every row that has either status."""
        c = self._t.c
        is_open = c.status.in_((Status.DEAD_LETTER.value, Status.PENDING.value))
        chosen = select(*self._columns(payloads=False)).where(is_open, c.event_id == event_id.bytes)
        letters = [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]
        return sorted(letters, key=lambda letter: letter.id)

    def in_channel(self, channel: str, event_id: uuid.UUID) -> list[ConsumerDeadLetter]:
        """Return an event's dead letters. Filtering by channel and consumer lets the database use an index."""
        c = self._t.c
        # Don't filter by status here, so that the database can skip through the index from one consumer to the next.
        consumers = [name for (name,) in self._db.read("dead_letters", select(c.consumer).distinct())]
        is_wanted = (c.consumer.in_(consumers), c.channel == channel, self._is_listed, c.event_id == event_id.bytes)
        chosen = select(*self._columns(payloads=False)).where(*is_wanted).order_by(c.consumer)
        return [self._letter(row, payload=False) for row in self._db.read("dead_letters", chosen)]

    def payloads(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """Map the dead letter IDs in ``numbers`` to their entries' ``data`` fields, omitting entries without one."""
        found = {}
        for number, fields in super().payloads(numbers).items():
            with suppress(KeyError, msgspec.DecodeError):
                found[number] = msgspec.msgpack.decode(fields, type=dict[str, bytes])["data"]
        return found

    def _is_overtaken(self, except_for: Collection[str]) -> ColumnElement[bool]:
        return is_overtaken(self._db.tables) & self._db.tables.inbox_dead_letter.c.consumer.not_in(except_for)

    def held(self, letters: Iterable[Selected]) -> set[int]:
        """Return the letters that an older one holds back, be it one of these. Fetches one row for each channel."""
        return set(find_older(letters, self._first_in_order).held)

    def _first_in_order(self, consumer: str, channels: Collection[str]) -> Iterable[Any]:
        c = self._t.c
        # No letter has the row number 0, so this one holds the others back even if it is selected too.
        first = self._select_in_order(consumer, channels).with_only_columns(literal(0), c.channel, func.min(c.sequence))
        return self._db.read("dead_letters", first.group_by(c.channel))

    def _still_in_order(self, consumer: str, channels: Mapping[str, Mapping[int, int]]) -> Iterable[Any]:
        newest = max(max(sequences.values()) for sequences in channels.values())
        older = self._select_in_order(consumer, channels).where(self._t.c.sequence < newest)
        return self._db.read("dead_letters", older)

    def _select_in_order(self, consumer: str, channels: Collection[str]) -> Select[Any]:
        c = self._t.c
        chosen = select(c.id, c.channel, c.sequence).where(c.consumer == consumer, c.channel.in_(channels))
        # A letter stays open if a republish applies its event, so it's not enough to leave out the overtaken ones.
        is_unapplied = c.sequence > func.coalesce(applied_in_channel(self._db.tables), 0)
        chosen = chosen.where(c.status == Status.DEAD_LETTER.value, is_unapplied)
        return force_index(chosen, self._t, f"ix_{self._t.name}_channel")

    def out_of_order(self, only_rows: Collection[int] | None) -> ConsumerDeadLetterStore:
        return _OutOfOrderReplays(self._db, self._settings, only_rows)

    def _batches(self, action: Action, ids: Sequence[int]) -> Iterable[Sequence[int]]:
        # A consumer starts on each batch as soon as it commits. Sort the IDs so that a later batch never contains an
        # older dead letter from the same channel.
        if action == "replay" and len(ids) > BATCH:
            ids = sorted(ids)
        return super()._batches(action, ids)

    def _next_attempt(self, letter: ConsumerDeadLetter) -> str:
        return consumer_replay(letter.id, letter.replays + 1)

    def _columns(self, payloads: bool) -> list[Any]:
        return letter_columns(self._db.tables, payload=payloads)

    def _payload_column(self) -> Any:
        return self._t.c.fields

    def _location_column(self) -> Any:
        """Return a subquery for the file and line where the handler raised its exception."""
        failure = self._db.tables.failure.c
        same = (failure.consumer == self._t.c.consumer, failure.event_id == self._t.c.event_id)
        return select(failure.location).where(*same).correlate(self._t).scalar_subquery()

    def _letter(self, row: Row[Any], payload: bool) -> ConsumerDeadLetter:
        return to_dead_letter(row, payload=payload)


def _last_failure(tables: Tables) -> Any:
    """Return SQL for "last failed". A replay changes ``updated_at`` even if it is held back, declined or stopped."""
    letters = tables.inbox_dead_letter
    c = letters.c
    failure = tables.failure.c
    last_at = select(failure.last_at).where(failure.event_id == c.event_id, failure.consumer == c.consumer)
    is_put_back = (c.status == Status.DEAD_LETTER.value) & (c.replays > 0)
    stored = func.coalesce(last_at.correlate(letters).scalar_subquery(), c.updated_at)
    return case((is_put_back, stored), else_=c.updated_at)


class _OutOfOrderReplays(ConsumerDeadLetterStore):
    """Stores the operator's permission with each replay. It names the replay's number, so it covers no later replay."""

    _audit_flag = "out_of_order"

    def __init__(self, database: Database, settings: Settings, only_rows: Collection[int] | None) -> None:
        super().__init__(database, settings)
        self._only_rows = only_rows

    def _change(
        self, connection: Connection, job: Job, letters: Sequence[Any], failed_before: Any, skips: dict[int, Skip]
    ) -> Sequence[Any]:
        changed = super()._change(connection, job, letters, failed_before, skips)
        c = self._t.c
        allowed = [id for id in self._ids(changed) if self._only_rows is None or id in self._only_rows]
        allow = update_by_key(self._t).where(c.id.in_(allowed)).values(out_of_order_replay=c.replays)
        try:
            connection.execute(allow)
        except DBAPIError as error:
            if is_denied(error):
                raise DeadLetterError(
                    f"to replay out of order, grant UPDATE (out_of_order_replay) on {self._t.name} to this user"
                ) from None
            raise
        return changed

"""Operator queries for outbox dead letters: events that couldn't be published.

This module adds outbox-specific behavior to the shared queries in ``dead_letters/sql/failure_list.py``.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, case, exists, func, select

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.job_items import outbox_replay
from zzol_relay.base.database.last_applied import is_overtaken_anywhere
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import UNCLAIMED, Tables
from zzol_relay.base.effective_settings.sql import on_dead_letter_in
from zzol_relay.dead_letters.job import Action, Job, Skip
from zzol_relay.dead_letters.sql.failure_list import BATCH, MAX_REPLAYS, FailureList, ListSchema
from zzol_relay.dead_letters.sql.older_letters import Selected, find_older
from zzol_relay.outbox.records import OutboxRecord
from zzol_relay.outbox.sql.poller.predecessor_query import is_predecessor, make_successors_due
from zzol_relay.outbox.sql.writer import to_record


class OutboxDeadLetterStore(FailureList[OutboxRecord, uuid.UUID]):
    """Events that couldn't be published, sorted by the time of their last failure."""

    def __init__(self, database: Database, settings: Settings) -> None:
        t = database.tables.outbox
        first_at = _first_failure(database.tables)
        schema = ListSchema(
            table=t, id=t.c.event_id, sorted_by=t.c.due_at, failed_at=t.c.due_at, failed_first_at=first_at, index="due"
        )
        super().__init__(database, settings, schema)
        self._settings = settings

    def dead_among(self, numbers: Sequence[int], *, limit: int) -> list[int]:
        """Return the row numbers in ``numbers`` that belong to dead letters."""
        number = self._t.c.id
        chosen = select(number).where(number.in_(numbers), self._is_listed).order_by(number).limit(limit)
        return [found for (found,) in self._db.read("dead_letters", chosen)]

    def _is_overtaken(self, except_for: Collection[str]) -> ColumnElement[bool]:
        tables = self._db.tables
        return self._db.run("dead_letters", lambda each: is_overtaken_anywhere(each, tables, self._t, except_for))

    def _still_in_order(self, consumer: str, channels: Mapping[str, Mapping[int, int]]) -> Iterable[Any]:
        return self._db.run("dead_letters", lambda connection: self._read_in_order(connection, consumer, channels))

    def _read_in_order(
        self, connection: Connection, _: str, channels: Mapping[str, Mapping[int, int]]
    ) -> Iterable[Any]:
        c = self._t.c
        # Within a channel, row numbers rise with the sequence numbers.
        newest = max(max(numbers) for numbers in channels.values())
        chosen = select(c.id, c.channel, c.sequence).where(c.channel.in_(channels), c.id + 0 < newest, self._is_listed)
        is_overtaken = is_overtaken_anywhere(connection, self._db.tables, self._t)
        chosen = chosen.where(c.sequence.is_not(None), c.replays < MAX_REPLAYS, ~is_overtaken)
        return connection.execute(chosen).all()

    def _held_back(self, action: Action, letters: Sequence[Any]) -> set[int]:
        return self._db.run("dead_letters", functools.partial(self._find_held, action, letters))

    def _find_held(self, action: Action, letters: Sequence[Any], connection: Connection) -> set[int]:
        if action != "replay":
            return set()
        c = self._t.c
        before = self._t.alias("predecessor")
        numbers = [letter.id for letter in letters]
        # A replayed predecessor has passed this check. Without that shortcut, each batch would read its whole channels.
        is_replayed = (before.c.replays > 0) & before.c.status.not_in(
            (Status.DEAD_LETTER.value, Status.DISCARDED.value)
        )
        is_clear = exists().where(is_predecessor(before, self._t), before.c.id.in_(numbers) | is_replayed)
        channels = set(connection.scalars(select(c.channel).where(c.id.in_(numbers), ~is_clear.correlate(self._t))))
        selection = [Selected(each.id, "", each.channel, each.sequence) for each in letters if each.channel in channels]
        return set(find_older(selection, functools.partial(self._read_in_order, connection)).held)

    def _batches(self, action: Action, ids: Sequence[uuid.UUID]) -> Iterable[Sequence[uuid.UUID]]:
        if action == "replay" and len(ids) > BATCH:
            # Keep each channel's order, or the letters of a later batch would hold back those of an earlier one.
            numbers = {id: letter.id for some in batched(ids, BATCH) for id, letter in self.find(some).items()}
            ids = sorted(ids, key=lambda id: numbers.get(id, 0))
        return super()._batches(action, ids)

    def _next_attempt(self, letter: OutboxRecord) -> str:
        return outbox_replay(letter.event_id.bytes, letter.replays + 1)

    def _letter(self, row: Row[Any], payload: bool) -> OutboxRecord:
        return to_record(row, payload=payload)

    def _values(self, action: Action) -> dict[str, Any]:
        values = super()._values(action) | {"claim_token": UNCLAIMED}
        return values | {"retry_count": 0} if action == "replay" else values

    def _change(
        self, connection: Connection, job: Job, letters: Sequence[Any], failed_before: Any, skips: dict[int, Skip]
    ) -> Sequence[Any]:
        held = self._find_held(job.verb, letters, connection)
        skips.update(dict.fromkeys(held, Skip.BLOCKED))
        free = [letter for letter in letters if letter.id not in held]
        moved = super()._change(connection, job, free, failed_before, skips)
        if moved and on_dead_letter_in(connection, self._db, self._settings) == "block":
            make_successors_due(connection, self._t, [(letter.channel, letter.sequence) for letter in moved])
        return moved


def _first_failure(tables: Tables) -> Any:
    """Return SQL for a dead letter's "first seen". A replay overwrites ``due_at``, so use the failed attempts then."""
    c = tables.outbox.c
    failure = tables.failure.c
    first_attempt = select(failure.first_at).where(failure.event_id == c.event_id, failure.consumer == "")
    first_at = first_attempt.correlate(tables.outbox).scalar_subquery()
    return case((c.replays == 0, c.due_at), else_=func.coalesce(first_at, c.due_at))

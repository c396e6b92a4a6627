"""Shrink large jobs, and delete jobs together with their audit entries."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, delete, exists, select, update

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, delete_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.database.job_items import STOPPED_BY, Outcome

NAMED_LETTERS = 1000
"""A job keeps the channel and event ID of this many letters for as long as it exists."""
_Page = Sequence[Row[Any]]


class JobCleanup:
    """Works in batches, like ``CleanupStore``."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings
        self._jobs = database.tables.job
        self._t = database.tables.job_item

    def batches(self) -> Iterator[int]:
        """Yield the number of rows that each transaction has deleted."""
        yield from self._delete_expired()
        yield from self._merge_items()

    def _delete_expired(self) -> Iterator[int]:
        for job_id in self._idle_for(self._settings.audit_retention):
            for page in self._pages(job_id):
                yield self._db.run("cleanup", functools.partial(self._delete, page))
            yield self._db.run("cleanup", functools.partial(self._delete_job, job_id))

    def _merge_items(self) -> Iterator[int]:
        """After ``retention``, replace the items beyond ``NAMED_LETTERS`` with their totals."""
        c = self._t.c
        can_merge = (c.position >= NAMED_LETTERS, c.letter_id.is_not(None), c.outcome != Outcome.WAITING.value)
        is_large = exists().where(c.job_id == self._jobs.c.id, *can_merge)
        for job_id in self._idle_for(self._settings.retention, is_large):
            for page in self._pages(job_id, *can_merge):
                yield self._db.run("cleanup", functools.partial(self._merge, page))

    def _idle_for(self, seconds: float, *conditions: ColumnElement[bool]) -> Iterator[str]:
        c = self._jobs.c
        chosen = select(c.id).where(c.active_at <= from_now(-seconds), *conditions).order_by(c.id).limit(MAX_KEYS)
        last = ""
        while rows := self._db.read("cleanup", chosen.where(c.id > last)):
            yield from (row.id for row in rows)
            last = rows[-1].id

    def _pages(self, job_id: str, *conditions: ColumnElement[bool]) -> Iterator[_Page]:
        c = self._t.c
        chosen = select(self._t).where(c.job_id == job_id, *conditions).order_by(c.position)
        last = -1
        while rows := self._db.read("cleanup", chosen.where(c.position > last).limit(self._settings.cleanup_batch)):
            yield rows
            last = rows[-1].position

    def _merge(self, page: _Page, connection: Connection) -> int:
        c = self._t.c
        groups = defaultdict(list)
        for row in page:
            # Held letters name the letter that they were behind, which no longer matters once they are merged.
            is_held = row.outcome == Outcome.DECLINED and row.other_actor and not row.other_actor.startswith(STOPPED_BY)
            actor = None if is_held else row.other_actor
            groups[row.consumer, row.event_type, row.cause, row.outcome, row.reason, actor].append(row)
        merged = []
        for first, *others in groups.values():
            total = update(self._t).where(c.job_id == first.job_id, c.position == first.position)
            total = total.where(c.letter_id.is_not(None))
            total = total.values(letters=1 + len(others), letter_id=None, event_id=None, channel=None, waits_for=None)
            if connection.execute(total).rowcount:
                merged += others
        return self._delete(merged, connection)

    def _delete(self, page: _Page, connection: Connection) -> int:
        return delete_by_key(connection, self._t, [(row.job_id, row.position) for row in page], self._t.c.letters >= 0)

    def _delete_job(self, job_id: str, connection: Connection) -> int:
        return connection.execute(delete(self._jobs).where(self._jobs.c.id == job_id)).rowcount

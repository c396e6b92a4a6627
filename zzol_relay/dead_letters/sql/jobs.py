"""Store jobs and their items. ``job_results`` reads the items."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, Row, select, update
from sqlalchemy.exc import IntegrityError, SQLAlchemyError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.job import Job, JobItem, Skip

_log = get_logger("zzol_relay")

_ITEM_FIELDS = [field.name for field in dataclasses.fields(JobItem)]
_VERB_OF_SKIP = {Skip.REPLAYED: "replay", Skip.DISCARDED: "discard"}


class JobStore:
    """Reads and writes ``relay_job``, and adds rows to ``relay_job_item``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.job
        self._items = database.tables.job_item

    def start(self, job: Job) -> bool:
        """Write the job's row. Return False if a job with this ID already exists."""

        def work(connection: Connection) -> None:
            values = {"id": job.id, "action": job.action, "actor": job.actor[:128], "expected": job.expected}
            values |= {"moved": 0, "state": "running", "error": "", "stop_requested_by": ""}
            connection.execute(self._t.insert().values(started_at=utc_now(), active_at=utc_now(), **values))

        try:
            self._db.run("jobs", work)
        except IntegrityError:
            return False
        job.is_recorded = True
        return True

    def add_batch(self, connection: Connection, job: Job, items: Sequence[JobItem], moved: int, at: datetime) -> str:
        """Store a batch in the transaction that moves its letters. Return who has asked the job to stop, or ''."""
        self._name_other_actors(connection, items, job.seen_at)
        shared = {"job_id": job.id, "created_at": at}
        rows = [{**_values(item), **shared, "position": place} for place, item in enumerate(items, job.next_position)]
        if rows:
            connection.execute(self._items.insert(), rows)
        is_this = self._t.c.id == job.id
        connection.execute(update(self._t).where(is_this).values(moved=job.moved + moved, active_at=utc_now()))
        return connection.scalar(select(self._t.c.stop_requested_by).where(is_this)) or ""

    def end(self, job: Job) -> None:
        if not job.is_recorded:
            return
        values = {"state": job.state, "error": job.error[:128], "stop_requested_by": job.stop_requested_by[:128]}
        ended = update(self._t).where(self._t.c.id == job.id)
        ended = ended.values({name: value for name, value in values.items() if value})
        try:
            self._db.run("jobs", lambda connection: connection.execute(ended))
        except (SQLAlchemyError, SchemaError) as error:
            _log.warning(
                "the end of a job could not be stored; the dashboard will show it as stalled",
                extra={"job": job.id, "error": type(error).__name__},
            )

    def get(self, id: str) -> Job | None:
        rows = self._db.read("jobs", select(self._t).where(self._t.c.id == id))
        return to_job(rows[0]) if rows else None

    def request_stop(self, id: str, actor: str) -> None:
        """Ask a job to stop after its current batch. The first request stays."""
        c = self._t.c
        request = update(self._t).where(c.id == id, c.stop_requested_by == "").values(stop_requested_by=actor[:128])
        self._db.run("jobs", lambda connection: connection.execute(request))

    def retried_since(self, since: datetime) -> frozenset[int]:
        """Return the row numbers of the retries for which an operator has asked since that time."""
        i, c = self._items.c, self._t.c
        chosen = select(i.letter_id).where(i.job_id == c.id, c.active_at >= since, c.action == "retries-retry")
        rows = self._db.read("jobs", chosen.where(i.created_at >= since, i.outcome != Outcome.SKIPPED.value))
        return frozenset(number for (number,) in rows)

    def name_other_actors(self, items: Sequence[JobItem]) -> None:
        self._db.run("jobs", lambda connection: self._name_other_actors(connection, items, None))

    def _name_other_actors(self, connection: Connection, items: Sequence[JobItem], seen_at: datetime | None) -> None:
        """Find out who had already replayed, discarded or retried the skipped letters."""
        skipped = {(item.event_id.bytes, item.consumer): item for item in items if item.reason and item.event_id}
        if not skipped:
            return
        i = self._items.c
        earlier = select(i.event_id, i.consumer, i.outcome, i.created_at, self._t.c.action, self._t.c.actor)
        earlier = earlier.where(self._t.c.id == i.job_id, i.event_id.in_([event_id for event_id, _ in skipped]))
        for row in connection.execute(earlier.where(i.outcome != Outcome.SKIPPED.value).order_by(i.created_at)):
            item = skipped.get((bytes(row.event_id), row.consumer))
            if item and item.reason and _explains(row, item.reason, seen_at):
                item.other_actor = row.actor


def _explains(earlier: Any, reason: Skip, seen_at: datetime | None) -> bool:
    """Return whether an earlier job's item is why a letter is skipped."""
    verb = earlier.action.rpartition("-")[2]
    if verb != "retry":
        return bool(verb == _VERB_OF_SKIP.get(reason))
    is_recent = seen_at is not None and earlier.created_at >= seen_at
    if reason is Skip.FINISHED:
        return bool(earlier.outcome == Outcome.SUCCEEDED)
    return is_recent and reason in (Skip.CHANGED, Skip.DEAD)


def to_job(row: Row[Any]) -> Job:
    names = ("id", "action", "actor", "expected", "moved", "state", "error", "stop_requested_by")
    stored = {name: getattr(row, name) for name in (*names, "started_at", "active_at")}
    return Job(**stored, is_recorded=True)


def _values(item: JobItem) -> dict[str, Any]:
    values = {name: getattr(item, name) for name in _ITEM_FIELDS}
    values["event_id"] = item.event_id.bytes if item.event_id else None
    values["outcome"] = item.outcome.value
    reason = Skip.FINISHED if item.reason is Skip.COMPENSATED else item.reason
    values["reason"] = reason.value if reason else ""
    return values

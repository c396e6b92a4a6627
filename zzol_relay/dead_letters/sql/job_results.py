"""Read the stored outcomes of jobs."""

from __future__ import annotations

import dataclasses
import uuid
from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Row, case, func, or_, select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.by_key import MAX_KEYS, force_index, update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.database.failed_attempts import RETRYING, is_retrying, is_running
from zzol_relay.base.database.job_items import STOPPED_BY, Outcome, consumer_replay, outbox_replay
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.base.database.tables import key_of
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.dead_letters.job import Job, JobItem, Skip
from zzol_relay.dead_letters.sql.jobs import to_job

_MAX_CHECKED_PAGES = 20
_STORING_SECONDS = 5.0
"""A replay's last failure and its outcome are stored in two transactions, at most this far apart."""
_MAX_ACTIONS_PER_EVENT = 100
MAX_SEARCHED_JOBS = 200
_MAX_FOLLOWED_LETTERS = 10_000


@dataclasses.dataclass(frozen=True, slots=True)
class PastAction:
    """What one job did with an event."""

    at: datetime
    job: Job
    item: JobItem


class JobResults:
    """Queries on ``relay_job_item``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.job_item
        self._number = func.sum(self._t.c.letters).label("letters")
        c = self._t.c
        is_stored_as_shown = (c.outcome != Outcome.DECLINED.value) | (c.other_actor == "")
        is_stopped = c.other_actor.startswith(STOPPED_BY)
        shown = case((is_stored_as_shown, c.outcome), (is_stopped, Outcome.STOPPED.value), else_=Outcome.HELD.value)
        self._shown = shown.label("shown")

    @property
    def why_unknown(self) -> str:
        return (
            "The process that tried them stored no outcome. Its database user may lack"
            f" SELECT and UPDATE on {self._t.name}."
        )

    def totals(self, job: Job) -> Counter[Outcome]:
        """Count the job's letters by outcome."""
        self._end_abandoned_waits(job)
        c = self._t.c
        counted = select(c.outcome, self._number).where(c.job_id == job.id).group_by(c.outcome)
        totals = Counter({Outcome(outcome): int(number) for outcome, number in self._read_by_outcome(counted)})
        if totals[Outcome.DECLINED]:
            # The index doesn't tell these outcomes apart. Count them again, because the job may have moved on since.
            counted = select(self._shown, self._number).group_by("shown")
            rows = self._read_by_outcome(counted.where(c.job_id == job.id, c.outcome == Outcome.DECLINED.value))
            del totals[Outcome.DECLINED]
            totals.update({Outcome(outcome): int(number) for outcome, number in rows})
        return totals

    def skips(self, job: Job) -> Counter[tuple[Skip, str]]:
        """Count the skipped letters by reason and other actor."""
        c = self._t.c
        counted = select(c.reason, c.other_actor, self._number).group_by(c.reason, c.other_actor)
        rows = self._read_by_outcome(counted.where(c.job_id == job.id, c.outcome == Outcome.SKIPPED.value))
        return Counter({(Skip(reason), actor): int(number) for reason, actor, number in rows})

    def groups(self, job: Job) -> list[JobItem]:
        """Count the letters by consumer, type, cause and outcome, largest group first."""
        c = self._t.c
        key = (c.consumer, c.event_type, c.cause, self._shown)
        counted = select(*key, self._number).where(c.job_id == job.id).group_by(*key)
        rows = self._db.read("jobs", counted.order_by(self._number.desc(), *key))
        return [
            JobItem(consumer=consumer, event_type=type_, cause=cause, outcome=Outcome(outcome), letters=int(number))
            for consumer, type_, cause, outcome, number in rows
        ]

    def items(self, job: Job, outcome: Outcome | None, *, offset: int = 0, limit: int) -> list[JobItem]:
        """Return a page of the items that name a letter, optionally only those with one outcome."""
        c = self._t.c
        chosen = select(self._t, self._shown).where(c.job_id == job.id, c.letter_id.is_not(None))
        chosen = chosen.order_by(c.position).offset(offset).limit(limit)
        if outcome is None:
            return [_item(row) for row in self._db.read("jobs", chosen)]
        stored = Outcome.DECLINED if outcome in (Outcome.HELD, Outcome.STOPPED) else outcome
        chosen = chosen.where(c.outcome == stored.value, self._shown == outcome.value)
        return [_item(row) for row in self._read_by_outcome(chosen)]

    def rejections(self, items: Sequence[JobItem]) -> dict[tuple[str, uuid.UUID | None], str]:
        """Return the handlers' reasons by consumer and event ID. Only the inbox has them, as they may quote data."""
        rejected = [item for item in items if item.outcome is Outcome.REJECTED]
        if not rejected:
            return {}
        c = self._db.tables.inbox.c
        chosen = select(c.consumer, c.event_id, c.reason).where(c.consumer.in_({item.consumer for item in rejected}))
        chosen = chosen.where(c.event_id.in_([item.event_id.bytes for item in rejected if item.event_id]))
        rows = self._db.read("jobs", chosen)
        return {(row.consumer, uuid.UUID(bytes=bytes(row.event_id))): row.reason or "" for row in rows}

    def of_event(self, event_id: uuid.UUID) -> list[PastAction]:
        """Return the latest actions on an event, newest first."""
        return self._actions(self._t.c.event_id == event_id.bytes)

    def of_channel(self, text: str) -> list[PastAction]:
        """Like ``of_event``, for a channel or its key. There is no index, so this searches only the newest jobs."""
        c = self._t.c
        jobs = self._db.tables.job.c
        newest = select(jobs.id).order_by(jobs.active_at.desc()).limit(MAX_SEARCHED_JOBS).subquery()
        return self._actions(c.job_id.in_(select(newest.c.id)), or_(c.channel == text, key_of(c.channel) == text))

    def new_dead_letters(self, job: Job) -> tuple[int, int]:
        """Count the open dead letters, in the outbox and of consumers, that the job's first events have become."""
        c = self._t.c
        outbox = self._db.tables.outbox.c
        letters = self._db.tables.inbox_dead_letter.c
        counted = select(func.count()).select_from(self._t)
        counted = counted.where(c.job_id == job.id, c.position < _MAX_FOLLOWED_LETTERS)
        counted = counted.where(c.outcome != Outcome.SKIPPED.value)
        in_outbox = (c.consumer == "", outbox.event_id == c.event_id, outbox.status == Status.DEAD_LETTER.value)
        is_same = (letters.event_id == c.event_id, or_(c.consumer == "", letters.consumer == c.consumer))
        of_consumers = (*is_same, letters.status == Status.DEAD_LETTER.value, letters.updated_at >= c.created_at)
        ((unpublished,),) = self._db.read("jobs", counted.where(*in_outbox))
        ((unhandled,),) = self._db.read("jobs", counted.where(*of_consumers))
        return unpublished, unhandled

    def _actions(self, *conditions: ColumnElement[bool]) -> list[PastAction]:
        c = self._t.c
        jobs = self._db.tables.job
        chosen = select(self._t, self._shown, jobs).where(jobs.c.id == c.job_id, *conditions)
        chosen = chosen.order_by(c.created_at.desc()).limit(_MAX_ACTIONS_PER_EVENT)
        try:
            rows = self._db.read("jobs", chosen)
            if sum(self._end_abandoned(to_job(row), [row]) for row in rows if row.outcome == Outcome.WAITING):
                rows = self._db.read("jobs", chosen)
        except DBAPIError as error:
            # A read-only user can't end abandoned waits.
            if not is_denied(error):
                raise
            return []
        return [PastAction(row.created_at, to_job(row), _item(row)) for row in rows]

    def awaited_consumers(self, job: Job) -> set[str]:
        """Return the consumers that the job's letters are waiting for."""
        c = self._t.c
        waiting = select(c.consumer).where(c.job_id == job.id, c.outcome == Outcome.WAITING.value).distinct()
        return {name for (name,) in self._read_by_outcome(waiting)}

    def stopped(self, consumers: set[str], heartbeat_interval: float) -> list[str]:
        """Return those of the consumers that no process is running."""
        needed = consumers - {""}
        if not needed:
            return []
        running = [each for each in InstanceStore(self._db).all() if not each.is_silent(heartbeat_interval)]
        return sorted(needed - {name for each in running for name in each.declares("consumers")})

    def _end_abandoned_waits(self, job: Job) -> None:
        """Check the oldest waiting items, and go on for as long as some of them turn out to be abandoned."""
        c = self._t.c
        waiting = select(c.position, c.letter_id, c.waits_for, c.created_at).order_by(c.position).limit(MAX_KEYS)
        waiting = waiting.where(c.job_id == job.id, c.outcome == Outcome.WAITING.value)
        last = -1
        for _ in range(_MAX_CHECKED_PAGES):
            items = self._read_by_outcome(waiting.where(c.position > last))
            if not items or not self._end_abandoned(job, items):
                return
            last = items[-1].position

    def _end_abandoned(self, job: Job, items: Sequence[Row[Any]]) -> int:
        """Set the outcome to unknown where the attempt is over, and return the number of such items.

        An outcome commits together with its attempt. If an item is still waiting afterward, it will never get one.
        """
        pending = self._pending_retries(items) if job.verb == "retry" else self._pending_replays(job, items)
        positions = [item.position for item in items if item not in pending]
        if not positions:
            return 0
        c = self._t.c
        abandoned = update_by_key(self._t).where(c.job_id == job.id, c.position.in_(positions))
        abandoned = abandoned.where(c.outcome == Outcome.WAITING.value)
        unknown = abandoned.values(outcome=Outcome.UNKNOWN.value, waits_for=None)
        return self._db.run("jobs", lambda connection: connection.execute(unknown).rowcount)

    def _pending_replays(self, job: Job, items: Sequence[Row[Any]]) -> set[Row[Any]]:
        is_of_outbox = job.action == "replay"
        c = (self._db.tables.outbox if is_of_outbox else self._db.tables.inbox_dead_letter).c
        chosen = select(c.id, c.event_id, c.status, c.replays).where(c.id.in_([item.letter_id for item in items]))
        rows = self._db.read("jobs", chosen)
        if is_of_outbox:
            attempts = {outbox_replay(bytes(row.event_id), row.replays) for row in rows if row.status in UNPUBLISHED}
        else:
            attempts = {consumer_replay(row.id, row.replays) for row in rows if row.status == Status.PENDING}
        return {item for item in items if item.waits_for in attempts}

    def _pending_retries(self, items: Sequence[Row[Any]]) -> set[Row[Any]]:
        tables = self._db.tables
        c = tables.failure.c
        is_storing = (c.status != RETRYING) & (c.last_at > from_now(-_STORING_SECONDS))
        columns = (c.id, c.last_at, is_retrying(tables), or_(is_running(tables), is_storing))
        rows = self._db.read("jobs", select(*columns).where(c.id.in_([item.letter_id for item in items])))
        ending = {id for id, _, _, is_ending in rows if is_ending}
        failed_at = {id: last_at for id, last_at, will_retry, _ in rows if will_retry}
        return {
            item
            for item in items
            if item.letter_id in ending or failed_at.get(item.letter_id, datetime.max) <= item.created_at
        }

    def _read_by_outcome(self, chosen: Any) -> Sequence[Any]:
        return self._db.read("jobs", force_index(chosen, self._t, f"ix_{self._t.name}_outcome"))


def _item(row: Row[Any]) -> JobItem:
    values = {field.name: getattr(row, field.name) for field in dataclasses.fields(JobItem)}
    values["event_id"] = uuid.UUID(bytes=bytes(row.event_id)) if row.event_id is not None else None
    values["outcome"] = Outcome(row.shown)
    values["reason"] = Skip(row.reason) if row.reason else None
    return JobItem(**values)

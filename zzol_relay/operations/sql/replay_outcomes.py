"""Reads the outcomes of one batch of replayed or retried events, as listed in the batch's audit entry."""

from __future__ import annotations

import enum
import uuid
from collections import defaultdict
from datetime import datetime
from typing import Any

from sqlalchemy import Select, case, func, select

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import RETRYING, outcome_columns
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables

REPLAY_ACTIONS = ("replay", "consumer-replay", "retries-retry")
"""The audit actions that trigger another attempt."""


class ReplayOutcome(enum.StrEnum):
    """The current state of a replayed event."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    WAITING = "waiting"
    REJECTED = "rejected"
    DISCARDED = "discarded"
    DELETED = "deleted"
    """The cleanup has deleted the row, so its result is unknown."""

    @property
    def label(self) -> str:
        return {"failed": "failed again", "waiting": "still waiting"}.get(self.value, self.value)


def read_outcomes(database: Database, entry: AuditEntry) -> dict[ReplayOutcome, list[int | str]]:
    """Return the batch's IDs grouped by outcome, in the audit log's ID format. Deleted rows are omitted."""
    ids = defaultdict(list)
    for id, result in sorted(map(tuple, database.read("dead_letters", _select_outcomes(database.tables, entry)))):
        ids[result].append(id if isinstance(id, int) else str(uuid.UUID(bytes=bytes(id))))
    return {ReplayOutcome(result): found for result, found in ids.items()}


def read_consumers(database: Database, entry: AuditEntry, ids: list[int | str]) -> set[str]:
    """Return the consumers that the given rows belong to. Outbox rows have no consumer."""
    if entry.action == "replay" or not ids:
        return set()
    table = database.tables.inbox_dead_letter if entry.action == "consumer-replay" else database.tables.failure
    rows = database.read("dead_letters", select(table.c.consumer).where(table.c.id.in_(ids)).distinct())
    return {row.consumer for row in rows if row.consumer}


def _select_outcomes(tables: Tables, entry: AuditEntry) -> Select[Any]:
    rows: Select[Any]
    if entry.action == "replay":
        c = tables.outbox.c
        rows = select(c.event_id, _outbox_outcome(c.status, ReplayOutcome.WAITING.value).label("result"))
        return rows.where(c.event_id.in_(_event_ids(entry)))
    if entry.action == "consumer-replay":
        c = tables.inbox_dead_letter.c
        result = _consumer_outcome(tables)
    else:
        c = tables.failure.c
        result = _retry_outcome(tables, entry.at)
    ids = entry.detail.get("ids", ())
    rows = select(c.id, result.label("result")).where(c.id.in_(ids))
    if entry.affected < len(ids):
        # "ids" lists every selected row, while "event_ids" covers only the rows that were actually replayed or retried.
        has_moved = c.event_id.in_(_event_ids(entry))
        has_invalid_entries = entry.affected > len(entry.detail["event_ids"])
        rows = rows.where(has_moved | c.event_id.is_(None) if has_invalid_entries else has_moved)
    return rows


def _event_ids(entry: AuditEntry) -> list[bytes]:
    return [uuid.UUID(text).bytes for text in entry.detail["event_ids"]]


def _outbox_outcome(status: Any, if_unpublished: Any) -> Any:
    return case(
        (status == Status.PUBLISHED.value, ReplayOutcome.SUCCEEDED.value),
        (status == Status.DEAD_LETTER.value, ReplayOutcome.FAILED.value),
        (status == Status.DISCARDED.value, ReplayOutcome.DISCARDED.value),
        (status.is_(None), ReplayOutcome.DELETED.value),
        else_=if_unpublished,
    )


def _consumer_outcome(tables: Tables) -> Any:
    c = tables.inbox_dead_letter.c
    inbox = tables.inbox.c
    # DONE doesn't imply success: the event may have been rejected, or discarded while its replay was pending.
    unapplied = select(inbox.outcome).where(inbox.consumer == c.consumer, inbox.event_id == c.event_id)
    unapplied = unapplied.where(inbox.outcome.in_((ReplayOutcome.REJECTED.value, ReplayOutcome.DISCARDED.value)))
    return case(
        (c.status == Status.PENDING.value, ReplayOutcome.WAITING.value),
        (c.status == Status.DEAD_LETTER.value, ReplayOutcome.FAILED.value),
        (c.status == Status.DISCARDED.value, ReplayOutcome.DISCARDED.value),
        else_=func.coalesce(
            unapplied.correlate(tables.inbox_dead_letter).scalar_subquery(), ReplayOutcome.SUCCEEDED.value
        ),
    )


def _retry_outcome(tables: Tables, retried_at: datetime) -> Any:
    """Build the SQL for a manual retry's outcome: FAILED if that attempt failed, even if more will follow."""
    c = tables.failure.c
    outbox_status, inbox_outcome = outcome_columns(tables)
    is_untried = (c.status == RETRYING) & (c.last_at <= retried_at)
    unfinished = case((is_untried, ReplayOutcome.WAITING.value), else_=ReplayOutcome.FAILED.value)
    finished = {
        "applied": ReplayOutcome.SUCCEEDED.value,
        "rejected": ReplayOutcome.REJECTED.value,
        **dict.fromkeys(("dead", "compensated"), ReplayOutcome.FAILED.value),
        **dict.fromkeys(("discarded", "stale", "declined"), ReplayOutcome.DISCARDED.value),
    }
    of_consumer = case(finished, value=inbox_outcome, else_=unfinished)
    return case((c.consumer == "", _outbox_outcome(outbox_status, unfinished)), else_=of_consumer)

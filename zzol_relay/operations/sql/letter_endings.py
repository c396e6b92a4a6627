"""Count what has become of the dead letters of a period, for the History page."""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from datetime import datetime

from sqlalchemy import func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.reporting.error_report import ErrorReport
from zzol_relay.base.reporting.history_counts import OUTBOX, UNFINISHED, cause_of
from zzol_relay.operations.sql.statistics import CAP

_MAX_CONSUMER_LETTERS = 50_000
_WORDS = {"DEAD_LETTER": "still open", "PENDING": "being replayed", "DONE": "replayed"}
_ACTIONS = {"replay": "replayed", "discard": "discarded"}
_NEVER_FINISHED = ("does its handler end the process?", "then max_attempts was lowered")


@dataclasses.dataclass(slots=True)
class Endings:
    """One cause's dead letters that are still stored, counted by state, with the first failure and one message."""

    states: Counter[str] = dataclasses.field(default_factory=Counter)
    first_at: datetime | None = None
    message: str = ""


def read_endings(database: Database, since: datetime) -> dict[tuple[str, str], Endings]:
    """Return the endings by source and cause. Only the newest dead letters are counted, so this is a lower bound."""
    found = _of_consumers(database, since)
    found[OUTBOX, ""] = _of_outbox(database, since)
    return dict(found)


def _of_consumers(database: Database, since: datetime) -> dict[tuple[str, str], Endings]:
    letters, failures = database.tables.inbox_dead_letter, database.tables.failure
    c = letters.c
    ((newest,),) = database.read("history", select(func.coalesce(func.max(c.id), 0)))
    same_event = (failures.c.event_id == c.event_id) & (failures.c.consumer == c.consumer)
    exception = func.substr(c.last_error, 1, func.instr(c.last_error, ":")).label("exception")
    first_at = func.min(func.coalesce(failures.c.first_at, c.created_at)).label("first_at")
    grouped = (
        select(c.consumer, c.status, failures.c.location, exception, first_at)
        .add_columns(func.count().label("letters"), func.min(c.last_error).label("message"))
        .select_from(letters.outerjoin(failures, same_event))
        .where(c.id > newest - _MAX_CONSUMER_LETTERS, c.created_at >= since)
        .group_by(c.consumer, c.status, failures.c.location, "exception")
    )
    found: dict[tuple[str, str], Endings] = defaultdict(Endings)
    for row in database.read("history", grouped):
        message = row.message or ""
        is_unfinished = any(phrase in message for phrase in _NEVER_FINISHED)
        cause = UNFINISHED if is_unfinished else cause_of(ErrorReport(message, row.location or ""))
        endings = found[row.consumer, cause]
        endings.states[_WORDS.get(row.status, row.status.lower())] += row.letters
        endings.first_at = min(row.first_at, endings.first_at or row.first_at)
        endings.message = endings.message or message
    return found


def _of_outbox(database: Database, since: datetime) -> Endings:
    """A replayed row becomes an ordinary event again, so count the actions in the audit log instead."""
    outbox, audit = database.tables.outbox.c, database.tables.audit.c
    is_open = (outbox.status == Status.DEAD_LETTER.value, outbox.due_at >= since)
    still_open = select(func.count()).select_from(select(outbox.id).where(*is_open).limit(CAP).subquery())
    acted = select(audit.action, func.sum(audit.affected)).where(audit.at >= since, audit.action.in_(_ACTIONS))
    states = Counter({_ACTIONS[action]: int(n) for action, n in database.read("history", acted.group_by(audit.action))})
    states[_WORDS[Status.DEAD_LETTER.value]] = database.read("history", still_open)[0][0]
    return Endings(+states)

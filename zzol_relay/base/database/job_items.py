"""Store the outcome of an attempt that an operator has asked for.

A *job* is one replay, retry or discard. It has a row in ``relay_job_item`` for each letter. While that row is waiting,
its ``waits_for`` column names an attempt. The transaction that stores the result of this attempt calls ``end_waits``,
so it needs to know nothing about jobs, and writes no row that another attempt writes too.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Sequence

from sqlalchemy import ColumnElement, Connection, Table, Update, bindparam
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS, update_by_key
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.tables import Tables


class Outcome(enum.StrEnum):
    """What became of a letter in a job. Every outcome except ``WAITING`` and ``STOPPED`` is final."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    WAITING = "waiting"
    POSTPONED = "postponed"
    """The handler answered a retry with ``RetryLater``. A postponed replay keeps waiting, as it is still queued."""
    REJECTED = "rejected"
    DISCARDED = "discarded"
    COMPENSATED = "compensated"
    DECLINED = "declined"
    HELD = "held"
    """The letter would have overtaken an older one. Release 2.0 must be able to read this outcome, so it is stored as
    ``DECLINED``, with the older letter in ``other_actor``."""
    STOPPED = "stopped"
    """An operator took the replay out of the queue. It is stored like ``HELD``, with ``STOPPED_BY`` and the name.

    The item keeps its ``waits_for``, because a task's call may just have succeeded, and is then recorded all the same.
    """
    SKIPPED = "skipped"
    UNKNOWN = "unknown"
    """The attempt is over, but its process stored no outcome, for example for lack of a grant."""

    @property
    def label(self) -> str:
        return {"failed": "failed again", "waiting": "still waiting", "held": "held back"}.get(self.value, self.value)


STOPPED_BY = "a stop by "
OF_INBOX_OUTCOME = {
    "applied": Outcome.SUCCEEDED,
    "dead": Outcome.FAILED,
    "rejected": Outcome.REJECTED,
    "discarded": Outcome.DISCARDED,
    "compensated": Outcome.COMPENSATED,
    "declined": Outcome.DECLINED,
    "stale": Outcome.DECLINED,
}


def consumer_replay(letter_id: int, replays: int) -> str:
    """Name the replay of a consumer dead letter. ``replays`` includes this one."""
    return f"letter {letter_id} {replays}"


def outbox_replay(event_id: bytes, replays: int) -> str:
    return f"event {event_id.hex()} {replays}"


def next_retry(consumer: str, event_id: bytes) -> str:
    """Name an event's next attempt. ``consumer`` is '' for the outbox."""
    return f"retry {event_id.hex()} {consumer or '-'}"


def end_waits(
    connection: Connection,
    tables: Tables,
    attempts: Sequence[str],
    outcome: Outcome,
    *conditions: ColumnElement[bool],
    other_actor: str = "",
    is_final: bool = True,
) -> None:
    """Give the items that wait for these attempts their outcome, in the caller's transaction."""
    statement = _update_waiting(tables.job_item)
    if conditions:
        statement = statement.where(*conditions)
    values: dict[str, str | None] = {"outcome": outcome.value}
    if is_final:
        values["waits_for"] = None
    if other_actor:
        values["other_actor"] = other_actor
    try:
        for some in batched(attempts, MAX_KEYS):
            connection.execute(statement, {"attempts": list(some), **values})
    except DBAPIError as error:
        # Don't hold up events if a grant has been revoked. The job's result then names that grant.
        if not is_denied(error):
            raise


@functools.lru_cache(maxsize=8)
def _update_waiting(items: Table) -> Update:
    """Build the statement once, because every replay runs it."""
    is_waiting = items.c.waits_for.in_(bindparam("attempts", expanding=True))
    return update_by_key(items, f"ix_{items.name}_waiting").where(is_waiting)

"""The inbox: which events a consumer has handled, and how far it is in each lane.

A lane is what a consumer handles in order: one channel, or a part of a stream's unordered events.

All statements run on the handler's connection. The inbox row, the checkpoint and the handler's own writes therefore
commit together or not at all. The checkpoint's row is also a lock: if two processes hold events of one lane, because
one of them seemed dead, they take turns.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import Connection, delete, func, select
from sqlalchemy.dialects import mysql, sqlite

from zzol_relay.core.error_report import MAX_ERROR
from zzol_relay.database.dialect import utc_now
from zzol_relay.database.tables import Tables

__all__ = ["Done", "Inbox", "Progress"]


@dataclasses.dataclass(frozen=True, slots=True)
class Progress:
    """How far a consumer is in a lane: the last sequence (0 for none), and by event id the outcomes asked for.

    ``blocked_at`` is the sequence of a dead letter that blocks the lane: events from there on have to wait. It is 0
    for a dead letter without a sequence, and None if nothing blocks.
    """

    last: int
    outcomes: Mapping[bytes, str]
    blocked_at: int | None = None

    def blocks(self, sequence: int | None) -> bool:
        """Whether an event with that sequence has to wait."""
        return self.blocked_at is not None and (sequence is None or sequence >= self.blocked_at)


@dataclasses.dataclass(frozen=True, slots=True)
class Done:
    """One handled event. ``again``: its outcome replaces one that the inbox already has."""

    event_id: uuid.UUID
    channel: str
    sequence: int | None
    outcome: str
    reason: str | None = None
    again: bool = False


class Inbox:
    """The statements of one consumer. With ``blocks``, a dead letter blocks its lane."""

    def __init__(self, tables: Tables, consumer: str, *, blocks: bool = False) -> None:
        self._consumer = consumer
        self._blocks = blocks
        self._inbox = tables.inbox
        self._checkpoint = tables.checkpoint
        self._dead = tables.inbox_dead_letter

    def enter(self, connection: Connection, lane: str, event_ids: Sequence[uuid.UUID]) -> Progress:
        """Lock the lane until the transaction ends, and read what was done in it."""
        c = self._checkpoint.c
        locked = select(c.last_sequence).where(c.consumer == self._consumer, c.channel == lane).with_for_update()
        last = connection.execute(locked).scalar_one_or_none()
        if last is None:
            # A locking read of a missing row locks nothing, so insert it.
            connection.execute(self._new_checkpoint(connection, lane))
            last = connection.execute(locked).scalar_one()
        # Read after the lock, so that the rows of another process are committed.
        i = self._inbox.c
        outcomes: dict[bytes, str] = {}
        if event_ids:
            ids = [id_.bytes for id_ in event_ids]
            asked = select(i.event_id, i.outcome).where(i.consumer == self._consumer, i.event_id.in_(ids))
            outcomes = {bytes(id_): outcome for id_, outcome in connection.execute(asked)}
        return Progress(int(last), outcomes, self._blocked_at(connection, lane) if self._blocks else None)

    def leave(self, connection: Connection, lane: str, done: Sequence[Done], last: int | None) -> None:
        """Write what was done, and the lane's new last sequence (None if it has not changed)."""
        if again := [one.event_id.bytes for one in done if one.again]:
            i = self._inbox.c
            # Never delete "applied": SQLite has no row locks that would keep two transactions from applying an event.
            # Nor "discarded", which an operator may have written while the handler ran.
            replaced = (i.consumer == self._consumer, i.event_id.in_(again), i.outcome.not_in(("applied", "discarded")))
            connection.execute(delete(self._inbox).where(*replaced))
        if done:
            rows = [
                {
                    "consumer": self._consumer,
                    "event_id": one.event_id.bytes,
                    "channel": one.channel,
                    "sequence": one.sequence,
                    "outcome": one.outcome,
                    "reason": one.reason[:MAX_ERROR] if one.reason else None,
                }
                for one in done
            ]
            connection.execute(self._inbox.insert().values(processed_at=utc_now()), rows)
        if last is not None:
            t = self._checkpoint
            moved = t.update().where(t.c.consumer == self._consumer, t.c.channel == lane)
            connection.execute(moved.values(last_sequence=last, updated_at=utc_now()))

    def _new_checkpoint(self, connection: Connection, lane: str) -> Any:
        t = self._checkpoint
        values = {"consumer": self._consumer, "channel": lane, "last_sequence": 0, "updated_at": utc_now()}
        if connection.dialect.name == "sqlite":
            return sqlite.insert(t).values(values).on_conflict_do_nothing()
        return mysql.insert(t).values(values).on_duplicate_key_update(last_sequence=t.c.last_sequence)

    def _blocked_at(self, connection: Connection, lane: str) -> int | None:
        d = self._dead.c
        open_letters = (d.consumer == self._consumer, d.channel == lane, d.status.in_(("DEAD_LETTER", "PENDING")))
        first = select(func.min(func.coalesce(d.sequence, 0))).where(*open_letters)
        return connection.execute(first).scalar_one_or_none()

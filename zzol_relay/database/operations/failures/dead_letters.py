"""Dead letters as operators see them: events that could not be published, and entries that a consumer could not handle.

``failure_list`` has their queries. The classes here say how the two tables differ.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Connection, Row, select

from zzol_relay.database.consumers.dead_letters import ConsumerDeadLetter, to_dead_letter
from zzol_relay.database.operations.failures.failure_list import Action, DeadLetterFilter, FailureList
from zzol_relay.database.outbox.poller.predecessor_query import release_followers
from zzol_relay.database.outbox.writer import OutboxRecord, to_record
from zzol_relay.database.servers.connection import Database
from zzol_relay.database.tables import UNCLAIMED
from zzol_relay.settings import Settings

__all__ = ["ConsumerDeadLetterStore", "OutboxDeadLetterStore"]


class ConsumerDeadLetterStore(FailureList[ConsumerDeadLetter, int]):
    """Entries that a consumer could not handle, sorted by consumer."""

    def __init__(self, database: Database, settings: Settings) -> None:
        t = database.tables.inbox_dead_letter
        super().__init__(
            database, settings, table=t, id=t.c.id, sorted_by=t.c.consumer, failed_at=t.c.updated_at, index="status",
            audit_prefix="consumer-",
        )  # fmt: skip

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

    def _letter(self, row: Row[Any], payload: bool) -> ConsumerDeadLetter:
        return to_dead_letter(row, payload=payload)


class OutboxDeadLetterStore(FailureList[OutboxRecord, uuid.UUID]):
    """Events that could not be published, in the order in which they failed for the last time."""

    def __init__(self, database: Database, settings: Settings) -> None:
        t = database.tables.outbox
        super().__init__(
            database, settings, table=t, id=t.c.event_id, sorted_by=t.c.due_at, failed_at=t.c.due_at, index="due"
        )
        self._blocks = settings.on_dead_letter == "block"

    def dead_among(self, numbers: Sequence[int], *, limit: int) -> list[int]:
        """Those of these row numbers that are dead letters."""
        number = self._t.c.id
        chosen = select(number).where(number.in_(numbers), self._is_listed).order_by(number).limit(limit)
        return [found for (found,) in self._db.read("dead_letters", chosen)]

    def _letter(self, row: Row[Any], payload: bool) -> OutboxRecord:
        return to_record(row, payload=payload)

    def _values(self, action: Action) -> dict[str, Any]:
        values = super()._values(action) | {"claim_token": UNCLAIMED}
        return values | {"retry_count": 0} if action == "replay" else values

    def _change(self, connection: Connection, action: Action, letters: Sequence[Any], failed_by: Any) -> Sequence[Any]:
        moved = super()._change(connection, action, letters, failed_by)
        if moved and self._blocks:
            release_followers(connection, self._t, [(letter.channel, letter.sequence) for letter in moved])
        return moved

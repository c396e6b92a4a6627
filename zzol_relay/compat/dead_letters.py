"""The old methods of ``relay.dead_letters``, and ``relay.inbox_dead_letters``."""

from __future__ import annotations

import dataclasses
import uuid
from builtins import list as list_of
from collections.abc import Callable, Sequence
from typing import Any

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.compat.deprecation import deprecated
from zzol_relay.consumers.sql.dead_letter_queue import ConsumerDeadLetter as DeadEntry
from zzol_relay.dead_letters.api import DeadLetters, Progress
from zzol_relay.dead_letters.sql.failure_list import DeadLetterFilter
from zzol_relay.operations.sql.find_events import EventFinder

__all__ = ["DeadEntry", "InboxDeadLetters", "OldDeadLetters", "OldRelay", "move", "show"]


def show(today: Callable[..., Any], self: object, event_id: uuid.UUID) -> Any:
    deprecated("show(event_id=...)", "Use id=.")
    return today(self, event_id)


def move(
    today: Callable[..., int],
    self: object,
    event_ids: Sequence[uuid.UUID],
    *,
    actor: str | None = None,
    progress: Progress | None = None,
    tag: str | None = None,
) -> int:
    deprecated(f"{today.__name__}(event_ids=...)", "Use which=.")
    return today(self, event_ids, actor=actor, progress=progress, tag=tag)


class OldDeadLetters:
    def replay_matching(self: Any, filter: DeadLetterFilter, **options: Any) -> Any:
        return self.replay(filter, **options)

    def discard_matching(self: Any, filter: DeadLetterFilter, **options: Any) -> Any:
        return self.discard(filter, **options)

    def waiting_behind(self: Any, event_id: uuid.UUID) -> int:
        finder = EventFinder(self.store._db)
        record = finder.by_id(event_id)
        if record is None:
            raise DeadLetterError(
                f"event {event_id} is not in the outbox; published and discarded events are deleted after"
                " the retention period"
            )
        return finder.waiting_behind(record)


class OldRelay:
    @property
    def inbox_dead_letters(self: Any) -> InboxDeadLetters:
        return InboxDeadLetters(self.consumer_dead_letters)


class InboxDeadLetters:
    """Wraps ``relay.consumer_dead_letters`` to accept a ``consumer`` argument and list dead letters in ID order."""

    def __init__(self, letters: DeadLetters[DeadEntry, int]) -> None:
        self._letters = letters

    def list(
        self, filter: DeadLetterFilter | None = None, *, consumer: str | None = None, limit: int = 100, after: int = 0
    ) -> list_of[DeadEntry]:
        store, wanted = self._letters.store, _of(consumer, filter)
        later = store._listed(wanted, "oldest", None).where(store._id > after, *store._matching(wanted))
        ids = [row.id for row in store._db.read("dead_letters", later.order_by(None).order_by(store._id).limit(limit))]
        found = store.find(ids, payloads=True)
        return [found[id] for id in ids if id in found]

    def count(self, filter: DeadLetterFilter | None = None, *, consumer: str | None = None) -> int:
        return self._letters.count(_of(consumer, filter))

    def show(self, id: int) -> DeadEntry:
        return self._letters.show(id)

    def replay(self, ids: Sequence[int], **options: Any) -> int:
        return self._letters.replay(ids, **options)

    def discard(self, ids: Sequence[int], **options: Any) -> int:
        return self._letters.discard(ids, **options)

    def replay_matching(self, filter: DeadLetterFilter, *, consumer: str | None = None, **options: Any) -> int:
        return self._letters.replay(_of(consumer, filter), **options)

    def discard_matching(self, filter: DeadLetterFilter, *, consumer: str | None = None, **options: Any) -> int:
        return self._letters.discard(_of(consumer, filter), **options)

    def audit(self, limit: int = 100) -> list_of[AuditEntry]:
        return self._letters.audit(limit)


def _of(consumer: str | None, filter: DeadLetterFilter | None) -> DeadLetterFilter:
    filter = filter or DeadLetterFilter()
    return filter if consumer is None else dataclasses.replace(filter, consumer=consumer)

"""The operator's API for undone events, whose commits a lossy failover has lost: list, show, discard."""

from __future__ import annotations

from builtins import list as list_of
from collections.abc import Sequence

from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.dead_letters.api import FailedEvents, Progress
from zzol_relay.dead_letters.sql.failure_list import DeadLetterFilter
from zzol_relay.operations.sql.undone import UndoneEvent, UndoneEventStore


class UndoneEvents:
    """``relay.undone_events`` were sent, and then the database lost their commits in a failover or a restore.

    They may be the only trace of those transactions. You cannot replay them, because what they report is no longer
    true. Their ids are row numbers. Filter them by ``channel``, ``type``, or the time since they were found.
    """

    def __init__(self, store: UndoneEventStore, audit: AuditStore) -> None:
        self.store = store
        # No event waits behind an undone one, so a discard has nobody to wake.
        self._failed = FailedEvents(store, audit, wake=lambda: None)

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100, after: int = 0) -> list_of[UndoneEvent]:
        """List the first ``limit`` events that match, with their data.

        Those of one failover or restore come oldest first, and each channel is in the order of its sending. For the
        next page, pass the last one's ``id`` as ``after``.
        """
        position = self.store.position(after) if after else None
        wanted = filter or DeadLetterFilter()
        return self.store.page(wanted, order="oldest", after=position, limit=limit, payloads=True).letters

    def count(self, filter: DeadLetterFilter | None = None) -> int:
        """Count the events that match the filter."""
        return self._failed.count(filter)

    def show(self, id: int) -> UndoneEvent:
        """Return one event, even if it was discarded. Raises ``DeadLetterError`` if there is none with this id."""
        event = self.store.find([id], payloads=True).get(id)
        if event is None:
            raise DeadLetterError(f"there is no undone event {id}; discarded ones are deleted after inbox_retention")
        return event

    def discard(
        self,
        which: Sequence[int] | DeadLetterFilter,
        *,
        limit: int | None = None,
        actor: str | None = None,
        progress: Progress | None = None,
        tag: str | None = None,
    ) -> int:
        """Take events off the list when you have dealt with them. Returns how many.

        The cleanup deletes them after ``inbox_retention``. The parameters are those of ``DeadLetters.replay``.
        """
        return self._failed.discard(which, limit=limit, actor=actor, progress=progress, tag=tag)

"""The operator API for listing, inspecting and discarding undone events."""

from __future__ import annotations

from builtins import list as list_of
from collections.abc import Sequence

from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.dead_letters.api import FailedEvents, Progress
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.operations.results import UndoneEvent
from zzol_relay.operations.sql.undone import UndoneEventStore


class UndoneEvents:
    """Manages events that were published before a database failover or restore lost their commits.

    Available as ``relay.undone_events``. These events may be the only remaining trace of the lost transactions. They
    can't be replayed, because the changes they describe no longer exist.

    Undone events are identified by their integer row ID. You can filter them by ``channel``, ``type`` or the time since
    they were detected.
    """

    def __init__(self, store: UndoneEventStore, audit: AuditStore) -> None:
        self.store = store
        # Undone events don't block other events, so a discard doesn't need to wake the poller.
        self._failed = FailedEvents(store, audit, wake=lambda: None)

    def list(self, filter: DeadLetterFilter | None = None, *, limit: int = 100, after: int = 0) -> list_of[UndoneEvent]:
        """List the first ``limit`` matching events, including their payloads.

        Events from the same failover or restore are listed oldest first, in publishing order within each channel. To
        get the next page, pass the last event's ``id`` as ``after``.
        """
        position = self.store.position(after) if after else None
        wanted = filter or DeadLetterFilter()
        return self.store.page(wanted, order="oldest", after=position, limit=limit, payloads=True).letters

    def count(self, filter: DeadLetterFilter | None = None) -> int:
        """Count the events that match the filter."""
        return self._failed.count(filter)

    def show(self, id: int) -> UndoneEvent:
        """Return one event, even if it was discarded. Raises ``DeadLetterError`` if the ID doesn't exist."""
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
        """Remove events from the list once you have dealt with them, and return how many were removed.

        The cleanup deletes them after ``inbox_retention``. The parameters are the same as for ``DeadLetters.replay``.
        """
        return self._failed.discard(which, limit=limit, actor=actor, progress=progress, tag=tag)

"""Mark retries while they run, so that an operator's retry or discard can't interfere with them.

The mark is a lease on the event's row in ``relay_failure``. An operator's action locks that row, so it either commits
before the attempt reads the inbox, or finds the mark. A first attempt has no such row and needs no mark. A replay needs
none either, because it holds the lock on its dead letter.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from typing import TypeVar

from sqlalchemy import Connection

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.base.database.job_items import OF_INBOX_OUTCOME, Outcome, end_waits, next_retry
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.combiner import Combiner
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch
from zzol_relay.consumers.sql.inbox import LaneProgress

_log = get_logger("zzol_relay.consumer")

T = TypeVar("T")

_LEASE_SECONDS = 30.0
_RENEW_SECONDS = 5.0


class RunningRetries:
    """One consumer's marks in this process. Only ``store_outcomes`` may be called from another thread."""

    def __init__(self, database: Database, consumer: str) -> None:
        self._consumer = consumer
        self._failures = FailedAttempts(database)
        self._tables = database.tables
        self._thread = ThreadPool("retry-marks")
        self._marked: dict[uuid.UUID, int] = {}
        """The row ID of each marked event."""
        self._renewed_at = 0.0
        self._marks = Combiner(self._mark)
        self._unmarks = Combiner(self._unmark)

    @contextlib.asynccontextmanager
    async def marking(self, batches: Iterable[LaneBatch]) -> AsyncIterator[None]:
        """Mark the events that have failed before. If the block raises, their marks are left to expire."""
        event_ids = _possible_retries(batches)
        marked: dict[uuid.UUID, int] = {}
        if event_ids:
            marked = await self._try(self._marks.run(event_ids)) or {}
        self._marked.update(marked)
        try:
            yield
        finally:
            for event_id in marked:
                self._marked.pop(event_id, None)
        if marked:
            await self._try(self._unmarks.run(list(marked.values())))

    async def renew(self) -> None:
        if self._marked and time.monotonic() - self._renewed_at >= _RENEW_SECONDS:
            self._renewed_at = time.monotonic()
            await self._try(self._thread.run(self._failures.change_marks, list(self._marked.values()), _LEASE_SECONDS))

    def store_outcomes(self, connection: Connection, lanes: Iterable[LaneProgress], declined: bool = False) -> None:
        """Pass the new inbox outcomes of marked events on to the jobs that wait for them, in the same transaction."""
        if not self._marked:
            return
        attempts = defaultdict(list)
        for lane in lanes:
            for event_id, row in lane.rows.items():
                if event_id in self._marked:
                    outcome = Outcome.DECLINED if declined else OF_INBOX_OUTCOME[row["outcome"]]
                    attempts[outcome].append(next_retry(self._consumer, event_id.bytes))
        for outcome, names in attempts.items():
            end_waits(connection, self._tables, names, outcome)

    async def _mark(self, groups: Sequence[list[uuid.UUID]]) -> list[dict[uuid.UUID, int]]:
        event_ids = {event_id for group in groups for event_id in group}
        marked = await self._thread.run(self._failures.mark_running, self._consumer, event_ids, _LEASE_SECONDS)
        return [{event_id: marked[event_id] for event_id in group if event_id in marked} for group in groups]

    async def _unmark(self, groups: Sequence[list[int]]) -> list[None]:
        await self._thread.run(self._failures.change_marks, [row_id for group in groups for row_id in group], None)
        return [None] * len(groups)

    async def _try(self, work: Awaitable[T]) -> T | None:
        try:
            return await work
        except Exception as error:
            _log.info(
                "could not update the mark on a running retry; the consumer continues",
                extra={"consumer": self._consumer, "error": type(error).__name__},
            )
            return None


def _possible_retries(batches: Iterable[LaneBatch]) -> list[uuid.UUID]:
    """Return the events that were delivered before, or whose lane is recovering from a failure."""
    event_ids = []
    for batch in batches:
        for received in batch.entries:
            if received.entry is not None and (received.needs_counting or batch.alone or batch.limit):
                with contextlib.suppress(ValueError):
                    event_ids.append(uuid.UUID(received.entry.event_id))
    return event_ids

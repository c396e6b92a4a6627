"""Per-lane state, shared by ``lanes`` and ``lane_buffer``."""

from __future__ import annotations

import dataclasses
import itertools
import math
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneResult

_SLOW_FAILURE_SECONDS = 1.0
"""A failure that took at least this long, such as a timeout, counts as slow (see ``retry_slots``)."""

EntryKey = tuple[str, str]
"""A (shard key, entry ID) pair."""


def key_of(received: Received) -> EntryKey:
    return (received.key, received.id)


class ResumedRetry(NamedTuple):
    """An entry that was waiting in another process. See ``QueuedEntry.has_returned``."""

    delay: float
    has_returned: bool = False


@dataclasses.dataclass(slots=True)
class QueuedEntry:
    """An entry in a lane. If ``loaded`` is False, ``received`` has the entry's ID but not its content."""

    received: Received
    loaded: bool = False
    was_taken: bool = False
    waiting_since: float | None = None
    has_returned: bool = False
    """The entry's last attempt ended without a crash, in this process or another, so it isn't a crash suspect."""
    is_overdue: bool = False
    """Its running call has exceeded the timeout, so a stop or a handover doesn't give the attempt back."""
    due_at: float | None = None
    """When a retry that another process scheduled is due. The lane begins that backoff once the entry is first."""

    @property
    def is_new(self) -> bool:
        return not self.was_taken and not self.received.needs_counting


@dataclasses.dataclass(slots=True)
class Lane:
    name: str
    shared_name: str = ""
    """If the lane holds just one waiting event without a key, the lane that it came from and still locks."""
    items: deque[QueuedEntry] = dataclasses.field(default_factory=deque)
    waiting: list[QueuedEntry] = dataclasses.field(default_factory=list)
    """Entries that wait for earlier events."""
    spilled: dict[str, tuple[str, str]] = dataclasses.field(default_factory=dict)
    """For each shard, the ID range (first, last) of the entries that follow ``items`` but were left in Redis."""
    taken: int = 0
    """The number of entries at the front of ``items`` that a transaction is handling."""
    taken_at: float = 0.0
    taken_from: str = ""
    """The shard of the first taken entry."""
    is_unstarted: bool = False
    """The lane is part of a batch, and its handler has not started yet."""
    was_overtaken: bool = False
    """The lane cannot share a transaction, and a later lane has overtaken it to join one."""
    queued: bool = False
    delayed: bool = False
    """The lane is in backoff, or waits for a retry slot."""
    isolated_remaining: int = 0
    """How many of the upcoming entries need a transaction each."""
    limit: int | None = None
    failed_slowly: bool = False
    seconds_per_entry: float = 0.0
    backoff_ends_at: float | None = None
    """When the backoff after a failed attempt ends or ended. None if the lane has waited for anything else since."""
    stuck_since: float | None = None
    """When the lane began to wait without using up attempts, as in an outage. Such a wait may never end."""

    def take(self, count: int) -> None:
        self.taken = count
        self.taken_from = self.items[0].received.key
        self.taken_at = time.monotonic()
        for item in itertools.islice(self.items, count):
            item.was_taken = True

    def learn_from(self, result: LaneResult, now: float, *, was_retry: bool) -> None:
        """Set the limits of the lane's next batch from this result."""
        taken = len(result.batch.entries)
        # For example, if a batch of 10 fails as a whole, the lane's next 10 entries each get their own transaction.
        self.isolated_remaining = (
            max(self.isolated_remaining, taken) if result.alone else max(0, self.isolated_remaining - taken)
        )
        self.limit = result.limit
        self.seconds_per_entry = result.seconds_per_entry
        # Don't blame this lane if its first try failed together with other lanes: any of them may have been slow.
        has_raised = result.failure_kind in (FailureKind.FAILED, FailureKind.DEAD)
        has_failed = has_raised or (was_retry and not result.handled)
        self.failed_slowly = has_failed and now - self.taken_at >= _SLOW_FAILURE_SECONDS
        if result.failure_kind is FailureKind.FAILED:
            self.backoff_ends_at = now + result.retry_in
        elif not result.handled:
            self.backoff_ends_at = None
        if result.handled or result.failure_kind is FailureKind.FAILED:
            self.stuck_since = None
        elif result.failure_kind or result.retry_in:
            self.stuck_since = self.stuck_since or now

    def unplanned_ages(self, now: float, redis_now: float) -> Iterator[tuple[str, float]]:
        """Yield each entry's shard key and how long it has waited, counting from the end of the last backoff.

        ``now`` is a ``time.monotonic()`` value, and ``redis_now`` is the same moment on Redis's clock.
        """
        overdue = math.inf if self.backoff_ends_at is None else now - self.backoff_ends_at
        entries = [key_of(item.received) for item in (*self.items, *self.waiting)]
        entries += [(stream_key, first) for stream_key, (first, _) in self.spilled.items()]
        for stream_key, entry_id in entries:
            added_ms, _ = entry_order(entry_id)
            yield stream_key, min(overdue, redis_now - added_ms / 1000)

    def spill(self, received: Received) -> None:
        first, last = self.spilled.get(received.key, (received.id, received.id))
        self.spilled[received.key] = min(first, received.id, key=entry_order), max(last, received.id, key=entry_order)

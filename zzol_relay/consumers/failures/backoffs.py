"""Track the events that wait for a retry, without any database work while they wait.

Each backoff is stored in ``relay_failure``, and a process that takes over an entry continues it from there. An operator
ends a backoff by changing that row, and adds to the audit log in the same transaction. The rows are therefore read
again only after the audit log has changed.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.deployment.sql.heartbeat import Failing
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.operator_actions import OperatorActions
from zzol_relay.consumers.failures.stops import ended_by_stop
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_state import EntryKey, ResumedRetry, key_of
from zzol_relay.consumers.scheduling.lanes import lane_of, own_lane_of
from zzol_relay.consumers.transactions.stores import ConsumerStores

_MAX_ERROR_CHARS = 200
_PRUNE_INTERVAL_POLLS = 30
HELD_SECONDS = 1e6
"""The delay of a backoff that a test's clock will end."""


class _Wait(NamedTuple):
    lane: str
    failing: Failing
    is_postponed: bool
    """Whether the handler raised ``RetryLater``, which doesn't count as a failure."""


class Backoffs:
    """One consumer's waiting events in this process. Only ``worst_failure`` and ``reason`` are thread-safe."""

    def __init__(self, context: ConsumerContext, stores: ConsumerStores) -> None:
        self._consumer = context.consumer
        self._resumes = context.resumes_backoffs
        self.are_held = context.holds_backoffs
        self._lanes = context.lanes
        self._failures = stores.failures
        self._groups = stores.groups
        self._actions = OperatorActions(stores.dead_letters)
        self._thread = ThreadPool("backoffs")
        self._waits: dict[EntryKey, _Wait] = {}
        self._unchecked: set[EntryKey] = set()
        """Waits to look up at the next poll. A new one may have missed an operator's action while it was stored."""
        self._polls = 0

    def worst_failure(self) -> Failing | None:
        """Return the event with the most failures."""
        failing = (wait.failing for wait in self._current() if not wait.is_postponed)
        return max(failing, key=lambda one: one.attempts, default=None)

    def reason(self) -> str:
        """Return the ``RetryLater`` reason of one postponed event, or '' if there is none."""
        return next((wait.failing.error for wait in self._current() if wait.is_postponed), "")

    def failed(self, lane: str, received: Received, error: str) -> int:
        """Record a failure, and return how many times the entry has failed."""
        before = self._waits.get(key_of(received))
        # Include failures caused by outages, even though they don't increase the delivery count.
        attempts = max(received.deliveries, 1 if before is None else before.failing.attempts + 1)
        self._add(lane, received, attempts, _first_line(error), is_postponed=False)
        return attempts

    def postponed(self, lane: str, received: Received, reason: str) -> None:
        self._add(lane, received, 0, reason, is_postponed=True)

    def finished(self, received: Received) -> None:
        self._waits.pop(key_of(received), None)

    def end_all(self) -> None:
        self._lanes.retry_now({wait.lane for wait in self._waits.values()})
        self._waits = {key: wait for key, wait in self._waits.items() if not wait.is_postponed}

    def reschedule(self, delays: Mapping[str, float | None]) -> None:
        """Give the events with these IDs a new delay in seconds, or hold them if it is None."""
        waits = [wait for wait in self._waits.values() if wait.failing.event_id in delays]
        new = {wait.lane: delays[wait.failing.event_id] for wait in waits}
        self._lanes.reschedule({lane: HELD_SECONDS if delay is None else delay for lane, delay in new.items()})

    async def resume(self, taken_over: Sequence[Received]) -> dict[str, ResumedRetry]:
        """Return the retries, by entry ID, of the events that waited in another process or entry.

        Only a failed attempt keeps its time. Other waits end now, since the restart may have removed their cause.
        """
        events = [(id_, one) for one in taken_over if (id_ := _uuid_or_none(_event_or_entry_id(one)))]
        if not events or not (self._resumes or self.are_held()):
            return {}
        stored = await self._thread.run(self._failures.retries, self._consumer.name, dict(events))
        waiting = {(wait.lane, wait.failing.event_id) for wait in self._current()} if stored else set()
        marked = [one for event_id, one in events if event_id in stored and stored[event_id].was_running]
        stopped = await ended_by_stop(self._groups[marked[0].key], marked) if marked else ()
        retries = {}
        for event_id, received in events:
            lane = lane_of(self._consumer.stream.name, received)
            place = (own_lane_of(lane, received), _event_or_entry_id(received))
            # A second entry queues behind the first. With its own delay, it would block the lane after an early retry.
            if (retry := stored.get(event_id)) is None or place in waiting:
                continue
            waiting.add(place)
            delay = retry.due_in if retry.used_attempt else 0.0
            if self.are_held():
                delay = HELD_SECONDS
            # Only a crash or a stop leaves a retry's mark behind.
            retries[received.id] = ResumedRetry(delay, has_returned=not retry.was_running or received.id in stopped)
            if delay:
                self._add(lane, received, max(1, received.deliveries - 1), _first_line(retry.error), is_postponed=False)
        return retries

    async def poll(self) -> None:
        """End the backoff of events that an operator has retried or discarded."""
        if self.are_held():
            return
        self._polls += 1
        if self._polls % _PRUNE_INTERVAL_POLLS == 0:
            self._waits = {key: wait for key, wait in self._waits.items() if self._lanes.buffer.holds(*key)}
        if len(self._waits) > 0 and await self._thread.run(self._actions.have_changed):
            self._unchecked.update(self._waits)
        unchecked, self._unchecked = self._unchecked, set()
        try:
            await self._end_due(unchecked)
        except BaseException:
            self._unchecked |= unchecked
            raise

    async def _end_due(self, keys: Collection[EntryKey]) -> None:
        waits = {key: self._waits[key] for key in keys if key in self._waits}
        event_ids = {key: id_ for key, wait in waits.items() if (id_ := _uuid_or_none(wait.failing.event_id))}
        if not event_ids:
            return
        due = await self._thread.run(self._failures.due, self._consumer.name, event_ids.values())
        # If an event failed again during the query, leave its new backoff in place.
        ended = [key for key, id_ in event_ids.items() if id_ in due and self._waits.get(key) is waits[key]]
        self._lanes.retry_now({waits[key].lane for key in ended})

    def _add(self, lane: str, received: Received, attempts: int, error: str, *, is_postponed: bool) -> None:
        failing = Failing(_event_or_entry_id(received), attempts, error)
        self._waits[key_of(received)] = _Wait(own_lane_of(lane, received), failing, is_postponed)
        self._unchecked.add(key_of(received))

    def _current(self) -> list[_Wait]:
        # Omit entries that another process has taken over, since that process reports them.
        return [wait for key, wait in self._waits.copy().items() if self._lanes.buffer.holds(*key)]


def _first_line(error: str) -> str:
    """Cut off the statement and the parameters that SQLAlchemy appends, since they may contain secrets."""
    return error.partition("\n")[0][:_MAX_ERROR_CHARS]


def _event_or_entry_id(received: Received) -> str:
    return received.event_id or received.id


def _uuid_or_none(text: str) -> uuid.UUID | None:
    with contextlib.suppress(ValueError):
        return uuid.UUID(text)
    return None

"""Lets other rows go first while a shard or an event keeps timing out, although Redis accepts the test write.

A batch that meets an outage returns to the front of the queue. At the back, it would make the poller postpone every
later row of its channels. After two outages in a row, its shards and channels are *in backoff*, and the poller claims
in three stages. A stage ends when it has no more due rows, and each outage begins the first one again.

1. The rows of other shards, because one node of a cluster may be down.
2. The rows of other channels, because an event may be the cause.
3. All rows. So if nothing else is due, the batch is retried at once.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Iterable
from typing import Generic, NamedTuple, TypeVar

from zzol_relay.base.retry_policy import backoff
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.sql.poller.parking import Hold

_BACKOFF_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 60.0
_MAX_TRACKED_BATCHES = 4
"""Bounds the list of channels in the claim's query."""

_Key = TypeVar("_Key")


class OutageBackoff:
    """One instance per poller. ``record`` may be called on another thread."""

    def __init__(self, batch_rows: int) -> None:
        self._max_lanes = _MAX_TRACKED_BATCHES * batch_rows
        self._shards: _Backoffs[str] = _Backoffs()
        self._lanes: _Backoffs[str | int] = _Backoffs()
        self._stage = 1
        self._has_new_outage = False
        self._lock = threading.Lock()

    def record(self, *, published: Collection[OutgoingEvent], unavailable: Collection[OutgoingEvent]) -> bool:
        """Take the outcome of one batch. False if too many channels fail: its rows must then go to the back."""
        with self._lock:
            self._has_new_outage |= bool(unavailable)
            self._shards.record((row.stream_key for row in published), {row.stream_key for row in unavailable})
            failed_lanes = set(map(_lane_of, unavailable))
            has_room = len(failed_lanes | self._lanes.tracked()) <= self._max_lanes
            if not has_room:
                failed_lanes &= self._lanes.tracked()
            self._lanes.record(map(_lane_of, published), failed_lanes)
            return has_room

    def holds(self) -> frozenset[Hold]:
        """What the next claim leaves out."""
        with self._lock:
            if self._has_new_outage:
                self._has_new_outage = False
                self._stage = 1
            shards = self._shards.current() if self._stage == 1 else set()
            lanes = self._lanes.current() if self._stage <= 2 else set()
        holds = {Hold("outage", stream_key=key) for key in shards}
        if lanes:
            channels = frozenset(lane for lane in lanes if isinstance(lane, str))
            row_ids = frozenset(lane for lane in lanes if isinstance(lane, int))
            holds.add(Hold("outage", channels=channels, row_ids=row_ids))
        return frozenset(holds)

    def end_stage(self) -> None:
        self._stage += 1


def _lane_of(row: OutgoingEvent) -> str | int:
    """What backs off together: an ordered channel, or a single unordered row."""
    return row.event.channel if row.event.ordered else row.id


class _Outages(NamedTuple):
    in_a_row: int = 0
    backoff_until: float = 0.0


class _Backoffs(Generic[_Key]):
    """Exponential backoff for each key, from its second outage in a row."""

    def __init__(self) -> None:
        self._outages: dict[_Key, _Outages] = {}

    def record(self, succeeded: Iterable[_Key], failed: set[_Key]) -> None:
        now = time.monotonic()
        for key in failed:
            earlier = self._outages.get(key, _Outages()).in_a_row
            delay = backoff(earlier, 1.0, base=_BACKOFF_SECONDS, cap=_MAX_BACKOFF_SECONDS) if earlier else 0.0
            self._outages[key] = _Outages(earlier + 1, now + delay)
        if not self._outages:
            return
        recovered = set(succeeded) - failed
        # Their rows were discarded, or another poller has sent them.
        expired = {key for key, each in self._outages.items() if each.backoff_until + _MAX_BACKOFF_SECONDS < now}
        for key in recovered | expired:
            self._outages.pop(key, None)

    def tracked(self) -> set[_Key]:
        return set(self._outages)

    def current(self) -> set[_Key]:
        now = time.monotonic()
        return {key for key, each in self._outages.items() if each.backoff_until > now}

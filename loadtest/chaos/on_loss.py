"""Checks that the subscription was notified of a loss in time: for the right shard, and before any later entry.

A setback is a database failover or restore that loses commits. A setback is settled once the relay has reconciled Redis
with the database. An event is undone if the database has lost its commit. A direct event bypasses the outbox.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Callable, Iterable

from loadtest.chaos.facts import MILLISECOND, Direct, Entry, Period, Setback, during, time_of
from loadtest.chaos.history import History
from zzol_relay.base.redis.keys import logical_stream

__all__ = ["OnLoss"]


class OnLoss:
    """Compares the calls of ``on_loss`` with the entries that the listener received."""

    def __init__(self, history: History) -> None:
        self._evidence = history.evidence
        self._history = history

    def was_notified_of_direct(self, direct: Direct, losses: Iterable[Period]) -> bool:
        """Whether ``on_loss`` was called in time for a lost direct event.

        One of the ``losses`` has taken this event. The call must come before the next entry of its channel.
        """
        sent = time_of(direct.entry_id)
        first_loss, _ = min(losses)
        until = self._first_delivery(direct.channel, lambda entry: time_of(entry.id) > sent)
        return self._was_notified(direct.channel, sent, max(sent, first_loss), until)

    def was_notified_of_undone(self, undone: Entry, setback: Setback) -> bool:
        """Whether ``on_loss`` was called in time for an undone entry.

        The call must come before the new event with this sequence, and before all that follows the relay's scan.
        """
        evidence = self._evidence
        sent = time_of(undone.id)
        since = max(sent, setback.began)
        settled = evidence.settled_at(setback)
        if evidence.may_have_escaped(undone.channel, undone.id, undone.event_id, setback):
            # A relay that has not found the entry cannot report it in time.
            return self.was_notified_since(since)

        # A Redis that has forgotten the sequence takes the new event before the relay has noticed the setback.
        has_kept_sequence = not during(evidence.lossy, sent, settled)

        def must_follow_the_call(entry: Entry) -> bool:
            added = time_of(entry.id)
            is_successor = entry.sequence == undone.sequence and added > since
            is_after_the_scan = sent < setback.began and added > settled
            return is_after_the_scan or (is_successor and has_kept_sequence)

        until = self._first_delivery(undone.channel, must_follow_the_call)
        return self._was_notified(undone.channel, sent, since, until)

    def was_notified_since(self, since: float) -> bool:
        """Whether any call came after this time. Enough only where the manual names no moment for it."""
        return any(since <= loss.at for loss in self._evidence.told)

    def _first_delivery(self, channel: str, fits: Callable[[Entry], bool]) -> float:
        heard_at = self._evidence.heard_at
        times = (heard_at.get((entry.id, entry.event_id), math.inf) for entry in self._heard[channel] if fits(entry))
        return min(times, default=math.inf)

    def _was_notified(self, channel: str, sent: float, since: float, until: float) -> bool:
        stream, _, _ = channel.partition(":")
        key = self._key_at(channel, sent)
        for loss in self._evidence.told:
            is_of_shard = loss.key == key if key else logical_stream(loss.key) == stream
            if is_of_shard and since - MILLISECOND <= loss.at <= until:
                return True
        return False

    def _key_at(self, channel: str, at: float) -> str | None:
        """The channel's shard at this time. A change of shards leaves it unknown."""
        seen = set(self._seen[channel])
        keys = {entry.key for entry in seen}
        is_seen_before = any(time_of(entry.id) <= at for entry in seen)
        is_seen_after = any(time_of(entry.id) >= at for entry in seen)
        is_certain = len(keys) == 1 and is_seen_before and is_seen_after
        return keys.pop() if is_certain else None

    @functools.cached_property
    def _heard(self) -> dict[str, list[Entry]]:
        """By channel, what the listener received."""
        found = collections.defaultdict(list)
        for entry in self._evidence.heard_entries:
            found[entry.channel].append(entry)
        return found

    @functools.cached_property
    def _seen(self) -> dict[str, list[Entry]]:
        """By channel, the entries that the run has read. Only these name their shards."""
        found = collections.defaultdict(list)
        for entry in self._history.seen_entries():
            if entry.key:
                found[entry.channel].append(entry)
        return found

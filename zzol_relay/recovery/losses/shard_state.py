"""What the database knows of a shard in Redis, and which published events Redis therefore has to have."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Mapping
from datetime import datetime, timedelta
from enum import Enum
from typing import NamedTuple

from zzol_relay.base.events.entry_ids import entry_order


class Cursor(NamedTuple):
    """A position among the published rows, in the order in which they were marked."""

    at: datetime
    id: int = 0


BEGINNING = datetime(2000, 1, 1)

_IDLE_STEP_MS = 300_000
"""In an idle shard, ``kept_from`` follows the clock in steps of this size, and lags by as much."""
_MAX_LEFT_OUT_RANGES = 64


class EntryState(Enum):
    """Whether an entry is in its shard. The values are the letters of ``verify_entries.lua``."""

    PRESENT = "P"
    TRIMMED = "T"
    TRIMMED_OR_LOST = "O"
    """The shard now begins after this entry, but may have lost entries since it was added."""
    ABSENT = "A"
    """It is gone, and trimming does not explain that."""

    @property
    def may_be_lost(self) -> bool:
        return self in (EntryState.ABSENT, EntryState.TRIMMED_OR_LOST)


class Witness(NamedTuple):
    """An entry whose presence shows that the shard has lost nothing before it.

    ``mark`` is the end of its event's id, because a Redis that has lost an entry may use its id again.
    """

    entry_id: str = ""
    mark: str = ""

    @classmethod
    def of(cls, entry_id: str, event_id: uuid.UUID) -> Witness:
        return cls(entry_id, event_id.hex[20:])


UNVERIFIED = Witness("0-0", "unverified")
"""A sentinel. A witness with its mark makes the next check look up all events."""


class PublishedEntry(NamedTuple):
    """A published row, and the entry that Redis gave it. ``marked_at`` is the database's time, as it writes it."""

    id: int
    stream_key: str
    entry_id: str
    mark: str
    marked_at: str

    @property
    def cursor(self) -> Cursor:
        return Cursor(datetime.fromisoformat(self.marked_at), self.id)


class Holdings(NamedTuple):
    """What a shard holds at the moment ``now_ms``, by Redis's clock.

    ``first`` is its oldest entry ('' if it is empty), and ``last_id`` the highest id that it has given. ``needs`` has
    the oldest entry that each consumer group has not acknowledged; it is None if Redis does not tell. Publishers delete
    entries after ``trim_ms``, unless that is 0. ``sorted_for`` is the number of shards after the last reshard
    that this copy of Redis has seen, or 0.
    """

    now_ms: int
    first: str
    last_id: str
    needs: Mapping[str, str] | None
    trim_ms: int
    sorted_for: int = 0

    def age_of(self, entry_id: str) -> timedelta:
        """How long ago an entry was added."""
        return timedelta(milliseconds=self.now_ms - entry_order(entry_id)[0])

    def id_before(self, age: timedelta) -> str:
        """The lowest id of the entries that were added so long ago."""
        return f"{max(0, self.now_ms - age // timedelta(milliseconds=1))}-0"

    def back_to(self, bookmarks: Mapping[str, str]) -> Holdings:
        """A copy with each group's ``needs`` rewound to its committed offset, as far as the shard has entries there."""
        if self.needs is None or not self.first:
            return self
        needs = dict(self.needs)
        for group in needs.keys() & bookmarks.keys():
            needs[group] = earlier(needs[group], later(bookmarks[group], self.first))
        return self._replace(needs=needs)

    def kept_from(self, retention_ms: int, before: str = "") -> str:
        """The id below which no entry is needed any more. A ``retention_ms`` of 0 is unknown or unlimited.

        A search for lost events reads the rows from that time on. So it must not lag in an idle
        shard. But mostly it stays what it was ``before``, so that it need not be written.
        """
        end = id_after(self.last_id)
        if not retention_ms or self.needs is None:
            needed = self.first or end
        else:
            needed = earlier(self.id_before(timedelta(milliseconds=retention_ms)), *self.needs.values(), end)
        if needed != end:
            return needed
        is_recent = _IDLE_STEP_MS <= self.now_ms - entry_order(before)[0] < 2 * _IDLE_STEP_MS
        return later(end, before if is_recent else f"{max(0, self.now_ms - _IDLE_STEP_MS)}-0")


@dataclasses.dataclass(frozen=True, slots=True)
class ShardState:
    """A shard as the last check found it.

    Redis loses the end of a stream. So while it has the ``witness``, its newest entry at that check, it also has all
    that the check has looked up. Entries below ``kept_from`` were past their retention, and every group had
    acknowledged them. Those below ``given_up_until`` are not sent again by a repair. Nor are those in ``left_out``:
    the first and last entry of each loss that was left to the operator. ``doubted_at`` is set for a while after a loss
    or a restart of Redis. ``needs`` has the oldest entry that each consumer group had not acknowledged, or '' if that
    is unknown.
    """

    epoch: str = ""
    witness: Witness = UNVERIFIED
    kept_from: str = ""
    given_up_until: str = ""
    needs: Mapping[str, str] = dataclasses.field(default_factory=dict)
    doubted_at: datetime | None = None
    left_out: tuple[tuple[str, str], ...] = ()

    @property
    def groups(self) -> frozenset[str]:
        """The names of the consumer groups."""
        return frozenset(self.needs)

    @property
    def unhandled_from(self) -> str:
        """All consumer groups had handled the entries below this id. '' if no group is known to need any."""
        known = [entry_id for entry_id in self.needs.values() if entry_id]
        # A group that was lost begins at 0 again, but gets only what is sent again.
        return later(earlier(*known), self.kept_from) if known else ""

    @property
    def witnesses(self) -> tuple[Witness, ...]:
        """The witness, unless the shard was empty."""
        return (self.witness,) if self.witness.entry_id else ()

    def owes(self, row: PublishedEntry, checked: Cursor) -> bool:
        """Whether Redis has to have this entry, if it was not trimmed. The check has come to the row ``checked``.

        ``kept_from`` says nothing about a row that was never looked up: groups move past a lost entry too.
        """
        order = entry_order(row.entry_id)
        if order < entry_order(self.given_up_until) or (self.left_out and self.leaves_out(row.entry_id)):
            return False
        return order >= entry_order(self.kept_from) or row.cursor > checked

    def leaves_out(self, entry_id: str) -> bool:
        """Whether this entry was part of a loss that was left to the operator."""
        return any(entry_order(first) <= entry_order(entry_id) <= entry_order(last) for first, last in self.left_out)

    def without(self, first: str, last: str) -> ShardState:
        """The state after these entries were left to the operator. Those before them are still owed."""
        ranges = [each for each in self.left_out if entry_order(each[1]) >= entry_order(self.given_up_until)]
        ranges = sorted([*ranges, (first, last)], key=lambda each: entry_order(each[0]))
        if len(ranges) > _MAX_LEFT_OUT_RANGES:
            ranges[:2] = [(ranges[0][0], later(ranges[0][1], ranges[1][1]))]
        return dataclasses.replace(self, left_out=tuple(ranges))


def later(*entry_ids: str) -> str:
    """The highest of these ids."""
    return max(entry_ids, key=entry_order)


def earlier(*entry_ids: str) -> str:
    """The lowest of these ids."""
    return min(entry_ids, key=entry_order)


def id_after(entry_id: str) -> str:
    """The lowest id above this one."""
    milliseconds, number = entry_order(entry_id)
    return f"{milliseconds}-{number + 1}"

"""The database's record of a Redis shard, which determines the published events that the shard must hold."""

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
"""In an idle shard, ``kept_from`` advances in steps of this size, staying one to two steps behind the clock."""
_MAX_LEFT_OUT_RANGES = 64


class EntryState(Enum):
    """Whether an entry is in its shard. The values are the letters returned by ``verify_entries.lua``."""

    PRESENT = "P"
    TRIMMED = "T"
    TRIMMED_OR_LOST = "O"
    """The entry is older than any left in the shard, but the shard may have lost data since the entry was added."""
    ABSENT = "A"
    """The entry is missing and can't have been trimmed."""

    @property
    def may_be_lost(self) -> bool:
        return self in (EntryState.ABSENT, EntryState.TRIMMED_OR_LOST)


class Witness(NamedTuple):
    """An entry whose presence proves that the shard has lost nothing before it.

    ``mark`` is the last 12 hex digits of the event ID. It's needed because Redis may reuse the ID of a lost entry.
    """

    entry_id: str = ""
    mark: str = ""

    @classmethod
    def of(cls, entry_id: str, event_id: uuid.UUID) -> Witness:
        return cls(entry_id, event_id.hex[20:])


UNVERIFIED = Witness("0-0", "unverified")
"""A sentinel. Saving a witness with this ``mark`` makes the next round search the whole shard."""


class PublishedEntry(NamedTuple):
    """A published row and its Redis entry. ``marked_at`` is the database's timestamp for the marking, unparsed."""

    id: int
    stream_key: str
    entry_id: str
    mark: str
    marked_at: str

    @property
    def cursor(self) -> Cursor:
        return Cursor(datetime.fromisoformat(self.marked_at), self.id)


class Holdings(NamedTuple):
    """A summary of a shard's contents at ``now_ms`` on the Redis clock.

    - ``first``: the ID of the oldest entry, or '' if the shard is empty.
    - ``last_id``: the highest entry ID that the shard has generated.
    - ``needs``: the oldest entry ID that each consumer group still needs, or None if Redis refuses to list the groups.
    - ``trim_ms``: the age at which publishers trim entries, or 0 if they don't.
    - ``resharded_to``: the shard count after the last resharding that this copy of Redis has seen, or 0.
    """

    now_ms: int
    first: str
    last_id: str
    needs: Mapping[str, str] | None
    trim_ms: int
    resharded_to: int = 0

    def age_of(self, entry_id: str) -> timedelta:
        """Return how long ago an entry was added."""
        return timedelta(milliseconds=self.now_ms - entry_order(entry_id)[0])

    def id_before(self, age: timedelta) -> str:
        """Return the lowest possible ID of an entry that was added ``age`` ago."""
        return f"{max(0, self.now_ms - age // timedelta(milliseconds=1))}-0"

    def rewound_to(self, bookmarks: Mapping[str, str]) -> Holdings:
        """Return a copy with each group's ``needs`` rewound to its committed offset, but no further than ``first``."""
        if self.needs is None or not self.first:
            return self
        needs = dict(self.needs)
        for group in needs.keys() & bookmarks.keys():
            needs[group] = earlier(needs[group], later(bookmarks[group], self.first))
        return self._replace(needs=needs)

    def kept_from(self, retention_ms: int, before: str = "") -> str:
        """Return the ID below which entries are no longer needed. A ``retention_ms`` of 0 means unknown or unlimited.

        A search for lost events reads all rows from this ID's timestamp onward, so the ID must keep advancing even in
        an idle shard. To save writes, an idle shard keeps its previous value, ``before``, while that is recent enough.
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
    """A shard's state as of the last check.

    - ``witness``: the newest entry at that check. Redis loses data from the end of a stream, so as long as the witness
      is present, no verified entry has been lost.
    - ``kept_from``: entries below this ID were past the retention period and acknowledged by every group.
    - ``given_up_until``: a repair doesn't resend entries below this ID.
    - ``needs``: the oldest entry ID that each consumer group still needed, or '' if unknown.
    - ``doubted_at``: when a loss or a new epoch was detected. It is cleared once the shard is no longer suspect.
    - ``left_out``: the first and last entry ID of each loss left to the operator. A repair doesn't resend these ranges.
      An expired witness that was lost is noted here too, as are the entries that resharding has sealed.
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
        """The ID below which all consumer groups had handled every entry, or '' if no group's position is known."""
        known = [entry_id for entry_id in self.needs.values() if entry_id]
        # Clamp to kept_from: a lost group is recreated at ID 0, but only receives the entries that are resent.
        return later(earlier(*known), self.kept_from) if known else ""

    @property
    def witnesses(self) -> tuple[Witness, ...]:
        """A tuple containing the witness, or an empty tuple if the shard was empty."""
        return (self.witness,) if self.witness.entry_id else ()

    def owes(self, row: PublishedEntry, checked: Cursor) -> bool:
        """Return whether this row's entry is *required*: the shard must hold it, unless it was trimmed.

        ``checked`` is the last row that the loss check has looked up. Later rows are required even if they are below
        ``kept_from``, because consumer groups also advance past lost entries that they never received.
        """
        order = entry_order(row.entry_id)
        if order < entry_order(self.given_up_until) or (self.left_out and self.leaves_out(row.entry_id)):
            return False
        return order >= entry_order(self.kept_from) or row.cursor > checked

    def leaves_out(self, entry_id: str) -> bool:
        """Return whether this entry was part of a loss that was left to the operator."""
        return any(entry_order(first) <= entry_order(entry_id) <= entry_order(last) for first, last in self.left_out)

    def leaving_out(self, first: str, last: str) -> ShardState:
        """Return a copy in which this range of entries is left to the operator. Earlier entries are still required."""
        ranges = [each for each in self.left_out if entry_order(each[1]) >= entry_order(self.given_up_until)]
        ranges = sorted([*ranges, (first, last)], key=lambda each: entry_order(each[0]))
        if len(ranges) > _MAX_LEFT_OUT_RANGES:
            ranges[:2] = [(ranges[0][0], later(ranges[0][1], ranges[1][1]))]
        return dataclasses.replace(self, left_out=tuple(ranges))


def later(*entry_ids: str) -> str:
    """Return the highest of these entry IDs."""
    return max(entry_ids, key=entry_order)


def earlier(*entry_ids: str) -> str:
    """Return the lowest of these entry IDs."""
    return min(entry_ids, key=entry_order)


def id_after(entry_id: str) -> str:
    """Return the lowest possible entry ID above this one."""
    milliseconds, number = entry_order(entry_id)
    return f"{milliseconds}-{number + 1}"

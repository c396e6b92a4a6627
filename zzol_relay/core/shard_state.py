"""What the database knows of a shard in Redis, and which published events Redis therefore has to have."""

from __future__ import annotations

import dataclasses
from datetime import datetime
from typing import NamedTuple

from zzol_relay.core.entry_ids import entry_order

__all__ = [
    "BEGINNING",
    "UNVERIFIED",
    "Cursor",
    "Holdings",
    "PublishedEntry",
    "ShardState",
    "Witness",
    "behind",
    "later",
]


class Cursor(NamedTuple):
    """A place among the published rows, in the order in which they were marked."""

    at: datetime
    id: int = 0


BEGINNING = datetime(2000, 1, 1)


class Witness(NamedTuple):
    """An entry. ``mark`` is the end of its event's id, because a Redis that has lost an entry may use its id again."""

    entry_id: str = ""
    mark: str = ""


UNVERIFIED = Witness("0-0", "unverified")
"""No entry. As the witness of a shard, it makes the next check look up all events."""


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

    ``first`` is its oldest entry ('' if it is empty), and ``last_id`` the highest id that it has given. ``needed`` is
    the oldest entry that one of its ``groups`` has not acknowledged; '' without groups. ``groups`` is None if Redis
    does not tell. Publishers delete entries after ``trim_ms``, unless that is 0.
    """

    now_ms: int
    first: str
    last_id: str
    groups: frozenset[str] | None
    needed: str
    trim_ms: int

    def kept_from(self, retention_ms: int) -> str:
        """Nobody needs the entries below this id any more. A ``retention_ms`` of 0 is unknown or endless."""
        # No further than the end, so that the state of an idle shard stays the same and need not be written.
        end = behind(self.last_id)
        if not retention_ms or self.groups is None:
            return self.first or end
        return min(f"{max(0, self.now_ms - retention_ms)}-0", self.needed or end, end, key=entry_order)


@dataclasses.dataclass(frozen=True, slots=True)
class ShardState:
    """A shard as the last check found it.

    Redis loses the end of a stream. So while it has the ``witness``, its newest entry at that check, it also has all
    that the check has looked up. Entries below ``kept_from`` were past their retention, and every group had
    acknowledged them. Those below ``given_up_until`` are not sent again by a repair. ``doubted_at`` is set for a
    while after a loss or a restart of Redis.
    """

    epoch: str = ""
    witness: Witness = UNVERIFIED
    kept_from: str = ""
    given_up_until: str = ""
    groups: frozenset[str] = frozenset()
    doubted_at: datetime | None = None

    @property
    def witnesses(self) -> tuple[Witness, ...]:
        """The witness, unless the shard was empty."""
        return (self.witness,) if self.witness.entry_id else ()

    def owes(self, row: PublishedEntry, checked: Cursor) -> bool:
        """Whether Redis has to have this entry, if it was not trimmed. The check has come to the row ``checked``.

        ``kept_from`` says nothing about a row that was never looked up: groups move past a lost entry too.
        """
        order = entry_order(row.entry_id)
        if order < entry_order(self.given_up_until):
            return False
        return order >= entry_order(self.kept_from) or row.cursor > checked


def later(*entry_ids: str) -> str:
    """The highest of these ids."""
    return max(entry_ids, key=entry_order)


def behind(entry_id: str) -> str:
    """The lowest id above this one."""
    milliseconds, number = entry_order(entry_id)
    return f"{milliseconds}-{number + 1}"

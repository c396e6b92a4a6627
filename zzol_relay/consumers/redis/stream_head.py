"""What Redis can tell about the entries that a shard no longer has."""

from __future__ import annotations

import msgspec

from zzol_relay.base.events.entry_ids import entry_order


class StreamHead(msgspec.Struct, frozen=True, kw_only=True):
    """A shard's entries, compared with a group's position.

    - ``lowest``: the ID of the first entry, or the next possible ID if the shard ``is_empty``.
    - ``last``: the ID of the last entry that was added.
    - ``added``, ``removed``: how many entries the shard has ever had, and how many of those are gone.
    - ``deleted_to``: the highest ID above ``lowest`` that XDEL has removed, or ''. Such a removal leaves a *hole*.
    - ``has_holes``: some holes are beyond the group's position.
    - ``unread``: the lowest ID that the group has neither read nor settled.
    - ``unread_kept``: how many entries from ``unread`` onward the shard has. None if that means all of its entries.
    - ``tally``, ``entries_read``: our count of the entries that the group has passed, and Redis's.
    - ``may_be_own_trim``: the relay's own trimming, which spares unread entries, can explain where the shard begins.
    - ``is_unbroken``: Redis has been neither restarted nor replaced since the group last read.
    """

    lowest: str
    last: str
    is_empty: bool
    added: int
    removed: int
    deleted_to: str
    has_holes: bool
    unread: str
    unread_kept: int | None = None
    tally: int | None = None
    entries_read: int | None = None
    may_have_missed: bool
    may_be_own_trim: bool
    is_unbroken: bool
    now_ms: int

    @property
    def missing_below(self) -> str:
        """The ID below which Redis has no entries. An empty shard may have lost entries of any age."""
        return max(self.lowest, f"{self.now_ms}-0", key=entry_order) if self.is_empty else self.lowest

    @property
    def settled_tally(self) -> int:
        """The number of entries that the group has either passed or missed."""
        return self.removed if self.unread_kept is None else self.added - self.unread_kept

    @property
    def missed(self) -> int | None:
        """How many unread entries were removed, or None if that is unknown. Without a tally, it may be too high."""
        if not self.may_have_missed:
            return 0
        if self.tally is not None:
            return max(0, self.settled_tally - self.tally)
        if self.entries_read is not None and self.entries_read < self.settled_tally:
            return self.settled_tally - self.entries_read
        return None


class Unfinished(msgspec.Struct, frozen=True):
    """The IDs from ``first`` to before ``end``, which include all fetched events that a group has yet to finish."""

    first: str
    end: str

    def covers(self, entry_id: str) -> bool:
        return entry_order(self.first) <= entry_order(entry_id) < entry_order(self.end)

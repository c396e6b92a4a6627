"""Detect *repeats*: recorded events that arrive again because Redis lost them and the poller resent them. No I/O.

Recent events are remembered by event ID. This is exact, and works even if the event's original entry ID was never saved
in its outbox row. For older events, a range of entry IDs is enough, because a resent entry lists its former entry IDs.

For example, with entry IDs simplified to integers: a reader starts after entry 100 and reads entries 101 to 5100. It
now has the event IDs for entries 2149 to 5100, and only the range 101 to 2148 for the rest. Redis adds entry 5101, but
loses everything before the reader receives it. The poller then resends the events:

- The event from entry 5000 is a repeat, because its event ID is remembered.
- The event from entry 700 is a repeat. Its event ID has been forgotten, but its former entry ID is in the range.
- The event from entry 50 counts as a repeat, because it was first published before the reader started.
- The event from entry 5101 is new: its event ID is unknown, and no range contains 5101.

The entries read between two losses form a *span*. Each span has its own range, because a single range would eventually
cover entry 5101, which was never read.
"""

from __future__ import annotations

import hashlib

import msgspec

from zzol_relay.base.events.entry_ids import entry_order, id_before
from zzol_relay.base.events.event import ORIGIN
from zzol_relay.base.redis.entry import Entry, former_ids, ids_before_republish

_ORIGIN = ORIGIN.encode()
_EVENTS_PER_GENERATION = 2048
"""A span remembers its most recent events by ID in two generations, each holding up to this many."""
_MAX_CLOSED_MARKS = 4 * _EVENTS_PER_GENERATION
"""Maximum number of event IDs remembered across all closed spans. Beyond that, older spans keep only their ranges."""
_MAX_CLOSED_SPANS = 32
"""Beyond this many closed spans, the two oldest are merged. Unread entries lost between them then count as read."""


class _Span(msgspec.Struct, array_like=True):
    """The entries read between two losses.

    Entries after ``begin`` and up to ``floor`` are known only as a range. Later ones are stored as *marks* (hashes of
    event IDs): ``older`` covers the entries up to ``middle``, and ``newer`` those up to ``end``.

    For the example in the module docstring::

        begin = 100       floor = 2148      middle = 4196     end = 5100
          | only the range  |     older       |     newer       |

    Don't reorder the fields: projection snapshots store them by position.
    """

    begin: str
    floor: str
    middle: str
    end: str
    older: set[int] = msgspec.field(default_factory=set)
    newer: set[int] = msgspec.field(default_factory=set)

    @classmethod
    def empty_at(cls, entry_id: str) -> _Span:
        return cls(begin=entry_id, floor=entry_id, middle=entry_id, end=entry_id)

    def add(self, mark: int, entry_id: str) -> None:
        if len(self.newer) >= _EVENTS_PER_GENERATION:
            # Fold the older generation into the range, and let the newer one take its place.
            self.floor = self.middle
            self.middle = self.end
            self.older = self.newer
            self.newer = set()
        self.newer.add(mark)
        self.end = entry_id

    def has(self, mark: int, former: list[str]) -> bool:
        if mark in self.newer or mark in self.older:
            return True
        return any(entry_order(self.begin) < entry_order(each) <= entry_order(self.floor) for each in former)

    def keep_only_range(self) -> None:
        """Discard the marks, and extend the range to cover their entries."""
        self.floor = max(self.floor, self.end, key=entry_order)
        self.older = set()
        self.newer = set()


class RecentEvents:
    """The most recent recorded events across all shards of a stream.

    If the database loses the commit that recorded a resharding, events are resent to different shards. Those shards'
    readers haven't seen the events, so they can't detect the repeats on their own.
    """

    def __init__(self) -> None:
        self._span = _Span.empty_at("")

    def add(self, mark: int) -> bool:
        """Remember an event's mark, and return whether it was already known."""
        span = self._span
        is_known = mark in span.newer or mark in span.older
        span.add(mark, "")
        return is_known


class SeenEvents(msgspec.Struct, array_like=True):
    """The recorded events that one shard's reader has seen. Projections save this object in their snapshots."""

    closed: list[_Span]
    open: _Span
    lost_to: str = ""
    """The entry ID up to which Redis may have lost data. Reset to '' when ``check_repeat`` closes the open span."""

    @classmethod
    def up_to(cls, entry_id: str) -> SeenEvents:
        """Create an instance that treats every event first published at or before ``entry_id`` as seen."""
        history = _Span(begin="0-0", floor=entry_id, middle=entry_id, end=entry_id)
        return cls(closed=[history], open=_Span.empty_at(entry_id))

    def lost(self, lost_to: str) -> None:
        """Record that Redis may have lost entries up to ``lost_to``.

        The span stays open until a later entry arrives, because some unread entries may have survived.
        """
        self.lost_to = max(lost_to, self.lost_to, "0-0", key=entry_order)

    def missed(self, before: str) -> None:
        """Record that the reader continues at the ID ``before`` without having read all the entries below it."""
        last_missed = id_before(before)
        lost_to = self.lost_to
        self.lost_to = last_missed
        self._close()
        if entry_order(lost_to) > entry_order(last_missed):
            self.lost_to = lost_to

    def check_repeat(
        self,
        entry: Entry,
        *,
        by_row: bool = False,
        stream_events: RecentEvents | None = None,
        with_republished: bool = False,
    ) -> bool:
        """Return whether the entry's event has been seen before, and remember it. Call this for every entry, in order.

        After a lossy failover, an event may be recorded again with the same event ID. With ``by_row``, it counts as
        new, because its sequence number or timestamp differs. Projections compare only the event ID, because their
        states already include the original event.

        An event that an operator has republished is a repeat only if ``with_republished`` is true.
        """
        # This runs for every entry that the process reads, so access the fields directly to avoid call overhead.
        fields = entry._by_name
        # A recorded event always has a sequence number, unless its channel has no key.
        is_surely_direct = b"sequence" not in fields and entry.key is not None
        if is_surely_direct:
            return False
        if self.lost_to and entry_order(entry.id) > entry_order(self.lost_to):
            self._close()
        name = fields.get(b"id", b"")
        if by_row:
            name += fields.get(b"sequence", b"") + fields.get(b"time", b"")
        if b"reusedsequence" not in fields:
            # Each replay by an operator counts as a new event.
            name += fields.get(b"replay", b"")
        # In a channel without a key, a direct event can have the same ID and timestamp as a recorded one. Only the
        # recorded event has an origin field, so use that to give the two different marks.
        has_only_origin = b"sequence" not in fields and _ORIGIN in fields
        mark = _mark(name + _ORIGIN if has_only_origin else name)
        repeat = False
        # Direct events have none of these fields. A direct event is only ever resent on purpose, so it never counts as
        # a repeat.
        is_from_outbox = b"prevsequence" in fields or b"formerids" in fields or _ORIGIN in fields
        if b"restored" in fields:
            earlier = ids_before_republish(entry)
            repeat = with_republished and any(span.has(mark, earlier) for span in (self.open, *self.closed))
        elif is_from_outbox:
            former = former_ids(entry)
            repeat = self._has(mark, former)
            if has_only_origin and former and not repeat:
                # Also try the mark without the origin: the original entry may have lacked that field, or the mark may
                # have been saved by an earlier release.
                repeat = self._has(_mark(name), former)
            if stream_events is not None:
                repeat |= stream_events.add(mark ^ hash(fields.get(b"subject")))
        self.open.add(mark, entry.id)
        return repeat

    def _has(self, mark: int, former: list[str]) -> bool:
        # Trust the open span's range only while a loss is pending. If Redis's clock was set back, the range may cover
        # the IDs of entries that an earlier loss removed before we read them.
        if self.open.has(mark, former if self.lost_to else []):
            return True
        return any(span.has(mark, former) for span in self.closed)

    def _close(self) -> None:
        if self.open.newer:
            self.closed.append(self.open)
        self.open = _Span.empty_at(self.lost_to)
        self.lost_to = ""
        marks = 0
        for span in reversed(self.closed):
            marks += len(span.older) + len(span.newer)
            if marks > _MAX_CLOSED_MARKS:
                span.keep_only_range()
        if len(self.closed) > _MAX_CLOSED_SPANS:
            oldest = self.closed.pop(0)
            self.closed[0].begin = oldest.begin


def _mark(name: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(name, digest_size=7).digest())

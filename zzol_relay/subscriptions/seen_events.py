"""Recognises recorded events that come a second time, because Redis lost them and the poller sent them again. No I/O.

The newest events are remembered by their ids. That is exact, and it also covers an event whose first entry id was never
stored in its row. For older ones, a range of entry ids is enough: a repaired entry names the entries that it had
before.

An example, with entry ids as plain numbers. A reader begins after 100 and reads the 5,000 entries 101 to 5100. It then
knows the events of 2149 to 5100 by their ids, and of the rest only the range 101 to 2148. Redis adds 5101, which the
reader never gets, and then loses everything. The poller sends these events again:

- The event of 5000 is a repeat, because its id is remembered.
- The event of 700 is a repeat. Its id is forgotten, but it names 700 as its former entry, and that is in the range.
- The event of 50 counts as a repeat, because it is older than the reader.
- The event of 5101 is new: its id is unknown, and no range has 5101.

Each loss closes a span and opens the next. One range for all would include 5101, which was never read.
"""

from __future__ import annotations

import hashlib

import msgspec

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import ORIGIN
from zzol_relay.base.redis.entry import Entry, former_ids

_ORIGIN = ORIGIN.encode()
_EVENTS_PER_GENERATION = 2048
"""At least this many of the newest events are remembered by their ids, and at most twice as many."""
_MAX_CLOSED_MARKS = 4 * _EVENTS_PER_GENERATION
"""The closed spans together remember at most this many events by their ids. The older spans keep only their ranges."""
_MAX_CLOSED_SPANS = 32
"""With more closed spans, the two oldest become one. What was lost unread between them then counts as read."""


class _Span(msgspec.Struct, array_like=True):
    """What was read between two losses: all entries after ``begin`` up to ``floor``, and then the events in ``older``
    (up to the entry ``middle``) and in ``newer`` (up to ``end``). A mark is a hash of an event's id.

    In the example above::

        begin = 100       floor = 2148      middle = 4196     end = 5100
          | only the range  |     older       |     newer       |

    Projections store the fields in this order.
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
            # The older generation becomes a part of the range, and the newer one takes its place.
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
        """Forget the marks, and let the range cover their entries."""
        self.floor = max(self.floor, self.end, key=entry_order)
        self.older = set()
        self.newer = set()


class RecentEvents:
    """The newest recorded events of all shards of a stream.

    If the database loses a change of shards, it sends events again to shards whose readers have not seen them.
    """

    def __init__(self) -> None:
        self._span = _Span.empty_at("")

    def add(self, mark: int) -> bool:
        """Returns whether it had this event already."""
        span = self._span
        is_known = mark in span.newer or mark in span.older
        span.add(mark, "")
        return is_known


class SeenEvents(msgspec.Struct, array_like=True):
    """The recorded events that a reader of one shard has seen. A projection saves this with its states."""

    closed: list[_Span]
    open: _Span
    lost_to: str = ""
    """Set from a loss until the first entry that was added after it."""

    @classmethod
    def up_to(cls, entry_id: str) -> SeenEvents:
        """Begin after this id. Events that were first published before it are not new."""
        history = _Span(begin="0-0", floor=entry_id, middle=entry_id, end=entry_id)
        return cls(closed=[history], open=_Span.empty_at(entry_id))

    def lost(self, lost_to: str) -> None:
        """Redis may have lost entries up to this id. Some of those that we have not read may still be there."""
        self.lost_to = max(lost_to, self.lost_to, "0-0", key=entry_order)

    def is_repeat(self, entry: Entry, *, by_row: bool = False, of_stream: RecentEvents | None = None) -> bool:
        """Whether we have seen this event. Call it with each entry, in order.

        After a lossy failover, an event may be recorded again with the same id. With ``by_row`` that is new, as
        its sequence or its time differs. Projections go by the id alone: they keep what they applied the first time.
        """
        # This runs for every entry that a process reads, so it takes the fields without a call.
        fields = entry._by_name
        # A recorded event has a sequence, unless its channel has no key.
        is_surely_direct = b"sequence" not in fields and entry.key is not None
        if is_surely_direct:
            return False
        if self.lost_to and entry_order(entry.id) > entry_order(self.lost_to):
            self._close()
        name = fields.get(b"id", b"")
        if by_row:
            name += fields.get(b"sequence", b"") + fields.get(b"time", b"")
        if b"reusedsequence" not in fields:
            # Each replay by an operator is new.
            name += fields.get(b"replay", b"")
        # Without a key, a direct event may have the same id and time. So the origin makes the mark of a recorded one.
        has_only_origin = b"sequence" not in fields and _ORIGIN in fields
        mark = _mark(name + _ORIGIN if has_only_origin else name)
        repeat = False
        # Direct events have none of these fields. Those that come again do so on purpose, like those of ``republish``.
        is_from_outbox = b"prevsequence" in fields or b"formerids" in fields or _ORIGIN in fields
        if is_from_outbox and b"restored" not in fields:
            former = former_ids(entry)
            repeat = self._has(mark, former)
            if has_only_origin and former and not repeat:
                # Its first entry may have had no origin, or an earlier release may have saved its mark.
                repeat = self._has(_mark(name), former)
            if of_stream is not None:
                repeat |= of_stream.add(mark ^ hash(fields.get(b"subject")))
        self.open.add(mark, entry.id)
        return repeat

    def _has(self, mark: int, former: list[str]) -> bool:
        # The open span's range may include ids that were lost unread, if Redis's clock went back.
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

"""Recognises recorded events that come a second time, because Redis lost them and the poller sent them again. No I/O.

The newest events are remembered by their ids. That is exact, and it also covers an event whose row never learnt its
first entry. For older ones, a range of entry ids is enough: a repaired entry names the entries that it had before.
"""

from __future__ import annotations

import hashlib

import msgspec

from zzol_relay.core.entries.entry_ids import entry_order
from zzol_relay.streams.entry import Entry, former_ids

__all__ = ["SeenEvents"]

_GENERATION = 2048
"""At least so many of the newest events are remembered by their ids, and at most twice as many."""
_MARKS_OF_LOSSES = 4 * _GENERATION
_SPANS = 32


class _Span(msgspec.Struct, array_like=True):
    """What was read between two losses: all entries behind ``begin`` up to ``floor``, and then the events in ``older``
    (up to the entry ``middle``) and in ``newer`` (up to ``end``)."""

    begin: str
    floor: str
    middle: str
    end: str
    older: set[int] = msgspec.field(default_factory=set)
    newer: set[int] = msgspec.field(default_factory=set)

    def add(self, mark: int, entry_id: str) -> None:
        if len(self.newer) >= _GENERATION:
            self.floor, self.middle, self.older, self.newer = self.middle, self.end, self.newer, set()
        self.newer.add(mark)
        self.end = entry_id

    def has(self, mark: int, former: list[str]) -> bool:
        if mark in self.newer or mark in self.older:
            return True
        return any(entry_order(self.begin) < entry_order(each) <= entry_order(self.floor) for each in former)


class SeenEvents(msgspec.Struct, array_like=True):
    """The recorded events that a reader of one shard has had. A projection saves this with its states."""

    closed: list[_Span]
    open: _Span
    lost_to: str = ""
    """Set from a loss until the first entry that was added after it."""

    @classmethod
    def up_to(cls, entry_id: str) -> SeenEvents:
        """Begin behind this id. Events that were first published before it are not news."""
        return cls([_Span("0-0", entry_id, entry_id, entry_id)], _Span(entry_id, entry_id, entry_id, entry_id))

    def lost(self, lost_to: str) -> None:
        """Redis may have lost entries up to this id. Some of those that we have not read may still be there."""
        self.lost_to = max(lost_to, self.lost_to, "0-0", key=entry_order)

    def is_repeat(self, entry: Entry) -> bool:
        """Whether we have had this event. Call it with each entry, in order."""
        fields = entry._by_name
        if b"sequence" not in fields and entry.key is not None:
            return False
        if self.lost_to and entry_order(entry.id) > entry_order(self.lost_to):
            self._close()
        name = fields.get(b"id", b"")
        if b"reusedsequence" not in fields:
            # Each replay by an operator is news.
            name += fields.get(b"replay", b"")
        mark = int.from_bytes(hashlib.blake2b(name, digest_size=7).digest())
        repeat = False
        # Direct events have neither field. Those that come again do so on purpose, like those of ``republish``.
        if (b"prevsequence" in fields or b"formerids" in fields) and b"restored" not in fields:
            former = former_ids(entry)
            # The open span's range may include ids that were lost unread, if Redis's clock went back.
            repeat = self.open.has(mark, former if self.lost_to else [])
            for span in self.closed:
                repeat = repeat or span.has(mark, former)
        self.open.add(mark, entry.id)
        return repeat

    def _close(self) -> None:
        if self.open.newer:
            self.closed.append(self.open)
        self.open, self.lost_to = _Span(self.lost_to, self.lost_to, self.lost_to, self.lost_to), ""
        marks = 0
        for span in reversed(self.closed):
            marks += len(span.older) + len(span.newer)
            if marks > _MARKS_OF_LOSSES:
                span.floor, span.older, span.newer = max(span.floor, span.end, key=entry_order), set(), set()
        if len(self.closed) > _SPANS:
            oldest = self.closed.pop(0)
            self.closed[0].begin = oldest.begin

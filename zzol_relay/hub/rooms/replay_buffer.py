"""Keep a room's most recent publications in memory, for clients that reconnect."""

from __future__ import annotations

import itertools
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.publication import Publication


class BufferUsage:
    """Tracks the combined size of a hub's replay buffers, and lists non-empty ones, least recently written first."""

    def __init__(self) -> None:
        self.bytes = 0
        self.buffers: OrderedDict[ReplayBuffer, None] = OrderedDict()


class ReplayBuffer:
    """Holds all of a room's publications after the entry ID ``start``.

    A full buffer drops its oldest publications (always keeping the newest) and advances ``start``. When the hub's
    buffers exceed their combined limit, publications are evicted from the least recently written buffers first. In both
    cases, clients can still recover from the stream.
    """

    def __init__(self, start: str, limits: Limits, total: BufferUsage) -> None:
        self.start = start
        self.publications: deque[Publication] = deque()
        self.evictions = 0
        """How many publications were evicted because of ``replay_total_bytes``."""
        self.last_trimmed: Publication | None = None
        """The newest event that ``drop_trimmed`` has dropped, without data. A repaired one has its original ID."""
        self.data_bytes = 0
        self._limits = limits
        self._total = total

    @property
    def newest(self) -> str:
        """The entry ID of the last publication, or ``start`` if the buffer is empty."""
        return self.publications[-1].id if self.publications else self.start

    def extend(self, publications: Sequence[Publication]) -> None:
        self.publications.extend(publications)
        self._grow(publications)

    def prepend(self, start: str, publications: Sequence[Publication], until: str) -> None:
        """Add older publications to the front of the buffer, unless that would leave a gap.

        ``publications`` must be everything the room received after ``start``, up to and including ``until``.
        """
        own_start = entry_order(self.start)
        if entry_order(start) < own_start <= entry_order(until):
            older = [each for each in publications if entry_order(each.id) <= own_start]
            self.publications.extendleft(reversed(older))
            self.start = start
            self._grow(older)

    def after(self, entry_id: str) -> list[Publication] | None:
        """Return the publications after ``entry_id``, or None if the buffer doesn't reach back that far."""
        wanted = entry_order(entry_id)
        if wanted < entry_order(self.start):
            return None
        return list(itertools.takewhile(lambda each: entry_order(each.id) > wanted, reversed(self.publications)))[::-1]

    def clear(self, start: str) -> None:
        while self.publications:
            self._drop_oldest()
        self.start = start

    def drop_trimmed(self, is_trimmed: Callable[[str], bool]) -> None:
        """Drop the oldest publications for as long as ``is_trimmed`` is true of their entry IDs."""
        while self.publications and is_trimmed(self.publications[0].entry_id):
            oldest = self.publications[0]
            first_id = oldest.former or oldest.id
            if self.last_trimmed is None or entry_order(first_id) > entry_order(self.last_trimmed.id):
                self.last_trimmed = Publication(
                    b"", first_id, sequence=oldest.sequence, numbered_direct=oldest.numbered_direct
                )
            self._drop_oldest()

    def _grow(self, added: Sequence[Publication]) -> None:
        if not added:
            return
        limits = self._limits
        kept = self.publications
        total = self._total
        for each in added:
            self.data_bytes += len(each.data) + each.shares_size
            total.bytes += each.size
        total.buffers[self] = None
        total.buffers.move_to_end(self)
        while len(kept) > limits.replay_entries or (self.data_bytes > limits.replay_bytes and len(kept) > 1):
            self._drop_oldest()
        while total.bytes > limits.replay_total_bytes:
            quietest = next(iter(total.buffers))
            quietest.evict_oldest()

    def evict_oldest(self) -> None:
        """Drop the oldest publication because the hub's buffers have exceeded their combined limit."""
        self._drop_oldest()
        self.evictions += 1

    def _drop_oldest(self) -> None:
        oldest = self.publications.popleft()
        self.start = oldest.id
        self.data_bytes -= len(oldest.data) + oldest.shares_size
        self._total.bytes -= oldest.size
        if not self.publications:
            del self._total.buffers[self]

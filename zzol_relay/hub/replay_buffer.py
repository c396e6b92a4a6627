"""The last publications of a room, in memory, for clients that come back."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Sequence

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.publication import Publication

__all__ = ["ReplayBuffer", "Total"]


class Total:
    """The size of all replay buffers of a hub."""

    bytes = 0


class ReplayBuffer:
    """All publications of a room after the entry ``start``.

    When it is full, or all buffers together are, its oldest publications are removed and ``start`` moves on. Clients
    can still recover those from the stream.
    """

    def __init__(self, start: str, limits: Limits, total: Total) -> None:
        self.start = start
        self.publications: deque[Publication] = deque()
        self._bytes = 0
        self._limits = limits
        self._total = total

    @property
    def newest(self) -> str:
        """The id of the last publication, or ``start`` if there is none."""
        return self.publications[-1].id if self.publications else self.start

    def extend(self, publications: Sequence[Publication]) -> None:
        self.publications.extend(publications)
        self._grow(publications)

    def prepend(self, start: str, publications: Sequence[Publication], until: str) -> None:
        """Add older publications: all that the room got after ``start``, up to ``until``."""
        own_start = entry_order(self.start)
        if entry_order(start) < own_start <= entry_order(until):
            older = [each for each in publications if entry_order(each.id) <= own_start]
            self.publications.extendleft(reversed(older))
            self.start = start
            self._grow(older)

    def after(self, entry_id: str) -> list[Publication] | None:
        """The publications after ``entry_id``, or None if some of them may be missing here."""
        wanted = entry_order(entry_id)
        if wanted < entry_order(self.start):
            return None
        return list(itertools.takewhile(lambda each: entry_order(each.id) > wanted, reversed(self.publications)))[::-1]

    def clear(self, start: str) -> None:
        self.publications.clear()
        self._total.bytes -= self._bytes
        self._bytes = 0
        self.start = start

    def _grow(self, added: Sequence[Publication]) -> None:
        limits, kept = self._limits, self.publications
        size = self._bytes + sum([each.size for each in added])
        others = self._total.bytes - self._bytes
        allowed = min(limits.replay_bytes, limits.replay_total_bytes - others)
        while kept and (len(kept) > limits.replay_entries or size > allowed):
            oldest = kept.popleft()
            size -= oldest.size
            self.start = oldest.id
        self._bytes, self._total.bytes = size, others + size

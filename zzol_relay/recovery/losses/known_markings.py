"""Caches markings (the rows that one UPDATE has marked as published), so that the loss check can skip lookups.

This only saves work. A marking that is not known here, or has other rows by now, is looked up row by row.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence

from zzol_relay.recovery.losses.shard_state import Cursor, PublishedEntry
from zzol_relay.recovery.losses.sql.verification import Marking

_MAX_CACHED_ITEMS = 50_000
"""Markings and entries, counted together."""


class KnownMarkings:
    """Markings, each with the entries that prove it: if Redis has those, it has lost no row of the marking.

    When it is full, it leaves out new markings. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._samples: OrderedDict[Marking, Sequence[PublishedEntry]] = OrderedDict()
        self._used = 0

    def __bool__(self) -> bool:
        return bool(self._samples)

    def add(self, marking: Marking, samples: Sequence[PublishedEntry] = ()) -> None:
        with self._lock:
            if marking not in self._samples and self._used + 1 + len(samples) <= _MAX_CACHED_ITEMS:
                self._samples[marking] = samples
                self._used += 1 + len(samples)

    def samples(self, marking: Marking) -> Sequence[PublishedEntry] | None:
        """The entries that verify this marking, or None if it is not cached."""
        return self._samples.get(marking)

    def forget(self, until: Cursor) -> None:
        """Evict the markings up to this row, which the check has passed."""
        with self._lock:
            while self._samples and next(iter(self._samples)).cursor <= until:
                self._used -= 1 + len(self._samples.popitem(last=False)[1])

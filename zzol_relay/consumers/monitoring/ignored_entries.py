"""Detect a consumer that ignores most entries in a busy stream.

A shard is trimmed only up to its oldest unhandled entry. While one event is being retried, all later entries therefore
stay in Redis, including those that the consumer ignores. Frequent events can then fill Redis, which stops every
channel.
"""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Iterable

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import Once, get_logger
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import Received

_log = get_logger("zzol_relay.consumer")

_WINDOW_ENTRIES = 1000
_BUSY_ENTRIES_PER_SECOND = 10
"""The rate at which a shard counts as busy.

It is measured from the timestamps in entry IDs, so catching up on a quiet stream's backlog doesn't count.
"""


@dataclasses.dataclass(slots=True)
class _Window:
    entries: int = 0
    ignored: int = 0
    oldest_ms: float = math.inf
    newest_ms: float = 0.0

    def add(self, entry_id: str, is_ignored: bool) -> None:
        added_ms, _ = entry_order(entry_id)
        self.entries += 1
        self.ignored += is_ignored
        self.oldest_ms = min(self.oldest_ms, added_ms)
        self.newest_ms = max(self.newest_ms, added_ms)

    def is_busy_and_mostly_ignored(self) -> bool:
        seconds = (self.newest_ms - self.oldest_ms) / 1000
        is_busy = self.entries >= _BUSY_ENTRIES_PER_SECOND * seconds
        return is_busy and self.ignored > self.entries / 2


class IgnoredEntries:
    """Tracks the proportion of ignored entries in each of one consumer's shards.

    Entries are counted when they are read rather than when they are handled, because they may get stuck behind a retry.
    """

    def __init__(self) -> None:
        self._windows: defaultdict[str, _Window] = defaultdict(_Window)
        self._mostly_ignored: dict[str, bool] = {}
        self._once = Once()

    def is_mostly_ignored(self, key: str) -> bool:
        """Return whether the shard's last complete window was busy and mostly ignored. Thread-safe."""
        return self._mostly_ignored.get(key, False)

    def count(self, consumer: Consumer, received: Iterable[Received]) -> None:
        if consumer.types is None:
            return
        for one in received:
            window = self._windows[one.key]
            window.add(one.id, consumer.ignores(one.entry))
            if window.entries == _WINDOW_ENTRIES:
                self._end_window(consumer, one.key)

    def _end_window(self, consumer: Consumer, key: str) -> None:
        window = self._windows.pop(key)
        self._mostly_ignored[key] = window.is_busy_and_mostly_ignored()
        if self._mostly_ignored[key] and self._once.is_first():
            _log.warning(
                "a consumer ignores most entries of a busy stream, and one failing event would keep all later entries"
                " of its shard in Redis; move frequent direct events to a separate stream with a short retention and"
                " without groups=True. See docs/guides/direct.md",
                extra={
                    "consumer": consumer.name,
                    "stream": consumer.stream.name,
                    "entries": window.entries,
                    "ignored": window.ignored,
                },
            )

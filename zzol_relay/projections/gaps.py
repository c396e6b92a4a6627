"""Finds the entries that Redis has trimmed before a projection's states had them."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Iterable

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.batches import batched
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.projections.sql.trimmed_rows import TrimmedRows

_MAX_ROWS = 500_000
_ROWS_PER_QUERY = 100


@dataclasses.dataclass(slots=True)
class MissedEntries:
    """The entries of the shard ``key`` between the ids ``after`` and ``before``. ``size`` is their number, if known.

    Some may have arrived through the subscription, and outbox events can be read from their rows.
    """

    key: str
    after: str
    before: str
    size: int | None
    _found: dict[str, Entry | int] = dataclasses.field(default_factory=dict)
    _outbox: TrimmedRows | None = None
    _thread: ThreadPool = dataclasses.field(default_factory=lambda: ThreadPool("projection"), compare=False)

    @property
    def missing(self) -> int | None:
        """How many entries were not found. None if unknown."""
        return None if self.size is None else max(0, self.size - len(self._found))

    def take(self, arrived: Iterable[Entry]) -> None:
        """Fill the gap from ``arrived``, which must be consecutive entries of the shard."""
        low = entry_order(self.after)
        high = entry_order(self.before)
        entries = {entry_order(entry.id): entry for entry in arrived}
        self._found |= {entry.id: entry for at, entry in entries.items() if low < at < high}
        if entries and min(entries) <= low and high <= max(entries):
            self.size = len(self._found)

    async def search(self, outbox: TrimmedRows, now_ms: int) -> None:
        """Look for the rest in the outbox. Raises if the database fails."""
        self._outbox = outbox
        pages = outbox.find(self.key, self.after, self.before, now_ms)
        try:
            while len(self._found) < _MAX_ROWS:
                page = await self._thread.run(next, pages, None)
                if page is None:
                    return
                for entry_id, row_id in page.items():
                    self._found.setdefault(entry_id, row_id)
        except SchemaError:
            # An application that only publishes directly needs no tables.
            return

    async def entries(self) -> AsyncIterator[Entry]:
        """What was found, in order. Raises ``LookupError`` if a row has changed since the search."""
        found = sorted(self._found.items(), key=lambda each: entry_order(each[0]))
        for batch in batched(found, _ROWS_PER_QUERY):
            row_ids = [each for _, each in batch if isinstance(each, int)]
            fields = await self._thread.run(self._outbox.entries, row_ids) if row_ids and self._outbox else {}
            for entry_id, each in batch:
                yield Entry(entry_id, fields[entry_id]) if isinstance(each, int) else each

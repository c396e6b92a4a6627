"""Recover entries that Redis trimmed before a projection could apply them."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Iterable

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.batches import batched
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.recovery.losses.sql.trimmed_rows import TrimmedRows

_MAX_ROWS = 500_000
_ROWS_PER_QUERY = 100


@dataclasses.dataclass(slots=True)
class MissedEntries:
    """A gap in the shard ``key``: the entries strictly between the IDs ``after`` and ``before``.

    ``size`` is the number of entries in the gap, if known. They can be recovered from two sources: the subscription may
    have delivered some of them, and recorded events can be rebuilt from their outbox rows.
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
        """The number of entries that haven't been found, or None if unknown."""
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
        """Search the outbox for the remaining entries. Database errors propagate to the caller."""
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
            # An application that publishes only direct events may not have the relay's tables.
            return

    async def entries(self) -> AsyncIterator[Entry]:
        """Yield the recovered entries in order. Raise ``LookupError`` if a row has changed since the search."""
        found = sorted(self._found.items(), key=lambda each: entry_order(each[0]))
        for batch in batched(found, _ROWS_PER_QUERY):
            row_ids = [each for _, each in batch if isinstance(each, int)]
            fields = await self._thread.run(self._outbox.entries, row_ids) if row_ids and self._outbox else {}
            for entry_id, each in batch:
                yield Entry(entry_id, fields[entry_id]) if isinstance(each, int) else each

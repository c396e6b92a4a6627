"""Read a durable channel's recorded events in pages, from memory if possible and otherwise from the outbox."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.publication import Publication, after_sequence
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.scheduler import HubScheduler
from zzol_relay.hub.sql.channel_log import End, LogRow, Range, Rows
from zzol_relay.hub.wire.codes import try_again

_MAX_ROWS_PER_PAGE = 256
_ROW_COST_BYTES = 2048
"""Rendering a row takes about as long as writing this many bytes."""
_GAP_CHECK_TTL_SECONDS = 5.0


class Hole(NamedTuple):
    """An unrecoverable gap ending at ``until``. Its rows were ``deleted``, or are too ``far`` back for ``render``."""

    why: Literal["deleted", "far"]
    until: int


class LogPage(NamedTuple):
    """All publications after the requested position, up to ``until``. If set, ``hole`` immediately follows them."""

    until: int
    publications: Sequence[Publication] = ()
    hole: Hole | None = None
    source: Literal["memory", "outbox"] = "memory"

    @property
    def size(self) -> int:
        return sum([each.size for each in self.publications])


class RoomLog:
    """The event log of one room.

    ``head`` is the highest sequence number that clients may receive, and ``last`` is the highest one known to be
    recorded. The buffer holds every publication between its start and the head, with IDs of the form ``<sequence>-0``.

    Async methods may raise ``BrokerUnavailableError``, or a temporary ``RefusedError`` once the log is closed.
    """

    def __init__(
        self,
        channel: str,
        buffer: ReplayBuffer,
        reader: LogReader,
        render: Callable[[Entry], Publication | None],
        limits: Limits,
        scheduler: HubScheduler,
        spawn: Callable[[Any], asyncio.Task[None]],
    ) -> None:
        self.head = 0
        self.last = 0
        self.closed = False
        self._channel = channel
        self._buffer = buffer
        self._reader = reader
        self._render = render
        self._scheduler = scheduler
        self._spawn = spawn
        # Limit a page to half of the client's send buffer, leaving room for new entries.
        self.max_size = limits.max_buffered // 2
        self._read_size = min(limits.replay_bytes, self.max_size)
        self._rows = _MAX_ROWS_PER_PAGE
        self._wanted: dict[asyncio.Future[LogPage], int] = {}
        self._serving: asyncio.Task[None] | None = None
        self._query_lock = asyncio.Lock()
        self._intact_after = 0
        self._gaps_checked_at = -_GAP_CHECK_TTL_SECONDS
        self._deleted_after = -1

    @property
    def _start(self) -> int:
        return entry_order(self._buffer.start)[0]

    def render(self, entry: Entry, sequence: int) -> Publication | None:
        """Render an entry as a durable publication. The result's ``data`` is empty if the event isn't recoverable."""
        made = self._render(entry)
        return made and replace(
            made,
            id=f"{sequence}-0",
            sequence=sequence,
            latest=None,
            former="",
            repeat=False,
            durable=True,
            read_from=entry.id,
        )

    def append(self, publications: Sequence[Publication], head: int) -> None:
        """Advance the head. ``publications`` must be all those between the current head and the new one."""
        self._buffer.extend(publications)
        self.head = head
        self.last = max(head, self.last)

    def skip_to(self, head: int) -> None:
        """Advance the head and empty the buffer. Events up to ``head`` are then read from the outbox."""
        self._buffer.clear(f"{head}-0")
        self.append((), head)

    def record_end(self, end: End) -> End:
        self.last = max(self.last, end.last)
        return end

    def in_memory(self, position: int) -> LogPage | None:
        publications = self._buffer.after(f"{position}-0")
        if publications is None:
            return None
        return self._truncated(LogPage(max(position, self.head), publications))

    async def after(self, position: int) -> LogPage:
        """Return the page after ``position``. It always advances, unless ``position`` is at the head or at a hole."""
        self._check_open()
        page = self.in_memory(position)
        if page:
            return page
        future: asyncio.Future[LogPage] = asyncio.get_running_loop().create_future()
        self._wanted[future] = position
        if self._serving is None or self._serving.done():
            self._serving = self._spawn(self._serve())
        try:
            return await future
        finally:
            del self._wanted[future]

    async def before(self, position: int) -> tuple[Sequence[Publication], int]:
        """Return a batch of publications before ``position``, and the position to continue from.

        The publications are ordered newest first, and holes are skipped.
        """
        if position > self._start + 1:
            earlier = [each for each in reversed(self._buffer.publications) if _sequence_of(each) < position]
            return earlier, self._start + 1
        async with self._query_lock:
            found = await self._read(0, position - 1, reverse=True)
        rendered = [each for each in map(self._render_row, found.rows) if each is not None and each.data]
        if not found.more:
            return rendered, 0
        if found.rows:
            return rendered, found.rows[-1].sequence
        return rendered, position

    async def is_intact_after(self, position: int) -> bool:
        """Return whether all events after ``position`` still exist. Cached, since clients often reconnect together."""
        if position >= self._start:
            return True
        async with self._query_lock:
            now = asyncio.get_running_loop().time()
            if now - self._gaps_checked_at > _GAP_CHECK_TTL_SECONDS:
                self._intact_after = self._start
                self._gaps_checked_at = now
            until = min(self._intact_after, self._start)
            if position <= self._deleted_after:
                return False
            if position < until and not await asyncio.shield(self._reader.is_intact(self._channel, position, until)):
                self._deleted_after = position
                return False
            self._intact_after = min(position, self._intact_after)
            return True

    async def _serve(self) -> None:
        """Serve waiting callers one read at a time. Each read serves the oldest request and any at nearby positions."""
        while True:
            waiting = [position for future, position in self._wanted.items() if not future.done()]
            if not waiting:
                return
            # For example, with 256-row pages and callers at 1000, 900 and 200, a read from 900 serves the first two.
            start = min(each for each in waiting if waiting[0] - self._rows // 2 <= each <= waiting[0])
            try:
                page = self.in_memory(start) or await self._read_page(start)
            except BaseException as error:
                stopped = not isinstance(error, Exception)
                for future in self._wanted:
                    if not future.done():
                        future.set_exception(try_again("the hub has stopped") if stopped else error)
                if stopped:
                    raise
                return
            end = page.until if page.hole is None else page.hole.until
            for future, position in self._wanted.items():
                is_on_page = start <= position < end or position == start
                if is_on_page and not future.done():
                    rest = after_sequence(page.publications, position)
                    future.set_result(self._truncated(LogPage(max(position, page.until), rest, page.hole, page.source)))

    async def _read_page(self, after: int) -> LogPage:
        until = self._start
        found = await self._read(after, until)
        position = after
        publications = []
        hole = None
        for row in found.rows:
            # For example, if the row after event 7 is event 10 with predecessor 9, then 8 and 9 were deleted.
            if row.prev_sequence > position:
                hole = Hole("deleted", row.prev_sequence)
                break
            publication = self._render_row(row)
            if publication is not None:
                if not publication.data:
                    hole = Hole("far", row.sequence)
                    break
                publications.append(publication)
            position = row.sequence
        if not hole and not found.more and position < until:
            hole = Hole("deleted", until)
        if position == until:
            self._buffer.prepend(f"{found.rows[0].prev_sequence}-0", publications, f"{until}-0")
        return LogPage(position, publications, hole, "outbox")

    async def _read(self, after: int, until: int, *, reverse: bool = False) -> Rows:
        wanted = Range(self._channel, after, until, rows=self._rows, size=self._read_size, reverse=reverse)
        found = await asyncio.shield(self._reader.rows(wanted))
        if found.more:
            # The database reads each payload to measure its size, so request fewer rows when payloads are large.
            self._rows = max(2, min(_MAX_ROWS_PER_PAGE, 2 * len(found.rows)))
        await self._scheduler.take(self._channel, _ROW_COST_BYTES * len(found.rows))
        self._check_open()
        return found

    def _render_row(self, row: LogRow) -> Publication | None:
        made = self.render(Entry(row.entry_id, row.fields), row.sequence) if row.fields else None
        return made and replace(made, read_from="0-0")

    def _truncated(self, page: LogPage) -> LogPage:
        """Truncate a page to ``max_size`` bytes, keeping at least one event."""
        size = 0
        for index, publication in enumerate(page.publications):
            size += publication.size
            if index and size > self.max_size:
                return LogPage(_sequence_of(page.publications[index - 1]), page.publications[:index], None, page.source)
        return page

    def _check_open(self) -> None:
        if self.closed:
            raise try_again("the room was closed just now; try again")


def _sequence_of(publication: Publication) -> int:
    return publication.sequence or 0

"""Shared queries for filtering, paging, counting and grouping failed events, and for acting on them in batches.

The lists are defined in ``outbox_list`` and ``consumer_list``, and in ``retries`` and ``undone`` in ``operations/sql``.

To *move* a row is to replay, retry or discard it. A row's *number* is its primary key, which isn't always the ID that
operators use: outbox dead letters are identified by event ID. A *letter* is the Python object for a row in any list.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import sys
import time
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Generic, Literal, TypeVar

from sqlalchemy import (
    ColumnElement,
    Connection,
    Row,
    Select,
    String,
    and_,
    case,
    cast,
    false,
    func,
    literal,
    or_,
    select,
)

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.by_key import force_index, update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import in_stream, key_of
from zzol_relay.base.errors import ConfigurationError, DeadLetterError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.filters import DeadLetterFilter, ErrorGroup
from zzol_relay.dead_letters.job import Action, Job, JobItem, Skip, audit_summary
from zzol_relay.dead_letters.sql import row_ids
from zzol_relay.dead_letters.sql.error_causes import CauseSummary, cause_id, describe_cause, name_causes, read_causes
from zzol_relay.dead_letters.sql.error_groups import count_events, in_group, read_groups, select_buckets
from zzol_relay.dead_letters.sql.jobs import JobStore
from zzol_relay.dead_letters.sql.older_letters import OlderLetters, Selected, find_older

_log = get_logger("zzol_relay")

BATCH = 500
"""Rows moved per transaction."""
MAX_REPLAYS = 32_767
"""The largest value that the ``replays`` column can hold.

Each replay needs a new replay number, or Redis would drop it as a duplicate.
"""
_MAX_ROWS_PER_STATEMENT = 25_000
"""Longer scans are split into several statements to stay within the statement timeout."""
_MAX_RECOUNTED_ROWS = 250_000
"""In lists up to this length, causes are recounted exactly if the sample shows that few rows match the filter."""
_MAX_FROZEN_AGE_SECONDS = 1000 * 365 * 86_400
"""Subtracting a much greater age would overflow a ``datetime``."""

Order = Literal["newest", "oldest"]
Letter = TypeVar("Letter")
Id = TypeVar("Id", uuid.UUID, int)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FrozenFilter(DeadLetterFilter):
    """A filter whose selection doesn't change as time passes. ``freeze`` creates one.

    Ages are measured at ``frozen_at``. If ``only_rows`` is set, an action skips all other row numbers. With
    ``matches_key``, a ``channel`` without a colon selects the channels with that key too, as it does in Find.
    """

    frozen_at: datetime | None = None
    only_rows: frozenset[int] | None = None
    matches_key: bool = False

    def _validate_channel(self, channel: str) -> None:
        may_be_key = self.matches_key and ":" not in channel
        validate_channel(f"stream:{channel}" if may_be_key else channel)

    def given(self) -> dict[str, Any]:
        """Return the fields that the audit log records."""
        unrecorded = ("frozen_at", "only_rows", "matches_key")
        names = [each.name for each in dataclasses.fields(self) if each.name not in unrecorded]
        return {name: getattr(self, name) for name in names if getattr(self, name) is not None}


def freeze(wanted: DeadLetterFilter, at: datetime) -> FrozenFilter:
    """Return a filter that measures ages at the database time ``at``, and excludes later failures.

    If the filter already has earlier times, it keeps them.
    """
    if not isinstance(wanted, FrozenFilter):
        fields = {each.name: getattr(wanted, each.name) for each in dataclasses.fields(DeadLetterFilter)}
        wanted = FrozenFilter(**fields)
    failed_before = min(at, (wanted.failed_before or at).replace(tzinfo=None))
    return dataclasses.replace(wanted, failed_before=failed_before, frozen_at=min(at, wanted.frozen_at or at))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CauseFilter(FrozenFilter):
    """The dashboard's filter, which also selects by the ``id`` of a ``Cause``."""

    cause: int


@dataclasses.dataclass(frozen=True, slots=True)
class ListCursor:
    """A pagination cursor: a row's ``id`` and its value in the list's sort column."""

    id: int
    key: datetime | str


@dataclasses.dataclass(frozen=True, slots=True)
class Page(Generic[Letter]):
    """One page of a list. ``next`` is the cursor for the following page, or None at the end of the list.

    ``complete`` is False if the scan stopped early, in which case even a short page may be followed by more matches.
    """

    letters: list[Letter]
    next: ListCursor | None
    complete: bool


@dataclasses.dataclass(frozen=True, slots=True)
class Count:
    """The number of matching events. If ``exact`` is False, ``number`` is a lower bound."""

    number: int
    exact: bool


@dataclasses.dataclass(frozen=True, slots=True)
class PreviewCount(Count):
    """The result of a dry run: the action would move ``number`` events, starting with the ``first_rows``.

    ``exhausted`` counts the additional events that would be skipped for having reached ``MAX_REPLAYS``. If ``exact`` is
    False, both counts cover only the first ``scanned`` rows.
    """

    exhausted: int = 0
    scanned: int | None = None
    first_rows: Sequence[int] = ()


class _PartlyMovedError(Exception):
    """Another operator has already changed some of the rows in a batch.

    The UPDATE's row count doesn't say which ones, so the batch is rolled back and retried row by row.
    """


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListSchema:
    """Describes a list's table, the roles of its columns, and the index that provides its sort order."""

    table: Any
    id: Any
    sorted_by: Any
    failed_at: Any
    index: str
    listed: ColumnElement[bool] | None = None
    failed_first_at: Any = None
    """The time that "first seen" reports. Unlike ``failed_at``, it must survive a replay."""
    failed_last_at: Any = None
    aged_from: Any = None
    """The time from which filters measure an age, unless it is ``failed_at``."""


class FailureList(Generic[Letter, Id]):
    """The failed events in one table: the rows that match ``schema.listed``, or by default the dead letters.

    A row leaves the DEAD_LETTER status only through a replay (to PENDING) or a discard (to DISCARDED).
    """

    _open_statuses: tuple[str, ...] = (Status.DEAD_LETTER,)
    """The statuses in which an operator can act on a row."""
    _move_order: Order = "oldest"
    """The order in which an action processes the rows that a filter selects."""
    _audit_flag = ""
    """A detail that this list's audit entries have set to True."""

    def __init__(self, database: Database, settings: Settings, schema: ListSchema, *, audit_prefix: str = "") -> None:
        self._db = database
        self._key_prefix = settings.key_prefix
        self._t = schema.table
        self._id = schema.id
        self._sorted_by = schema.sorted_by
        self._failed_at = schema.failed_at
        self._failed_first_at = schema.failed_at if schema.failed_first_at is None else schema.failed_first_at
        self._failed_last_at = schema.failed_at if schema.failed_last_at is None else schema.failed_last_at
        self._aged_from = schema.failed_at if schema.aged_from is None else schema.aged_from
        is_dead_letter = schema.table.c.status == Status.DEAD_LETTER.value
        self._is_listed = is_dead_letter if schema.listed is None else schema.listed
        self._index = schema.index
        self._audit_prefix = audit_prefix
        self.jobs = JobStore(database)

    def page(
        self,
        wanted: DeadLetterFilter,
        *,
        order: Order = "newest",
        after: ListCursor | None = None,
        limit: int = 50,
        scan_limit: int | None = None,
        payloads: bool = False,
        only: Sequence[ColumnElement[bool]] = (),
    ) -> Page[Letter]:
        """Return the next ``limit`` events that match both the filter and the conditions in ``only``.

        If matches are rare, this scans many rows. Pass ``scan_limit`` to cap the number of rows scanned.
        """

        def read(connection: Connection) -> Page[Letter]:
            dead = self._listed(wanted, order, after)
            matching = [*self._matching(wanted), *only]
            chosen: Select[Any] = dead.with_only_columns(*self._columns(payloads), self._sorted_by.label("sorted_by"))
            stopped_at: ListCursor | None = None
            if scan_limit is not None and matching:
                chosen, stopped_at = self._limit_scan(connection, dead, chosen, order, scan_limit)
            # Fetch one extra row to find out whether there is another page.
            rows = connection.execute(chosen.where(*matching).limit(limit + 1)).all()
            letters = [self._letter(row, payloads) for row in rows[:limit]]
            if len(rows) > limit:
                return Page(letters, _position(rows[limit - 1]), complete=True)
            return Page(letters, stopped_at, complete=stopped_at is None)

        return self._db.run("dead_letters", read)

    def search(
        self,
        wanted: DeadLetterFilter,
        *,
        order: Order,
        after: ListCursor | None,
        limit: int,
        seconds: float = math.inf,
        only: Sequence[ColumnElement[bool]] = (),
    ) -> Page[Letter]:
        """Return a page like ``page`` does, but split the scan into short statements.

        The search continues until the page is full, the list ends, or ``seconds`` have passed.
        """
        deadline = time.monotonic() + seconds
        letters: list[Letter] = []
        scan_limit = limit
        while True:
            # Start with small ranges, because finding where a range ends requires scanning all of it.
            scan_limit = min(2 * scan_limit, _MAX_ROWS_PER_STATEMENT)
            missing = limit - len(letters)
            page = self.page(wanted, order=order, after=after, limit=missing, scan_limit=scan_limit, only=only)
            letters += page.letters
            if page.complete or len(letters) == limit or time.monotonic() >= deadline:
                return Page(letters, page.next, page.complete)
            after = page.next

    def _limit_scan(
        self, connection: Connection, listed: Select[Any], chosen: Select[Any], order: Order, scan_limit: int
    ) -> tuple[Select[Any], ListCursor | None]:
        """Restrict ``chosen`` to the first ``scan_limit`` rows of ``listed``.

        Return the restricted query and a cursor for the last of those rows. The cursor is None if no rows follow.
        """
        # Fetch the last row inside the range and the first row beyond it.
        boundary = connection.execute(listed.offset(scan_limit - 1).limit(2)).all()
        if len(boundary) < 2:
            return chosen, None
        return chosen.where(self._before(_position(boundary[1]), order)), _position(boundary[0])

    def payload_sizes(
        self, wanted: DeadLetterFilter, *, order: Order, after: ListCursor | None, scan_limit: int
    ) -> tuple[Sequence[Row[Any]], ListCursor | None]:
        """Return the matching rows' ``id``, ``sorted_by``, ``event_type`` and ``size``, and a cursor to resume from."""
        listed = self._listed(wanted, order, after)
        sizes = listed.add_columns(self._t.c.event_type, func.length(self._payload_column()).label("size"))

        def read(connection: Connection) -> tuple[Sequence[Row[Any]], ListCursor | None]:
            chosen, stopped_at = self._limit_scan(connection, listed, sizes, order, scan_limit)
            return connection.execute(chosen.where(*self._matching(wanted))).all(), stopped_at

        return self._db.run("dead_letters", read)

    def payloads(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """Return payloads by row number, omitting any that aren't in the database."""
        rows = self._read_numbered(select(self._t.c.id, self._payload_column()), numbers)
        return {number: bytes(payload) for number, payload in rows if payload is not None}

    def by_row_numbers(self, numbers: Sequence[int]) -> list[Letter]:
        """Return the events with these row numbers, in the order given."""
        rows = {row.id: row for row in self._read_numbered(select(*self._columns(payloads=False)), numbers)}
        return [self._letter(rows[number], payload=False) for number in numbers if number in rows]

    def ids_of(self, numbers: Sequence[int]) -> list[Any]:
        """Convert row numbers to IDs, oldest first. Rows that have left the list are included."""
        chosen = select(self._id).order_by(self._t.c.id)
        ids = [id for (id,) in self._read_numbered(chosen, sorted(set(numbers)))]
        return [id if isinstance(id, int) else uuid.UUID(bytes=bytes(id)) for id in ids]

    def movable_among(self, numbers: Sequence[int], action: Action) -> list[int]:
        """Return the row numbers in ``numbers`` that are listed and that ``action`` doesn't skip."""
        is_wanted = and_(self._is_listed, *self._movable(action))
        chosen = select(self._t.c.id, is_wanted.label("is_wanted"))
        return sorted(number for number, wanted in self._read_numbered(chosen, numbers) if wanted)

    def _read_numbered(self, chosen: Any, numbers: Sequence[int]) -> Iterator[Any]:
        for batch in batched(numbers, BATCH):
            yield from self._db.read("dead_letters", chosen.where(self._t.c.id.in_(batch)))

    def now(self) -> datetime:
        """Return the database's current time. Pass it to ``freeze`` to exclude later failures."""
        return self._db.now()

    def position(self, id: int) -> ListCursor:
        """Return the cursor for a row. Raise ``DeadLetterError`` if the row is no longer a dead letter."""
        has_number = self._t.c.id.in_(row_ids.row_numbers([id]))
        chosen = select(self._t.c.id, self._sorted_by.label("sorted_by")).where(has_number, self._is_listed)
        row = self._db.run("dead_letters", lambda connection: connection.execute(chosen).one_or_none())
        if row is None:
            raise DeadLetterError(f"row {id} is no longer a dead letter; list them from the beginning")
        return _position(row)

    def count(self, wanted: DeadLetterFilter, *, scan_limit: int | None = None) -> Count:
        """Count the matching events, scanning only the first ``scan_limit`` rows if a limit is given."""
        rows, exact = self._matches_within(wanted, "oldest", scan_limit)
        if scan_limit is not None and not exact and not self._matching(wanted):
            return Count(scan_limit, exact=False)
        [(number,)] = self._db.read("dead_letters", rows.with_only_columns(func.count()))
        return Count(number, exact)

    def preview(
        self,
        action: Action,
        wanted: DeadLetterFilter,
        *,
        max_errors: int,
        scan_limit: int | None,
        seconds: float = math.inf,
    ) -> tuple[PreviewCount, list[str]]:
        """Count the matching events that ``action`` would move, and return the first few errors too, in a single pass.

        Counting stops early after ``seconds``, or once it has both scanned ``scan_limit`` rows and found a fifth as
        many matches. Unless time runs out, a small count is therefore exact wherever its rows are in the list.
        """
        deadline = time.monotonic() + seconds
        size = min(scan_limit or sys.maxsize, _MAX_ROWS_PER_STATEMENT)
        is_exhausted = case((self._is_exhausted(action), 1), else_=0).label("is_exhausted")
        first: list[Row[Any]] = []
        number = exhausted = scanned = 0
        exact = True
        for listed, is_last in self._ranges(wanted, size):
            rows = listed.where(*self._matching(wanted), *self._movable(action))
            missing = max_errors - len(first)
            found = self._db.read("dead_letters", rows.add_columns(self._t.c.last_error, is_exhausted).limit(missing))
            movable = [row for row in found if not row.is_exhausted]
            first += movable
            number += len(movable)
            exhausted += len(found) - len(movable)
            if len(found) == missing:
                rest = rows.where(self._after(_position(found[-1]), "oldest")) if found else rows
                totals = rest.order_by(None).with_only_columns(func.count(), func.coalesce(func.sum(is_exhausted), 0))
                [(matches, skipped)] = self._db.read("dead_letters", totals)
                number += matches - int(skipped)
                exhausted += int(skipped)
            scanned += size
            has_enough = scan_limit is not None and scanned >= scan_limit and number >= scan_limit / 5
            if has_enough or time.monotonic() >= deadline:
                exact = is_last
                break
        counted = PreviewCount(
            number=number,
            exact=exact,
            exhausted=exhausted,
            scanned=None if exact else scanned,
            first_rows=[row.id for row in first],
        )
        return counted, [row.last_error or "" for row in first]

    def _ranges(self, wanted: DeadLetterFilter, size: int) -> Iterator[tuple[Select[Any], bool]]:
        """Split the list into ranges of ``size`` rows, oldest first, and yield ``(query, is_last)`` for each."""
        after: ListCursor | None = None

        def read(connection: Connection) -> tuple[Select[Any], ListCursor | None]:
            listed = self._listed(wanted, "oldest", after)
            return self._limit_scan(connection, listed, listed, "oldest", size)

        while True:
            rows, after = self._db.run("dead_letters", read)
            yield rows, after is None
            if after is None:
                return

    def exhausted(self, which: Sequence[Id] | DeadLetterFilter) -> list[Id]:
        """Return the IDs of the dead letters that a replay would skip because they have reached ``MAX_REPLAYS``.

        If ``which`` is a filter, only the first 500 are returned.
        """
        letters: list[Any] = []
        if isinstance(which, DeadLetterFilter):
            only = [self._is_exhausted("replay")]
            letters = self.search(which, order="oldest", after=None, limit=BATCH, only=only).letters
        else:
            for ids in batched(which, BATCH):
                letters += self._find_open(ids)
        return self._ids([letter for letter in letters if letter.replays >= MAX_REPLAYS])

    def _selections(self, which: Sequence[Id] | DeadLetterFilter, scan_limit: int | None) -> Iterator[Select[Any]]:
        """Split the selected rows into short queries. ``scan_limit`` restricts a filter to the oldest rows."""
        if not isinstance(which, DeadLetterFilter):
            return (select(self._t.c.id).where(self._has_id(ids), self._is_listed) for ids in batched(which, BATCH))
        size = min(scan_limit or sys.maxsize, _MAX_ROWS_PER_STATEMENT)
        ranges = itertools.islice(self._ranges(which, size), math.ceil(scan_limit / size) if scan_limit else None)
        return (rows.where(*self._matching(which)) for rows, _ in ranges)

    def selected(self, which: Sequence[Id] | DeadLetterFilter, limit: int | None = None) -> list[Selected]:
        """Return the first ``limit`` listed rows that ``which`` selects."""
        c = self._t.c
        columns = (c.id, c.get("consumer", literal("")), c.channel, c.sequence)
        only_rows = which.only_rows if isinstance(which, FrozenFilter) else None
        queries = (part.with_only_columns(*columns) for part in self._selections(which, None))
        rows = (Selected(*row) for query in queries for row in self._db.read("dead_letters", query))
        return list(itertools.islice((row for row in rows if only_rows is None or row.id in only_rows), limit))

    def call_histories(
        self, action: Action, which: Sequence[Id] | DeadLetterFilter, *, scan_limit: int | None = None
    ) -> Iterator[Any]:
        """Yield the ``consumer`` and call history of the rows that an action selects, and how many such ``letters``.

        ``event_id`` and ``last_error`` are only meaningful for a single letter. A row whose consumer has decided to
        give up always comes alone, with its row ``number``. Needs a ``consumer`` column.
        """
        c = self._t.c
        failure = self._db.tables.failure.alias("calls")
        f = failure.c
        attempts = func.coalesce(f.attempts, 0).label("attempts")
        number = case((f.give_up_error.is_not(None), c.id)).label("number")
        first: list[Any] = [func.min(each).label(each.name) for each in (f.give_up_error, c.last_error, c.event_id)]
        columns = (c.consumer, attempts, f.attempts_without_success, number, *first, func.count().label("letters"))
        joined = self._t.outerjoin(failure, (f.event_id == c.event_id) & (f.consumer == c.consumer))
        movable = self._movable(action) if isinstance(which, DeadLetterFilter) else []
        for part in self._selections(which, scan_limit):
            grouped = part.with_only_columns(*columns).select_from(joined).where(*movable).order_by(None)
            grouped = grouped.group_by(c.consumer, f.attempts, f.attempts_without_success, "number")
            yield from self._db.read("dead_letters", grouped)

    def overtaken(
        self, which: Sequence[Id] | DeadLetterFilter, *, except_for: Collection[str] = (), scan_limit: int | None = None
    ) -> list[int]:
        """Return the selected row numbers after which a consumer has applied a later event of the same channel.

        ``except_for`` names consumers to leave out.
        """
        is_overtaken = self._is_overtaken(except_for)
        queries = (part.where(is_overtaken) for part in self._selections(which, scan_limit))
        return [row.id for query in queries for row in self._db.read("dead_letters", query)]

    def older(self, selection: Iterable[Selected]) -> OlderLetters:
        """Find the dead letters that hold back these."""
        return find_older(selection, self._still_in_order)

    def _still_in_order(self, consumer: str, channels: Mapping[str, Mapping[int, int]]) -> Iterable[Any]:
        """See ``InOrder``."""
        raise NotImplementedError

    def _is_overtaken(self, except_for: Collection[str]) -> ColumnElement[bool]:
        raise NotImplementedError

    def _is_exhausted(self, action: Action) -> Any:
        return self._t.c.replays >= MAX_REPLAYS if action == "replay" else false()

    def groups(self, wanted: DeadLetterFilter, *, limit: int, scan_limit: int | None = None) -> list[ErrorGroup]:
        """Return the largest error groups among the matches. ``scan_limit`` restricts the scan to the newest rows."""
        rows, _ = self._matches_within(wanted, "newest", scan_limit)
        times = (self._failed_first_at, self._failed_last_at)
        buckets = select_buckets(self._t, rows, *times, location=self._location_column())

        def read(connection: Connection) -> list[ErrorGroup]:
            return read_groups(connection, self._t, connection.execute(buckets).all(), limit=limit)

        return self._db.run("dead_letters", read)

    def causes(self, wanted: DeadLetterFilter, *, offset: int, limit: int, scan_limit: int) -> CauseSummary:
        """Return one page of causes for the matching events. Lists longer than ``scan_limit`` rows are sampled."""
        matching = self._matching(wanted)
        listed = self._listed(wanted, "oldest", None).order_by(None)
        location = self._location_column()
        cause = cause_id(self._t, location)

        def read_buckets(rows: Select[Any], weight: Any = 1) -> Sequence[Row[Any]]:
            times = (self._failed_first_at, self._failed_last_at)
            chosen = select_buckets(self._t, rows.where(*matching), *times, cause=cause, weight=weight)
            return self._db.read("dead_letters", chosen)

        total = self.count(DeadLetterFilter(consumer=wanted.consumer)).number
        is_estimate = total > scan_limit
        if is_estimate:
            is_sampled, weight = self._sample(wanted, total=total, size=scan_limit)
            buckets = read_buckets(listed.where(is_sampled), weight)
            has_few_matches = bool(matching) and count_events(buckets) <= scan_limit
            is_estimate = not has_few_matches or total > _MAX_RECOUNTED_ROWS
        if not is_estimate:
            buckets = read_buckets(listed)

        def read(connection: Connection) -> CauseSummary:
            return read_causes(connection, self._t, buckets, location=location, offset=offset, limit=limit)

        return dataclasses.replace(self._db.run("dead_letters", read), is_estimate=is_estimate)

    def _sample(self, wanted: DeadLetterFilter, *, total: int, size: int) -> tuple[ColumnElement[bool], Any]:
        """Return an index-only condition that samples about ``size`` of ``total`` rows, and each row's weight.

        The rows at both ends of the list are always included, so that the sample shows when an incident began and
        catches causes that have only just appeared.
        """
        per_end = size // 5
        orders: tuple[Order, ...] = ("oldest", "newest")
        at_an_end: ColumnElement[bool] = false()
        for order in orders:
            for row in self._db.read("dead_letters", self._listed(wanted, order, None).offset(per_end).limit(1)):
                at_an_end |= self._before(_position(row), order)
        # Pick one ID from each block of ``stride`` IDs. Vary the offset within the block, because a fixed offset could
        # miss causes that alternate in a regular pattern.
        stride = math.ceil((total - 2 * per_end) / (size - 2 * per_end))
        id = self._t.c.id
        block = cast(id - id % stride, String)
        is_picked = (id + func.crc32(block)) % stride == 0
        return at_an_end | is_picked, case((at_an_end, 1), else_=stride)

    def cause_of(self, number: int) -> tuple[str, str]:
        """Return the exception type and source location for the row with this number."""
        location = self._location_column()
        return self._db.run("dead_letters", lambda each: describe_cause(each, self._t, number, location=location))

    def count_by_consumer(self) -> dict[str, int]:
        """Return the number of rows per consumer. The table must have a ``consumer`` column."""
        consumer = self._t.c.consumer
        listed = self._listed(DeadLetterFilter(), "oldest", None).order_by(None)
        counts = listed.with_only_columns(consumer, func.count()).group_by(consumer).order_by(consumer)
        return {name: number for name, number in self._db.read("dead_letters", counts) if name}

    def _matches_within(
        self, wanted: DeadLetterFilter, order: Order, scan_limit: int | None
    ) -> tuple[Select[Any], bool]:
        """Return a query for the matches in the first ``scan_limit`` rows, and whether it covers the whole list."""
        rows = self._listed(wanted, order, None)
        beyond = () if scan_limit is None else self._db.read("dead_letters", rows.offset(scan_limit).limit(1))
        if beyond:
            rows = rows.where(self._before(_position(beyond[0]), order))
        return rows.order_by(None).where(*self._matching(wanted)), not beyond

    def find(self, ids: Sequence[Id], *, payloads: bool = False) -> dict[Id, Letter]:
        """Look up events by ID, whatever their status. Unknown IDs are omitted from the result."""
        chosen = select(*self._columns(payloads)).where(self._has_id(ids))
        letters = [self._letter(row, payloads) for row in self._db.read("dead_letters", chosen)]
        return {getattr(letter, self._id.name): letter for letter in letters}

    def _find_open(self, ids: Sequence[Id]) -> list[Any]:
        found: list[Any] = list(self.find(ids).values())
        return [letter for letter in found if self._is_open(letter)]

    def _ids(self, letters: Sequence[Any]) -> list[Id]:
        return [getattr(letter, self._id.name) for letter in letters]

    def _has_id(self, ids: Sequence[Id]) -> Any:
        return self._id.in_([id.bytes if isinstance(id, uuid.UUID) else id for id in self._valid_ids(ids)])

    def _valid_ids(self, ids: Sequence[Id]) -> list[Any]:
        """Leave out the IDs that can't identify a row of this list."""
        return row_ids.row_numbers(ids) if self._id is self._t.c.id else row_ids.event_ids(ids)

    def new_job(self, action: Action, actor: str, **request: Any) -> Job:
        """Create a job for ``move``. ``request`` has further fields of ``Job``."""
        return Job(action=f"{self._audit_prefix}{action}", actor=actor, **request)

    def move(self, job: Job, which: Sequence[Id] | DeadLetterFilter, *, limit: int | None = None) -> Iterator[None]:
        """Apply the job's action to the events with these IDs, or to at most ``limit`` events that match a filter.

        After each batch commits, update ``job`` and yield.
        """
        if isinstance(which, DeadLetterFilter):
            yield from self._move_matching(job, which, sys.maxsize if limit is None else limit)
            return
        for ids in self._batches(job.verb, self._valid_ids(which)):
            letters: list[Any] = list(self.find(ids).values())
            missing = _unnamed(Skip.MISSING, len(set(ids)) - len(letters))
            unchanged = [each for each in letters if self._is_open(each) and each.id not in job.changed]
            movable = self._skip_exhausted(job.verb, unchanged)
            self._move(job, ids, letters, movable, {}, job.seen_at, missing)
            yield

    def _move_matching(self, job: Job, wanted: DeadLetterFilter, left: int) -> Iterator[None]:
        action = job.verb
        detail = {"filter": wanted.given()}
        # Skip events that fail from now on. Otherwise replayed events that fail again would keep this loop running.
        which = freeze(wanted, self._db.now())

        def move(letters: Sequence[Any]) -> Iterator[None]:
            if letters:
                unchanged = [letter for letter in letters if letter.id not in job.changed]
                self._move(job, self._ids(letters), letters, unchanged, detail, which.failed_before)
                yield

        unmatched = set(which.only_rows or ())
        position: ListCursor | None = None
        postponed: list[int] = []
        # A confirmed count includes the held letters. Any other limit doesn't, or they could fill every call.
        counts_held = job.expected is not None
        while left > 0:
            size = BATCH if postponed and not counts_held else min(BATCH, left)
            page = self.search(which, order=self._move_order, after=position, limit=size, only=self._movable(action))
            letters = self._skip_exhausted(action, page.letters)
            if which.only_rows is not None:
                letters = [letter for letter in letters if letter.id in which.only_rows]
                unmatched.difference_update(letter.id for letter in letters)
            # The letters that hold these back may be on a later page.
            held = self._held_back(action, letters)
            postponed += held
            free = [letter for letter in letters if letter.id not in held]
            if len(free) > left:
                free = sorted(free, key=lambda letter: letter.id)[:left]
            yield from move(free)
            left -= len(letters) if counts_held else len(free)
            if page.next is None:
                break
            position = page.next
        for numbers in batched(sorted(postponed)[: None if counts_held else left], BATCH):
            yield from move(self.by_row_numbers(numbers))
        # Account for the letters that the operator has confirmed, but that no longer match.
        if which.only_rows is None and job.remaining:
            self._move(job, [], [], [], detail, None, _unnamed(Skip.UNMATCHED, job.remaining))
            yield
        for numbers in batched(sorted(unmatched) if job.remaining else [], BATCH):
            gone: list[Any] = self.by_row_numbers(numbers)
            self._move(job, self._ids(gone), gone, [], detail, None, _unnamed(Skip.MISSING, len(numbers) - len(gone)))
            yield

    def _held_back(self, action: Action, letters: Sequence[Any]) -> set[int]:
        """Return the row numbers that ``action`` would skip because of older letters. Consumers check that later."""
        return set()

    def out_of_order(self, only_rows: Collection[int] | None) -> FailureList[Letter, Id]:
        """Return this list, with a ``replay`` that consumers apply regardless of the channel's other events."""
        raise ConfigurationError("only consumer dead letters can be replayed out of order")

    def _batches(self, action: Action, ids: Sequence[Id]) -> Iterable[Sequence[Id]]:
        return batched(ids, BATCH)

    def _skip_exhausted(self, action: Action, letters: Sequence[Any]) -> Sequence[Any]:
        """Leave out the dead letters that cannot be replayed again, and log them."""
        if action != "replay":
            return letters
        for id in self._ids([letter for letter in letters if letter.replays >= MAX_REPLAYS]):
            _log.warning(
                "a dead letter was skipped, because it has reached the limit of replays; you can only discard it",
                extra={"dead_letter": str(id), "replays": MAX_REPLAYS},
            )
        return [letter for letter in letters if letter.replays < MAX_REPLAYS]

    def _movable(self, action: Action) -> list[ColumnElement[bool]]:
        """Return extra conditions for rows selected by a filter. Rows that fail them can still be moved by ID."""
        return []

    def _move(
        self,
        job: Job,
        ids: Sequence[Id],
        letters: Sequence[Any],
        movable: Sequence[Any],
        detail: Mapping[str, Any],
        failed_before: datetime | None,
        unnamed: Sequence[JobItem] = (),
    ) -> None:
        """Move one batch, and write its job items and its audit entry in the same transaction.

        ``letters`` are the selected rows. Those that aren't ``movable`` are skipped.
        """
        if not job.is_recorded:
            self.jobs.start(job)
        letters = sorted(letters, key=lambda letter: letter.id)
        causes = name_causes(self._db, self._t, [letter.id for letter in letters], location=self._location_column())

        def work(connection: Connection, parts: Sequence[Sequence[Any]]) -> tuple[list[JobItem], int, str]:
            changed: list[Any] = []
            skips: dict[int, Skip] = {}
            for part in filter(None, parts):
                changed += self._change(connection, job, part, failed_before, skips)
            skipped = {letter.id for letter in letters}.difference(letter.id for letter in changed)
            skips = self._explain_skips(connection, job.verb, skipped - skips.keys()) | skips
            items = [self._item(job, letter, causes.get(letter.id, ""), skips.get(letter.id)) for letter in letters]
            items += unnamed
            # Record the event IDs, because the event history looks up audit entries by them.
            event_ids = [letter.event_id for letter in changed if letter.event_id is not None]
            named: dict[str, list[Any]] = {"event_ids": list(ids)}
            if set(ids) != set(event_ids):
                # The operator passed row numbers, or some of the requested events weren't moved. Record both lists.
                named = {"event_ids": event_ids, "ids": list(ids)}
            flag = {self._audit_flag: True} if self._audit_flag else {}
            write_audit(
                connection, self._db.tables, actor=job.actor, action=job.action, affected=len(changed),
                detail={**named, **detail, **flag, **audit_summary(job, items)},
            )  # fmt: skip
            at = connection.execute(select(utc_now())).scalar_one()
            return items, len(changed), self.jobs.add_batch(connection, job, items, len(changed), at)

        try:
            batch = self._db.run(job.verb, lambda connection: work(connection, [movable]))
        except _PartlyMovedError:
            one_by_one = [[letter] for letter in sorted(movable, key=lambda letter: letter.id)]
            batch = self._db.run(job.verb, lambda connection: work(connection, one_by_one))
        job.add_batch(*batch)

    def _item(self, job: Job, letter: Any, cause: str, skip: Skip | None) -> JobItem:
        if skip:
            outcome = Outcome.SKIPPED
        elif job.verb == "discard":
            outcome = Outcome.DISCARDED
        else:
            outcome = Outcome.WAITING
        return JobItem(
            outcome=outcome,
            letter_id=letter.id,
            event_id=letter.event_id,
            channel=letter.channel,
            consumer=getattr(letter, "consumer", ""),
            event_type=letter.event_type or "",
            cause=cause,
            reason=skip,
            waits_for=self._next_attempt(letter) if outcome is Outcome.WAITING else None,
        )

    def _next_attempt(self, letter: Any) -> str:
        """Name the attempt that follows if this letter is replayed or retried (see ``job_items``)."""
        raise NotImplementedError

    def _explain_skips(self, connection: Connection, action: Action, numbers: Collection[int]) -> dict[int, Skip]:
        """Read the rows that an action has not changed again, to find out why."""
        if not numbers:
            return {}
        letters = self._reread(connection, numbers)
        reasons = {letter.id: self.why_closed(action, letter) or Skip.CHANGED for letter in letters}
        return dict.fromkeys(numbers, Skip.MISSING) | reasons

    def _reread(self, connection: Connection, numbers: Collection[int]) -> list[Any]:
        chosen = select(*self._columns(payloads=False)).where(self._t.c.id.in_(sorted(numbers)))
        return [self._letter(row, payload=False) for row in connection.execute(chosen)]

    def why_closed(self, action: Action, letter: Any) -> Skip | None:
        """Return why ``action`` can't apply to a letter in this state, or None if it can."""
        if self._is_open(letter):
            return Skip.EXHAUSTED if action == "replay" and letter.replays >= MAX_REPLAYS else None
        if letter.status == Status.DISCARDED:
            return Skip.DISCARDED
        if letter.status == Status.DEAD_LETTER:
            return Skip.DEAD
        if letter.status == "COMPENSATED":
            return Skip.COMPENSATED
        return Skip.REPLAYED if getattr(letter, "replays", 0) else Skip.FINISHED

    def explain_closed(self, action: Action, letters: Sequence[Any]) -> Counter[tuple[Skip, str]]:
        """Count the letters to which ``action`` can't apply, by reason and by the operator who got there first."""
        job = self.new_job(action, "")
        items = [self._item(job, each, "", skip) for each in letters if (skip := self.why_closed(action, each))]
        self.jobs.name_other_actors(items)
        return Counter((item.reason, item.other_actor) for item in items if item.reason)

    def _is_open(self, letter: Any) -> bool:
        return letter.status in self._open_statuses

    def _change(
        self, connection: Connection, job: Job, letters: Sequence[Any], failed_before: Any, skips: dict[int, Skip]
    ) -> Sequence[Any]:
        """Apply the action and return the letters that changed. Raise ``_PartlyMovedError`` if only some did.

        If a letter's row won't show why it was skipped, add the reason to ``skips``.
        """
        action = job.verb
        ids = sorted(letter.id for letter in letters)
        # Check the status again: another operator may have moved a row since it was read.
        moving = update_by_key(self._t).where(self._t.c.id.in_(ids), self._is_listed)
        moving = moving.where(~self._is_exhausted(action))
        if failed_before is not None:
            moving = moving.where(self._failed_at <= failed_before)
        moved = connection.execute(moving.values(self._values(action))).rowcount
        if 0 < moved < len(letters):
            raise _PartlyMovedError
        return letters if moved else ()

    def _values(self, action: Action) -> dict[str, Any]:
        moved_at = {self._failed_at.name: utc_now()}
        if action == "discard":
            return {**moved_at, "status": Status.DISCARDED.value}
        return {**moved_at, "status": Status.PENDING.value, "replays": self._t.c.replays + 1}

    def _letter(self, row: Row[Any], payload: bool) -> Letter:
        raise NotImplementedError

    def _payload_column(self) -> Any:
        return self._t.c.payload

    def _location_column(self) -> Any:
        """Return a SQL expression for the line of application code that raised a row's error."""
        return literal("")

    def _columns(self, payloads: bool) -> list[Any]:
        # Load payloads only on request, because they can be large (up to 256 KiB each by default).
        return [column for column in self._t.c if payloads or column.name not in ("payload", "fields")]

    def _listed(self, wanted: DeadLetterFilter, order: Order, after: ListCursor | None) -> Select[Any]:
        """Build a query for the ID and sort key of the listed rows that follow the cursor ``after``.

        Only the filter's ``consumer`` is applied here; ``_matching`` covers the other fields. Without the index hint,
        the database might scan all the published rows that precede the dead letters.
        """
        t = self._t
        chosen = select(t.c.id, self._sorted_by.label("sorted_by")).where(self._is_listed)
        if wanted.consumer is not None:
            if "consumer" not in t.c:
                raise ConfigurationError("only relay.consumer_dead_letters can be filtered by consumer")
            chosen = chosen.where(t.c.consumer == wanted.consumer)
        if after is not None:
            chosen = chosen.where(self._after(after, order))
        chosen = force_index(chosen, t, f"ix_{t.name}_{self._index}")
        return chosen.order_by(*(each.desc() if order == "newest" else each for each in (self._sorted_by, t.c.id)))

    def _before(self, position: ListCursor, order: Order) -> ColumnElement[bool]:
        return self._after(position, "newest" if order == "oldest" else "oldest")

    def _after(self, position: ListCursor, order: Order) -> ColumnElement[bool]:
        """Return a condition for the rows after a cursor, written as two ranges so that the database can seek to it."""
        key = self._sorted_by
        id = self._t.c.id
        if order == "oldest":
            return or_(and_(key == position.key, id > position.id), key > position.key)
        return or_(and_(key == position.key, id < position.id), key < position.key)

    def _in_channels(self, wanted: DeadLetterFilter, name: str) -> ColumnElement[bool]:
        channel: ColumnElement[str] = self._t.c.channel
        if ":" in name:
            return channel == name
        # The server refuses to compare an ASCII column with other text.
        in_whole_stream = in_stream(self._t.c.stream_key, self._key_prefix, name) if name.isascii() else false()
        matches_key = isinstance(wanted, FrozenFilter) and wanted.matches_key
        return in_whole_stream | (key_of(channel) == name) if matches_key else in_whole_stream

    def _matching(self, wanted: DeadLetterFilter) -> list[ColumnElement[bool]]:
        """Return the filter's conditions that can't use an index."""
        c = self._t.c
        conditions: list[ColumnElement[bool]] = []
        if wanted.channel is not None:
            conditions.append(self._in_channels(wanted, wanted.channel))
        if wanted.type is not None:
            conditions.append(c.event_type == wanted.type)
        if wanted.error is not None:
            conditions.append(func.instr(func.lower(c.last_error), wanted.error.lower()) > 0)
        if wanted.group is not None:
            conditions.append(in_group(self._t, wanted.group))
        if wanted.failed_before is not None:
            conditions.append(self._failed_at <= wanted.failed_before)
        if wanted.older_than is not None:
            conditions.append(self._aged_from <= _time_ago(wanted, wanted.older_than))
        if wanted.newer_than is not None:
            conditions.append(self._aged_from >= _time_ago(wanted, wanted.newer_than))
        if isinstance(wanted, CauseFilter):
            if "last_error" not in c:
                raise ConfigurationError("these events have no error; filter them by channel, type or age")
            conditions.append(cause_id(self._t, self._location_column()) == wanted.cause)
        return conditions


def _unnamed(reason: Skip, number: int) -> list[JobItem]:
    return [JobItem(outcome=Outcome.SKIPPED, reason=reason, letters=number)] if number > 0 else []


def _time_ago(wanted: DeadLetterFilter, seconds: float) -> Any:
    """Return the failure time of an event that the filter considers ``seconds`` old."""
    if not isinstance(wanted, FrozenFilter) or wanted.frozen_at is None or seconds > _MAX_FROZEN_AGE_SECONDS:
        return from_now(-seconds)
    return wanted.frozen_at - timedelta(seconds=seconds)


def _position(row: Row[Any]) -> ListCursor:
    return ListCursor(row.id, row.sorted_by)

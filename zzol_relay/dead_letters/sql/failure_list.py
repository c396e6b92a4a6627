"""The queries that all lists of failed events share: filter, page, count, group by error, and act in batches.

The lists are ``outbox_list`` and ``consumer_list``, and in ``operations/sql`` also ``retries`` and ``undone``.
"""

from __future__ import annotations

import dataclasses
import math
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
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
from zzol_relay.base.database.by_key import update_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.failed_attempts import RETRYING
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import in_stream
from zzol_relay.base.errors import ConfigurationError, DeadLetterError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.sql.error_causes import CauseSummary, cause_id, describe_cause, read_causes
from zzol_relay.dead_letters.sql.error_groups import (
    ErrorGroup,
    count_events,
    in_group,
    read_groups,
    select_buckets,
)

_log = get_logger("zzol_relay")

BATCH = 500
"""Rows moved per transaction."""
MAX_REPLAYS = 32_767
"""The column ``replays`` holds no more. Each replay needs a new number, or Redis would drop it as a duplicate."""
_MAX_ROWS_PER_STATEMENT = 25_000
"""A longer search takes several statements, so that none reaches the statement timeout."""
_MAX_RECOUNTED_ROWS = 250_000
"""In a list up to this length, the causes of a filter with few matches are exact."""

Action = Literal["replay", "retry", "discard"]
Order = Literal["newest", "oldest"]
Letter = TypeVar("Letter")
Id = TypeVar("Id", uuid.UUID, int)


# old_names.attach() wraps the constructor: old calls go to compat.filters.make_filter.
@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterFilter:
    """Selects dead letters, retries or undone events that match every field you set; without fields, all of them.

    ``channel`` is one channel (``room:ABCD``) or a whole stream (``room``). ``type`` is an event type. ``error`` is a
    part of the last error, in upper or lower case. ``older_than`` and ``newer_than`` are seconds since the event became
    a dead letter, or since the first failure of a retry. ``consumer`` is for ``relay.consumer_dead_letters`` and
    ``relay.retries``. ``group`` is the ``id`` of an ``ErrorGroup``. ``failed_before`` is like ``older_than``, as a
    time of the database in UTC. Undone events have no error, and their age counts from when they were found.

    Raises ``InvalidEventError`` for an invalid channel, and ``ConfigurationError`` for negative seconds.
    """

    channel: str | None = None
    type: str | None = None
    error: str | None = None
    older_than: float | None = None
    newer_than: float | None = None
    consumer: str | None = None
    group: int | None = None
    failed_before: datetime | None = None

    def __post_init__(self) -> None:
        if self.channel is not None:
            validate_channel(self.channel)
        for name in ("type", "consumer"):
            if not (getattr(self, name) or "").isascii():
                raise ConfigurationError(f"a {name} has only ASCII characters")
        for name in ("older_than", "newer_than"):
            value = getattr(self, name)
            if value is not None and value < 0:
                raise ConfigurationError(f"{name} ({value:g} s) is negative")

    def given(self) -> dict[str, Any]:
        """The fields that are set."""
        return {name: value for name, value in dataclasses.asdict(self).items() if value is not None}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CauseFilter(DeadLetterFilter):
    """The dashboard's filter, which also selects by the ``id`` of a ``Cause``."""

    cause: int


@dataclasses.dataclass(frozen=True, slots=True)
class ListCursor:
    """A pagination cursor: the row ``id``, with its value of the column that sorts the list."""

    id: int
    key: datetime | str


@dataclasses.dataclass(frozen=True, slots=True)
class Page(Generic[Letter]):
    """One page of a list. ``next`` is where the next page begins; None at the end of the list.

    ``complete`` is False if the search stopped early: the next page may hold more matches.
    """

    letters: list[Letter]
    next: ListCursor | None
    complete: bool


@dataclasses.dataclass(frozen=True, slots=True)
class Count:
    """``number`` dead letters match. If ``exact`` is False, there may be more."""

    number: int
    exact: bool


@dataclasses.dataclass(frozen=True, slots=True)
class PreviewCount(Count):
    """An action would move ``number`` events, beginning with the row ``first_id``.

    It would skip ``exhausted`` more, which have reached ``MAX_REPLAYS``. Unless ``exact``, both counts are of the first
    ``scanned`` rows.
    """

    exhausted: int = 0
    scanned: int | None = None
    first_id: int | None = None


class _PartlyMovedError(Exception):
    """Another operator has already changed some rows of a batch. The UPDATE's row count does not identify them."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListSchema:
    """The table of a list, the roles of its columns, and the index by which it is sorted."""

    table: Any
    id: Any
    sorted_by: Any
    failed_at: Any
    index: str
    listed: ColumnElement[bool] | None = None
    failed_last_at: Any = None


class FailureList(Generic[Letter, Id]):
    """The failed events of one table. Without the condition ``listed``, these are its dead letters.

    A replay changes DEAD_LETTER to PENDING, a discard to DISCARDED. Nothing else leaves that state.
    """

    _open_statuses: tuple[str, ...] = (Status.DEAD_LETTER, RETRYING)
    """The statuses in which an operator can act on a row."""
    _move_order: Order = "oldest"
    """Which rows an action by filter moves first."""

    def __init__(self, database: Database, settings: Settings, schema: ListSchema, *, audit_prefix: str = "") -> None:
        self._db = database
        self._key_prefix = settings.key_prefix
        self._t = schema.table
        self._id = schema.id
        self._sorted_by = schema.sorted_by
        self._failed_at = schema.failed_at
        self._failed_last_at = schema.failed_at if schema.failed_last_at is None else schema.failed_last_at
        is_dead_letter = schema.table.c.status == Status.DEAD_LETTER.value
        self._is_listed = is_dead_letter if schema.listed is None else schema.listed
        self._index = schema.index
        self._audit_prefix = audit_prefix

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
        """The next ``limit`` dead letters that match, and meet the conditions in ``only``.

        If few match, this reads many rows. With ``scan_limit`` the search stops after that many.
        """

        def read(connection: Connection) -> Page[Letter]:
            dead = self._listed(wanted, order, after)
            matching = [*self._matching(wanted), *only]
            chosen: Select[Any] = dead.with_only_columns(*self._columns(payloads), self._sorted_by.label("sorted_by"))
            stopped_at: ListCursor | None = None
            if scan_limit is not None and matching:
                chosen, stopped_at = self._limit_scan(connection, dead, chosen, order, scan_limit)
            # One row more than wanted tells whether there is another page.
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
        """Like ``page``, in short statements. Reads until the page is full, the list ends, or ``seconds`` are over."""
        deadline = time.monotonic() + seconds
        letters: list[Letter] = []
        scan_limit = limit
        while True:
            # Finding the end of a range reads all of it, so the first ranges are short.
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
        """Restrict ``chosen`` to the first rows of ``listed``. Also returns the last of them, if more follow."""
        # The last row to read, and the first one not to read.
        boundary = connection.execute(listed.offset(scan_limit - 1).limit(2)).all()
        if len(boundary) < 2:
            return chosen, None
        return chosen.where(self._before(_position(boundary[1]), order)), _position(boundary[0])

    def payload_sizes(
        self, wanted: DeadLetterFilter, *, order: Order, after: ListCursor | None, scan_limit: int
    ) -> tuple[Sequence[Row[Any]], ListCursor | None]:
        """``id``, ``sorted_by``, ``event_type`` and ``size`` of the rows that match, and where the scan stopped."""
        listed = self._listed(wanted, order, after)
        sizes = listed.add_columns(self._t.c.event_type, func.length(self._payload_column()).label("size"))

        def read(connection: Connection) -> tuple[Sequence[Row[Any]], ListCursor | None]:
            chosen, stopped_at = self._limit_scan(connection, listed, sizes, order, scan_limit)
            return connection.execute(chosen.where(*self._matching(wanted))).all(), stopped_at

        return self._db.run("dead_letters", read)

    def payloads(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """The payloads of these rows, as far as the database has them."""
        rows = self._read_numbered(select(self._t.c.id, self._payload_column()), numbers)
        return {number: bytes(payload) for number, payload in rows if payload is not None}

    def numbered(self, numbers: Sequence[int]) -> list[Letter]:
        """The rows with these numbers, in the same order."""
        rows = {row.id: row for row in self._read_numbered(select(*self._columns(payloads=False)), numbers)}
        return [self._letter(rows[number], payload=False) for number in numbers if number in rows]

    def ids_of(self, numbers: Sequence[int], action: Action | None = None) -> list[Any]:
        """The ids of those rows that are still listed, oldest first; without those that ``action`` spares."""
        # The condition is a column, so that the server can only use the primary key.
        is_wanted = and_(self._is_listed, *(self._movable(action) if action else ()))
        chosen = select(self._id, is_wanted.label("is_wanted")).order_by(self._t.c.id)
        ids = [id for id, wanted in self._read_numbered(chosen, sorted(set(numbers))) if wanted]
        return [id if isinstance(id, int) else uuid.UUID(bytes=bytes(id)) for id in ids]

    def _read_numbered(self, chosen: Any, numbers: Sequence[int]) -> Iterator[Any]:
        for batch in batched(numbers, BATCH):
            yield from self._db.read("dead_letters", chosen.where(self._t.c.id.in_(batch)))

    def now(self) -> datetime:
        """The time for ``failed_before`` that leaves out all that fails from now on."""
        return self._db.now()

    def position(self, id: int) -> ListCursor:
        """The position of a row in the list. Raises ``DeadLetterError`` if it is no longer a dead letter."""
        chosen = select(self._t.c.id, self._sorted_by.label("sorted_by")).where(self._t.c.id == id, self._is_listed)
        row = self._db.run("dead_letters", lambda connection: connection.execute(chosen).one_or_none())
        if row is None:
            raise DeadLetterError(f"row {id} is no longer a dead letter; list them from the beginning")
        return _position(row)

    def count(self, wanted: DeadLetterFilter, *, scan_limit: int | None = None) -> Count:
        """How many dead letters match. With ``scan_limit``, only the first ones are searched."""
        rows, exact = self._searched(wanted, "oldest", scan_limit)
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
        """How many events an action by filter would move, and the errors of the first ones. Reads each row once.

        The count stops early once it has read ``scan_limit`` rows and has found a fifth as many, or after ``seconds``.
        So a small count is exact, wherever its rows are in the list.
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
            first_id=first[0].id if first else None,
        )
        return counted, [row.last_error or "" for row in first]

    def _ranges(self, wanted: DeadLetterFilter, size: int) -> Iterator[tuple[Select[Any], bool]]:
        """Split the list into queries of ``size`` rows, oldest first. Also yields whether a query is the last."""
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
        """The ids of those dead letters that a replay skips, because they have reached ``MAX_REPLAYS``.

        For a filter, the first 500.
        """
        letters: list[Any] = []
        if isinstance(which, DeadLetterFilter):
            only = [self._is_exhausted("replay")]
            letters = self.search(which, order="oldest", after=None, limit=BATCH, only=only).letters
        else:
            for ids in batched(which, BATCH):
                letters += self._find_open(ids)
        return self._ids([letter for letter in letters if letter.replays >= MAX_REPLAYS])

    def _is_exhausted(self, action: Action) -> Any:
        return self._t.c.replays >= MAX_REPLAYS if action == "replay" else false()

    def errors_of(self, ids: Sequence[Id]) -> list[str]:
        """The errors of the rows with these ids."""
        chosen = select(self._t.c.last_error).where(self._has_id(ids))
        return [error or "" for (error,) in self._db.read("dead_letters", chosen)]

    def groups(self, wanted: DeadLetterFilter, *, limit: int, scan_limit: int | None = None) -> list[ErrorGroup]:
        """The most frequent errors of those that match. With ``scan_limit``, only the newest rows are searched."""
        rows, _ = self._searched(wanted, "newest", scan_limit)
        buckets = select_buckets(self._t, rows, self._failed_at, self._failed_last_at, location=self._location_column())

        def read(connection: Connection) -> list[ErrorGroup]:
            return read_groups(connection, self._t, connection.execute(buckets).all(), limit=limit)

        return self._db.run("dead_letters", read)

    def causes(self, wanted: DeadLetterFilter, *, offset: int, limit: int, scan_limit: int) -> CauseSummary:
        """A page of the causes of the matching events. A list of more than ``scan_limit`` rows is sampled."""
        matching = self._matching(wanted)
        listed = self._listed(wanted, "oldest", None).order_by(None)
        location = self._location_column()
        cause = cause_id(self._t, location)

        def read_buckets(rows: Select[Any], weight: Any = 1) -> Sequence[Row[Any]]:
            times = (self._failed_at, self._failed_last_at)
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
        """A condition that picks about ``size`` of ``total`` rows from the index, and how many rows each stands for.

        Both ends of the list are complete. They show when an incident began, and a cause that has only just appeared.
        """
        per_end = size // 5
        orders: tuple[Order, ...] = ("oldest", "newest")
        at_an_end: ColumnElement[bool] = false()
        for order in orders:
            for row in self._db.read("dead_letters", self._listed(wanted, order, None).offset(per_end).limit(1)):
                at_an_end |= self._before(_position(row), order)
        # One of each ``stride`` ids. Its place in the block varies, because causes may alternate in a fixed pattern.
        stride = math.ceil((total - 2 * per_end) / (size - 2 * per_end))
        id = self._t.c.id
        block = cast(id - id % stride, String)
        is_picked = (id + func.crc32(block)) % stride == 0
        return at_an_end | is_picked, case((at_an_end, 1), else_=stride)

    def cause_of(self, number: int) -> tuple[str, str]:
        """The exception and the location of the row with this number."""
        location = self._location_column()
        return self._db.run("dead_letters", lambda each: describe_cause(each, self._t, number, location=location))

    def count_by_consumer(self) -> dict[str, int]:
        """How many rows each consumer has. Only for lists that have consumers."""
        consumer = self._t.c.consumer
        listed = self._listed(DeadLetterFilter(), "oldest", None).order_by(None)
        counts = listed.with_only_columns(consumer, func.count()).group_by(consumer).order_by(consumer)
        return {name: number for name, number in self._db.read("dead_letters", counts) if name}

    def _searched(self, wanted: DeadLetterFilter, order: Order, scan_limit: int | None) -> tuple[Select[Any], bool]:
        """Selects those of the first ``scan_limit`` rows that match. Also returns whether the list ends there."""
        rows = self._listed(wanted, order, None)
        beyond = () if scan_limit is None else self._db.read("dead_letters", rows.offset(scan_limit).limit(1))
        if beyond:
            rows = rows.where(self._before(_position(beyond[0]), order))
        return rows.order_by(None).where(*self._matching(wanted)), not beyond

    def find(self, ids: Sequence[Id], *, payloads: bool = False) -> dict[Id, Letter]:
        """The rows with these ids, in any status. Ids without a row are left out."""
        chosen = select(*self._columns(payloads)).where(self._has_id(ids))
        letters = [self._letter(row, payloads) for row in self._db.read("dead_letters", chosen)]
        return {getattr(letter, self._id.name): letter for letter in letters}

    def _find_open(self, ids: Sequence[Id]) -> list[Any]:
        found: list[Any] = list(self.find(ids).values())
        return [letter for letter in found if letter.status in self._open_statuses]

    def _ids(self, letters: Sequence[Any]) -> list[Id]:
        return [getattr(letter, self._id.name) for letter in letters]

    def _has_id(self, ids: Sequence[Id]) -> Any:
        return self._id.in_([id.bytes if isinstance(id, uuid.UUID) else id for id in ids])

    def move(
        self,
        action: Action,
        which: Sequence[Id] | DeadLetterFilter,
        actor: str,
        *,
        limit: int | None = None,
        tag: str | None = None,
    ) -> Iterator[int]:
        """Replay or discard the dead letters with these ids, or up to ``limit`` that match a filter.

        Yields how many each batch moved, after its commit.
        """
        detail: dict[str, Any] = {} if tag is None else {"tag": tag}
        if not isinstance(which, DeadLetterFilter):
            for ids in self._batches(action, which):
                dead = self._skip_exhausted(action, self._find_open(ids))
                yield self._move(action, ids, dead, actor, detail)
            return
        detail["filter"] = which.given()
        # Skip events that fail from now on. Otherwise replayed events that fail again would keep this loop running.
        now = self._db.now()
        if which.failed_before is None or which.failed_before.replace(tzinfo=None) > now:
            which = dataclasses.replace(which, failed_before=now)
        left = sys.maxsize if limit is None else limit
        position: ListCursor | None = None
        while left > 0:
            size = min(BATCH, left)
            page = self.search(which, order=self._move_order, after=position, limit=size, only=self._movable(action))
            letters = self._skip_exhausted(action, page.letters)
            if letters:
                yield self._move(action, self._ids(letters), letters, actor, detail, now)
            if page.next is None:
                return
            left -= len(letters)
            position = page.next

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
        """Extra conditions for an action by filter. An operator can still move the others by their ids."""
        return []

    def _move(
        self,
        action: Action,
        ids: Sequence[Id],
        letters: Sequence[Any],
        actor: str,
        detail: Mapping[str, Any],
        failed_by: Any = None,
    ) -> int:
        """Move one batch and write its audit entry, in one transaction."""

        def work(connection: Connection, parts: Sequence[Sequence[Any]]) -> int:
            changed: list[Any] = []
            for part in filter(None, parts):
                changed += self._change(connection, action, part, failed_by)
            moved = len(changed)
            # The history of an event finds the entry by the event's id.
            event_ids = [letter.event_id for letter in changed if letter.event_id is not None]
            named: dict[str, list[Any]] = {"event_ids": list(ids)}
            if set(ids) != set(event_ids):
                # The operator gave numbers, or also events that were no dead letters.
                named = {"event_ids": event_ids, "ids": list(ids)}
            write_audit(
                connection, self._db.tables, actor=actor, action=f"{self._audit_prefix}{action}", affected=moved,
                detail={**named, **detail},
            )  # fmt: skip
            return moved

        try:
            return self._db.run(action, lambda connection: work(connection, [letters]))
        except _PartlyMovedError:
            one_by_one = [[letter] for letter in sorted(letters, key=lambda letter: letter.id)]
            return self._db.run(action, lambda connection: work(connection, one_by_one))

    def _change(self, connection: Connection, action: Action, letters: Sequence[Any], failed_by: Any) -> Sequence[Any]:
        """Apply the action, and return the letters that have changed. Raises ``_PartlyMovedError``."""
        ids = sorted(letter.id for letter in letters)
        # Check the status again: another operator may have moved a row since it was read.
        moving = update_by_key(self._t).where(self._t.c.id.in_(ids), self._is_listed)
        moving = moving.where(~self._is_exhausted(action))
        if failed_by is not None:
            moving = moving.where(self._failed_at <= failed_by)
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
        """The line of the application that raised a row's error."""
        return literal("")

    def _columns(self, payloads: bool) -> list[Any]:
        # Payloads may have 256 KiB each.
        return [column for column in self._t.c if payloads or column.name not in ("payload", "fields")]

    def _listed(self, wanted: DeadLetterFilter, order: Order, after: ListCursor | None) -> Select[Any]:
        """The id and sort key of the dead letters after a position, and only of one consumer if the filter names it.

        Without the index hint, a server may read all rows that were published before them.
        """
        t = self._t
        chosen = select(t.c.id, self._sorted_by.label("sorted_by")).where(self._is_listed)
        if wanted.consumer is not None:
            if "consumer" not in t.c:
                raise ConfigurationError("only relay.consumer_dead_letters can be filtered by consumer")
            chosen = chosen.where(t.c.consumer == wanted.consumer)
        if after is not None:
            chosen = chosen.where(self._after(after, order))
        for dialect in ("mysql", "mariadb"):
            chosen = chosen.with_hint(t, f"FORCE INDEX (ix_{t.name}_{self._index})", dialect)
        return chosen.order_by(*(each.desc() if order == "newest" else each for each in (self._sorted_by, t.c.id)))

    def _before(self, position: ListCursor, order: Order) -> ColumnElement[bool]:
        return self._after(position, "newest" if order == "oldest" else "oldest")

    def _after(self, position: ListCursor, order: Order) -> ColumnElement[bool]:
        """The rows after a position. Written as two ranges, so that a server starts to read at the row itself."""
        key = self._sorted_by
        id = self._t.c.id
        if order == "oldest":
            return or_(and_(key == position.key, id > position.id), key > position.key)
        return or_(and_(key == position.key, id < position.id), key < position.key)

    # old_names.attach() wraps _matching(): old calls go to compat.filters.matching.
    def _matching(self, wanted: DeadLetterFilter) -> list[ColumnElement[bool]]:
        """The conditions of a filter that have no index."""
        c = self._t.c
        conditions: list[ColumnElement[bool]] = []
        if wanted.channel is not None:
            is_stream = ":" not in wanted.channel
            in_whole_stream = in_stream(c.stream_key, self._key_prefix, wanted.channel)
            conditions.append(in_whole_stream if is_stream else c.channel == wanted.channel)
        if wanted.type is not None:
            conditions.append(c.event_type == wanted.type)
        if wanted.error is not None:
            conditions.append(func.instr(func.lower(c.last_error), wanted.error.lower()) > 0)
        if wanted.group is not None:
            conditions.append(in_group(self._t, wanted.group))
        if wanted.failed_before is not None:
            conditions.append(self._failed_at <= wanted.failed_before)
        if wanted.older_than is not None:
            conditions.append(self._failed_at <= from_now(-wanted.older_than))
        if wanted.newer_than is not None:
            conditions.append(self._failed_at >= from_now(-wanted.newer_than))
        if isinstance(wanted, CauseFilter):
            if "last_error" not in c:
                raise ConfigurationError("these events have no error; filter them by channel, type or age")
            conditions.append(cause_id(self._t, self._location_column()) == wanted.cause)
        return conditions


def _position(row: Row[Any]) -> ListCursor:
    return ListCursor(row.id, row.sorted_by)

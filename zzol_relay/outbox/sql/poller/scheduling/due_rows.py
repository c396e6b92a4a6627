"""Finds the rows that have been due for longest.

During a long transaction elsewhere, such as a nightly dump, the server keeps the index entries of all rows that were
published since. A search from the start of the index reads all of them. Most searches therefore start where the last
one found its first row, and the longer a full search takes, the fewer there are. A locking read that finds nothing
costs MariaDB 25 times as much as a plain one. So a plain read comes first, unless the last search or the wake query has
found rows.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, and_, bindparam, select

from zzol_relay.base.database.dialect import utc_after, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.retry_policy import throttle_delay
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.sql.poller.parking import PARKED_UNTIL, Hold
from zzol_relay.outbox.sql.poller.scheduling.interface import Candidates
from zzol_relay.outbox.sql.prepared import PreparedSql

_OVERLAP_SECONDS = 2.0
"""Seconds by which searches overlap, to find rows of transactions that commit late."""
_FULL_LOOKBACK_SECONDS = 10 * 365 * 86400.0
_FULL_SEARCH_SHARE = 0.02
"""The share of time that full searches may take. They find rows of transactions longer than ``_OVERLAP_SECONDS``."""
_MAX_FULL_SEARCH_INTERVAL_SECONDS = 60.0
_PARKED_CHECK_INTERVAL_SECONDS = 2.0
"""Seconds between two checks for parked rows while other rows are waiting to be sent. It is only a fallback: when a
hold ends, ``search_from_start`` is called."""


class _Range(NamedTuple):
    """A part of the index of due rows, and the query for its first id, which takes no lock."""

    where: ColumnElement[bool]
    any_row: PreparedSql


class _Search(NamedTuple):
    started: float
    is_full: bool
    was_asked_for: bool
    no_longer_held: Sequence[ColumnElement[bool]]


class DueRows:
    """The main cursor of one poller."""

    def __init__(self, tables: Tables, batch: int) -> None:
        t = self._t = tables.outbox
        any_row = select(t.c.id).where(t.c.status == Status.PENDING.value, t.c.due_at <= utc_now()).limit(1)
        recent = and_(t.c.due_at >= utc_after(bindparam("from", 0)), t.c.due_at > PARKED_UNTIL)
        parked = t.c.due_at <= PARKED_UNTIL
        self._recent = _Range(recent, PreparedSql(tables.by_due(any_row.where(recent))))
        self._parked = _Range(parked, PreparedSql(tables.by_due(any_row.where(parked))))
        self._search: _Search | None = None
        self._batch = batch
        self._none_due_before = 0.0
        self._search_all = True
        self._next_full_search = 0.0
        self.has_resumed_rows = False
        """Whether rows were found that are parked and no longer held."""
        self._resumed_go_first = False
        self._next_parked_check = 0.0
        self._expects_rows = False

    def expect_rows(self) -> None:
        """Rows are due, so the next search may lock at once. Thread-safe."""
        self._expects_rows = True

    def search_from_start(self) -> None:
        """Make the next search a full one. Thread-safe."""
        self._search_all = True

    def candidates(self, connection: Connection, holds: Collection[Hold]) -> Iterator[Candidates]:
        """The code after a ``yield`` runs only if the claim has locked none of those rows.

        Rows that were parked alternate with the others, so that a stream's backlog does not delay all other streams.
        """
        self._search = None
        free = [~hold.covers(self._t) for hold in holds]
        no_longer_held = [*free, *(self._t.c.due_at != hold.parked_at for hold in holds)]
        self._resumed_go_first = self.has_resumed_rows and not self._resumed_go_first
        if self._resumed_go_first:
            yield from self._within(connection, self._parked, no_longer_held, {})
            self.has_resumed_rows = self._resumed_go_first = False

        lookback = self._begin_search(no_longer_held)
        yield from self._within(connection, self._recent, free, {"from": -round(1e6 * lookback)})
        self.end_search(connection, [])

        if self.has_resumed_rows:
            self._resumed_go_first = True
            yield from self._within(connection, self._parked, no_longer_held, {})
            self.has_resumed_rows = False

    def _begin_search(self, no_longer_held: Sequence[ColumnElement[bool]]) -> float:
        """Returns how many seconds it looks back."""
        started = time.monotonic()
        was_asked_for = self._search_all
        self._search_all = False
        is_full = was_asked_for or started >= self._next_full_search
        self._search = _Search(started, is_full, was_asked_for, no_longer_held)
        return _FULL_LOOKBACK_SECONDS if is_full else started - self._none_due_before + _OVERLAP_SECONDS

    def end_search(self, connection: Connection, rows: Sequence[OutgoingEvent]) -> None:
        """Move the cursor to the locked ``rows``, unless they were parked."""
        search = self._search
        if search is None:
            return
        self._search = None
        # No row is due before it was created.
        self._none_due_before = search.started - (rows[0].age if rows else 0.0)
        if not search.is_full:
            return
        if search.was_asked_for or not rows or search.started >= self._next_parked_check:
            resumed = self._parked.any_row.statement.where(*search.no_longer_held)
            self.has_resumed_rows = connection.execute(resumed).first() is not None
            self._next_parked_check = search.started + _PARKED_CHECK_INTERVAL_SECONDS
        ended = time.monotonic()
        delay = throttle_delay(ended - search.started, _FULL_SEARCH_SHARE, max_delay=_MAX_FULL_SEARCH_INTERVAL_SECONDS)
        self._next_full_search = ended + delay

    def _within(
        self, connection: Connection, part: _Range, only: Sequence[ColumnElement[bool]], values: dict[str, int]
    ) -> Iterator[Candidates]:
        if not only:
            if self._expects_rows or part.any_row.execute(connection, values).first() is not None:
                self._expects_rows = True
                yield Candidates(where=part.where, values=values, is_prepared=True)
            self._expects_rows = False
            return
        # Many held rows may not be parked yet. Step over them once, and without locks.
        first_ids = part.any_row.statement.where(*only).limit(self._batch)
        if ids := connection.execute(first_ids, values).scalars().all():
            yield Candidates(ids=ids)
            yield Candidates(where=and_(part.where, *only), values=values)

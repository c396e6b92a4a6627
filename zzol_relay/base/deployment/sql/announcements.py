"""The consumer declarations that processes have announced, each stored once in a ``relay_duty`` row.

``last_run_at`` is the declaration's *date*, the time of its first announcement. ``lease_until`` is the time of its
latest one, which every heartbeat repeats. If heartbeats are rarer than by default, it is later by the difference. The
dates tell two versions of an application apart during a rolling deploy.

A stream keeps a week's declarations, and the last ones of each consumer name, whose group may still exist.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

import msgspec
from sqlalchemy import Connection, case, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import ALL_ROWS, from_now, seconds_since, unconverted, utc_now
from zzol_relay.base.database.tables import Tables

_USUAL_INTERVAL_SECONDS = 5.0
COUNTS_SECONDS = _USUAL_INTERVAL_SECONDS + 60.0
"""How long a declaration counts after its latest announcement: until the next heartbeat, and then for a minute."""
REMEMBERED_SECONDS = 7 * 86_400.0
"""A declaration that returns within this time keeps its date, so that a rollback doesn't make it the newest."""
REUSE_SECONDS = 0.5
"""How long ``TypeCache`` reuses an answer, so that a waiting event notices when a declaration has ended."""
OWN_SCHEMA = {"schema_translate_map": None}
"""The execution options for reading on the application's connection, which may be mapped to a tenant's schema."""
_ENCODER = msgspec.json.Encoder(enc_hook=str.__str__)
"""The hook is for names and types that are of a subclass of ``str``."""


class Declaration(msgspec.Struct, frozen=True):
    """A consumer as one version of an application declares it. Any change to the encoding makes it a new version."""

    name: str
    stream: str
    types: tuple[str, ...] | None = None
    leaves_unknown: bool = False
    handler: str = ""
    """The qualified name of its function, or '' unless that is defined at a module's top level."""

    def handles(self, type_: str) -> bool:
        return self.types is None or type_ in self.types


class Announcement(NamedTuple):
    """A stored declaration. ``age`` is the number of seconds since its latest announcement."""

    declaration: Declaration
    date: datetime
    age: float


def announce(database: Database, declarations: Collection[Declaration], interval: float = 0.0) -> None:
    """Store the declarations, or renew them with one statement. Database errors propagate.

    ``interval`` is the number of seconds until the next call.
    """
    t = database.tables.lease
    rows = set(map(_row_name, declarations))
    date = case((t.c.lease_until < from_now(-REMEMBERED_SECONDS), utc_now()), else_=t.c.last_run_at)
    latest = from_now(max(0.0, interval - _USUAL_INTERVAL_SECONDS))
    # MySQL assigns from left to right, and the date depends on the previous ``lease_until``.
    renew = update(t).where(t.c.name.in_(rows)).ordered_values(("last_run_at", date), ("lease_until", latest))

    def work(connection: Connection) -> None:
        if connection.execute(renew).rowcount < len(rows):
            for stream in {each.stream for each in declarations}:
                _store_new(connection, database.tables, stream, declarations)
            # The new rows need the same ``lease_until``.
            connection.execute(renew)

    database.run_autocommit("announce", work)


def _store_new(connection: Connection, tables: Tables, stream: str, declarations: Collection[Declaration]) -> None:
    """Write each new declaration over a forgotten one if there is one, because no role may delete these rows."""
    t = tables.lease
    stored = read_announcements(connection, tables, stream)
    with_handler = {each for each in last_declarations(stored) if each.handler}
    expired = {each.declaration for each in stored if each.age > REMEMBERED_SECONDS}
    forgotten = expired - with_handler
    new = {each for each in declarations if each.stream == stream} - {each.declaration for each in stored}
    reuse = update(t).where(t.c.lease_until < from_now(-REMEMBERED_SECONDS))
    for declaration in new:
        json = _ENCODER.encode(declaration)
        row = {"name": _row_name(declaration), "progress": json, "last_run_at": utc_now(), "lease_until": utc_now()}
        old_name = _row_name(forgotten.pop()) if forgotten else None
        # Another process may have stored the same declaration.
        with suppress(IntegrityError):
            if old_name is None or not connection.execute(reuse.where(t.c.name == old_name).values(row)).rowcount:
                connection.execute(t.insert().values(row))


def last_declarations(announcements: Sequence[Announcement]) -> list[Declaration]:
    """Return each consumer's declarations that count, or that counted when it was last announced."""
    ages: dict[str, float] = {}
    for declaration, _, age in announcements:
        ages[declaration.name] = min(age, ages.get(declaration.name, age))
    return [each for each, _, age in announcements if age < ages[each.name] + COUNTS_SECONDS]


def read_announcements(
    connection: Connection, tables: Tables, stream: str, max_age: float | None = None
) -> list[Announcement]:
    """Read the declarations of a stream's consumers, optionally only those from the last ``max_age`` seconds."""
    c = tables.lease.c
    age = seconds_since(c.lease_until)
    chosen = select(c.progress, *unconverted(c.last_run_at), age.label("age"))
    chosen = chosen.where(c.name.like(f"{_row_prefix(stream)}%"))
    if max_age is not None:
        chosen = chosen.where(age < max_age)
    rows = connection.execute(chosen.limit(ALL_ROWS), execution_options=OWN_SCHEMA)
    return [
        Announcement(msgspec.json.decode(row.progress, type=Declaration), row.last_run_at, float(row.age))
        for row in rows
    ]


def _row_name(declaration: Declaration) -> str:
    return _row_prefix(declaration.stream) + hashlib.sha256(_ENCODER.encode(declaration)).hexdigest()[:14]


def _row_prefix(stream: str) -> str:
    return f"consumer:{hashlib.sha256(stream.encode()).hexdigest()[:9]}"


class _Reading(NamedTuple):
    declarations: Sequence[Declaration] = ()
    began_at: float = -math.inf


class TypeCache:
    """Tells whether any of the declarations that ``read`` returns has an event's type. Thread-safe.

    A process announces a type before it records it, so a query that begins after an event has arrived finds every
    declaration that matters to it. Only the events that had arrived by then share its answer.
    """

    def __init__(self, read: Callable[[Connection], Sequence[Declaration]]) -> None:
        self._read = read
        self._reading = _Reading()

    def last_answer(self, type_: str) -> bool:
        """Answer from the latest query, however old it is."""
        return any(each.handles(type_) for each in self._reading.declarations)

    def cached(self, type_: str, arrived_at: float) -> bool | None:
        """Return the answer for an event that had arrived by this monotonic time, or None if that needs ``load``."""
        reading = self._reading
        if reading.began_at > max(arrived_at, time.monotonic() - REUSE_SECONDS):
            return any(each.handles(type_) for each in reading.declarations)
        return None

    def load(self, connection: Connection, type_: str) -> bool:
        began_at = time.monotonic()
        declarations = self._read(connection)
        self._reading = _Reading(declarations, began_at)
        return any(each.handles(type_) for each in declarations)

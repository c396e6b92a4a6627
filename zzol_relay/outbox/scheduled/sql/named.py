"""Replace, keep and cancel timers by name.

A name always uses the same row of ``outbox_scheduled``, whose ID is a hash of the channel and the name. That ID is
negative, so the table never generates it. Every change begins with an upsert, which locks only this row whether or
not it exists. An UPDATE of a missing row would take a gap lock, and block other channels.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, bindparam, case, null, select, update
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.database.connections.application.foreign_session import on_latest
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.errors import is_denied, is_missing_column
from zzol_relay.base.database.dialect import unconverted, utc_now
from zzol_relay.base.errors import InvalidEventError, RecordingError, SchemaError
from zzol_relay.outbox.sql.insert_id import keeping_insert_id
from zzol_relay.outbox.sql.prepared import PreparedSql

_ROW_COUNT_OF_UPDATE = 2
"""MySQL's row count for an upsert that changed an existing row."""


def row_id_of(channel: str, name: str) -> int:
    """Return the ID of a name's row. Never change this: ``procedures.sql`` and the stored rows rely on it."""
    digest = hashlib.sha256(f"{channel}\n{name}".encode()).hexdigest()
    return -1 - int(digest[:15], 16)


class NamedTimers:
    """The statements for named timers, which run in the caller's transaction.

    ``due_times`` has the expression for the due time, for each type that ``at`` can have.
    """

    def __init__(self, table: Table, due_times: Mapping[type, ColumnElement[Any]], *, is_sqlite: bool) -> None:
        self._table = table
        self._is_sqlite = is_sqlite
        replacement = _replacement_on_sqlite if is_sqlite else _replacement
        self._replace = {kind: PreparedSql(replacement(table, due)) for kind, due in due_times.items()}
        self._claim = {kind: PreparedSql(replacement(table, due, keeps=True)) for kind, due in due_times.items()}
        is_due = (table.c.due_at <= utc_now()).label("is_due")
        stored = select(*unconverted(*table.c), is_due).where(table.c.id == bindparam("row"))
        self._read = PreparedSql(stored.limit(1).with_for_update())
        self._cancel = PreparedSql(_cancellation_on_sqlite(table) if is_sqlite else _cancellation(table))

    def store(self, connection: Connection, kind: type, values: dict[str, Any], *, replace: bool) -> bool:
        """Store a timer in its name's row, or return False if a waiting one is kept.

        ``kind`` is a key of ``due_times``.
        """
        channel, name = values["channel"], values["name"]
        row = {**values, "id": row_id_of(channel, name)}
        try:
            with self._explaining_errors():
                if not replace:
                    return self._store_unless_waiting(connection, kind, row)
                self._replace[kind].execute(connection, row, on_latest(connection))
                return True
        except IntegrityError as error:
            reason = f"{name!r} in {channel} has the same hash as another waiting timer; use a different name"
            raise InvalidEventError("name", reason) from error

    def _store_unless_waiting(self, connection: Connection, kind: type, row: dict[str, Any]) -> bool:
        # Lock a timer that is kept too, or it could fire before the caller's changes are visible.
        self._claim[kind].execute(connection, row, on_latest(connection))
        # The row count can't tell an inserted row from an unchanged one.
        stored = dict(self._read.execute(connection, {"row": row["id"]}, on_latest(connection)).mappings().one())
        if bytes(stored["event_id"]) == row["event_id"]:
            return True
        is_due = stored.pop("is_due")
        if stored["ended_at"] is None and not is_due:
            return False
        self._replace[kind].execute(connection, row, on_latest(connection))
        if is_due:
            # The scheduler skips locked rows, so steady callers would never let this timer fire. Give it a row that
            # none of them locks.
            del stored["id"], stored["name"]
            with keeping_insert_id(connection):
                bytes_safe(connection).execute(self._table.insert().values(stored))
        return True

    def cancel(self, connection: Connection, channel: str, name: str) -> bool:
        """End the name's timer, and return whether it was waiting."""
        values = {"row": row_id_of(channel, name), "its_channel": channel, "its_name": name}
        with self._explaining_errors():
            if self._is_sqlite:
                return self._cancel.execute(connection, values).rowcount == 1
            result = self._cancel.execute(connection, {**values, "unused": uuid.uuid4().bytes}, on_latest(connection))
        return result.rowcount == _ROW_COUNT_OF_UPDATE

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except StatementError as error:
            # Keep the payload, which is one of the parameters, out of the application's logs.
            error.hide_parameters = True
            if is_missing_column(error):
                raise SchemaError(f"{self._table.name} has no column for names; run 'zzol-relay migrate'") from error
            if is_denied(error):
                raise RecordingError(
                    f"named timers need SELECT, INSERT and UPDATE on all columns of {self._table.name}. Grant them to"
                    " this database user; see docs/reference/grants.md"
                ) from error
            raise


def _replacement(table: Table, due: ColumnElement[Any], *, keeps: bool = False) -> Any:
    insert = mysql.insert(table).values(created_at=utc_now(), due_at=due, ended_at=null(), last_error=null())
    return insert.on_duplicate_key_update(_assignments(table, insert.inserted, keeps))


def _replacement_on_sqlite(table: Table, due: ColumnElement[Any], *, keeps: bool = False) -> Any:
    from sqlalchemy.dialects import sqlite  # "import zzol_relay" need not load it

    insert = sqlite.insert(table).values(created_at=utc_now(), due_at=due)
    return insert.on_conflict_do_update(index_elements=["id"], set_=dict(_assignments(table, insert.excluded, keeps)))


def _assignments(table: Table, new: Any, keeps: bool) -> list[tuple[str, Any]]:
    """Return the assignments that overwrite a row with ``new`` or, with ``keeps``, only check its name.

    If two names have the same hash and the other one's timer is waiting, the channel becomes NULL, which fails the
    statement. That assignment must come first, because MySQL's later assignments see the results of earlier ones.
    """
    c = table.c
    may_replace = c.ended_at.is_not(None) | ((c.channel == new.channel) & (c.name == new.name))
    others = [] if keeps else [(each.name, new[each.name]) for each in c if each.name not in ("id", "channel")]
    return [("channel", case((may_replace, new.channel))), *others]


def _cancellation(table: Table) -> Any:
    """Return an upsert that ends the name's timer. If the name has no row, it inserts one that has already ended."""
    c = table.c
    insert = mysql.insert(table).values(
        id=bindparam("row"),
        event_id=bindparam("unused"),
        channel=bindparam("its_channel"),
        name=bindparam("its_name"),
        stream_key="",
        event_type="",
        schema_version=1,
        payload=b"null",
        occurred_at=utc_now(),
        created_at=utc_now(),
        ended_at=utc_now(),
    )
    is_waiting = _is_waiting(table)
    return insert.on_duplicate_key_update(
        [
            ("due_at", case((is_waiting, null()), else_=c.due_at)),
            ("ended_at", case((is_waiting, utc_now()), else_=c.ended_at)),
        ]
    )


def _cancellation_on_sqlite(table: Table) -> Any:
    waiting = update(table).where(table.c.id == bindparam("row"), _is_waiting(table))
    return waiting.values(due_at=None, ended_at=utc_now())


def _is_waiting(table: Table) -> ColumnElement[bool]:
    c = table.c
    return c.ended_at.is_(None) & (c.channel == bindparam("its_channel")) & (c.name == bindparam("its_name"))

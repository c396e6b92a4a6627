"""Flush a Session before recording, so that a row in an event's data has the values that will be committed.

Flushing first also means that no statement has to run between ``record()`` and the commit.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from sqlalchemy.orm import Session, object_mapper

from zzol_relay.base.database.connections.application.unread_rows import has_unread_rows, refuse_unread_rows
from zzol_relay.base.database.sqlalchemy_private import as_if_flushing, connections_of, is_flushing
from zzol_relay.base.errors import EventError
from zzol_relay.base.events.event import Event
from zzol_relay.base.events.pydantic_models import is_model


def autoflush(session: Session, events: Sequence[Event], encode: Callable[[Event], object]) -> None:
    """Flush, unless autoflush is off. Afterwards, ``encode`` can still read the events' rows, even deleted ones."""
    # record() may be called from a flush listener, and SQLAlchemy doesn't allow nested flushes.
    if not session.autoflush or is_flushing(session):
        return
    deleted = session.deleted
    changed = [*session.new, *session.dirty]
    _refuse_flush_into_stream(session, [*changed, *deleted])
    loaded = []
    if deleted or any(is_model(row) for row in changed):
        for event in events:
            values = list(_values_in(event.data))
            rows = [each for each in values if _is_row(each)]
            # An iterator can be read only once, so it must be left for the caller.
            if any(row in deleted for row in rows) and not any(isinstance(each, Iterator) for each in values):
                # This loads the attributes that the event needs. If it is invalid, the caller will find that out again.
                with session.no_autoflush, suppress(EventError):
                    encode(event)
            loaded += [(row, list(vars(row))) for row in rows if is_model(row)]
    session.flush()
    # The flush expires the columns that the server generates, and Pydantic doesn't load them when it dumps a row.
    for row, names in loaded:
        for name in names:
            getattr(row, name)


def _refuse_flush_into_stream(session: Session, rows: Sequence[object]) -> None:
    """Refuse if the Session would flush these rows on a connection that has unread rows."""
    for connection in connections_of(session) if rows else ():
        if has_unread_rows(connection.connection.dbapi_connection):
            with as_if_flushing(session):
                binds = [session.get_bind(mapper) for mapper in {object_mapper(row).base_mapper for row in rows}]
            if connection in binds or connection.engine in binds:
                refuse_unread_rows(connection.connection.dbapi_connection)


def _values_in(data: object) -> Iterator[Any]:
    """Yield an event's data and everything in it, without looking into ORM objects."""
    seen: set[int] = set()
    waiting: list[Any] = [data]
    while waiting:
        value = waiting.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield value
        if isinstance(value, dict):
            waiting += value.values()
        elif isinstance(value, list | tuple | set | frozenset):
            waiting += value
        elif isinstance(value, msgspec.Struct):
            waiting += msgspec.structs.astuple(value)
        elif is_model(value) and not _is_row(value):
            waiting += vars(value).values()
        elif dataclasses.is_dataclass(value) and not _is_row(value):
            waiting += [getattr(value, field.name, None) for field in dataclasses.fields(value)]
            waiting += getattr(value, "__dict__", {}).values()


def _is_row(value: object) -> bool:
    return "_sa_instance_state" in getattr(value, "__dict__", ())

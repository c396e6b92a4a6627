"""Reads the application's state of a channel, and how many of the channel's events are in it, at one moment."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from sqlalchemy import Connection, Executable, bindparam, select
from sqlalchemy.orm import Session

from zzol_relay.base.database.connections.foreign_session import ensure_level
from zzol_relay.base.database.tables import Tables


class Reading(NamedTuple):
    """``recorded`` is the last sequence of the channel, ``handled`` the last one that the consumer has handled."""

    state: Any
    recorded: int
    handled: int


def read_at_one_moment(
    connection: Connection, tables: Tables, channel: str, consumer: str | None, read: Callable[[Session], Any]
) -> Reading:
    """Read in one transaction. ``connection`` must be new. Close it afterwards, which rolls the transaction back."""
    if connection.dialect.name == "sqlite":
        # Its driver begins no transaction for reads. A savepoint does.
        connection.begin_nested()
    else:
        ensure_level(connection, "REPEATABLE READ")
    recorded = last_recorded(connection, tables, channel)
    handled = None
    if consumer is not None:
        handled = connection.scalar(_select_handled(tables), {"consumer": consumer, "channel": channel})
    with Session(connection) as session:
        return Reading(read(session), recorded, handled or 0)


def last_recorded(connection: Connection, tables: Tables, channel: str) -> int:
    """The last sequence of the channel, or 0."""
    return connection.scalar(_select_recorded(tables), {"channel": channel}) or 0


# Each join runs these, and building a statement takes longer than running it.
@functools.lru_cache(maxsize=8)
def _select_recorded(tables: Tables) -> Executable:
    c = tables.channel.c
    return select(c.last_sequence).where(c.channel == bindparam("channel"))


@functools.lru_cache(maxsize=8)
def _select_handled(tables: Tables) -> Executable:
    c = tables.checkpoint.c
    return select(c.last_sequence).where(c.consumer == bindparam("consumer"), c.channel == bindparam("channel"))

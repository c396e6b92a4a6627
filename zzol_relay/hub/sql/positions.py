"""Read a durable channel's current position within the application's transaction."""

from __future__ import annotations

import functools
from collections.abc import Callable

from sqlalchemy import Connection, Executable, bindparam, select
from sqlalchemy.exc import DBAPIError, UnboundExecutionError
from sqlalchemy.orm import Session, scoped_session

from zzol_relay.base.database.connections.application.borrowed import is_borrowed
from zzol_relay.base.database.connections.application.foreign_session import in_autocommit, qualified_tables
from zzol_relay.base.database.connections.application.isolation_level import try_to_repeat_reads
from zzol_relay.base.database.connections.application.routing import Bind, is_routed
from zzol_relay.base.database.connections.application.unread_rows import refuse_unread_rows
from zzol_relay.base.database.connections.connection import Database, database_identity
from zzol_relay.base.database.connections.errors import is_missing_table
from zzol_relay.base.database.sqlalchemy_private import session_binds
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import ConfigurationError, InvalidEventError, RecordingError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.matched_texts import NOT_DURABLE
from zzol_relay.hub.position import Position


def read_position(
    database: Database,
    target: Session | scoped_session[Session] | Connection,
    channel: str,
    refuse_pending: Callable[[Connection, str], None],
    *,
    is_test: bool,
) -> Position:
    """Implement ``Relay.position``, the Python equivalent of the ``zzol_position`` stored procedure.

    ``refuse_pending`` raises an exception if the transaction has an event in the channel that waits for the commit.
    """
    validate_channel(channel)
    stream, _, key = channel.partition(":")
    if not key:
        raise InvalidEventError("channel", f"{channel!r} has no key, and so no position; write '{channel}:KEY'")
    if isinstance(target, scoped_session):
        target = target()
    connection = _connection_of(database, target)
    refuse_unread_rows(connection.connection.dbapi_connection)
    if in_autocommit(connection):
        raise ConfigurationError(
            "this connection is in AUTOCOMMIT mode, so the position would not match the state that you read. Use a"
            " connection without AUTOCOMMIT"
        )
    refuse_pending(connection, channel)
    if connection.dialect.name == "sqlite":
        # The SQLite driver doesn't begin a transaction for reads, so force one with a savepoint.
        connection.exec_driver_sql("SAVEPOINT zzol_position")
    elif not _keeps_level(target, connection, is_test=is_test) and not try_to_repeat_reads(connection):
        raise RecordingError(
            "this transaction has already begun under READ COMMITTED, so the state might not match the position, and"
            " clients would miss or repeat events. Call position() first in the transaction, or use an engine with"
            ' isolation_level="REPEATABLE READ"'
        )
    statement = _select_position(qualified_tables(database, connection))
    try:
        offset, epoch = connection.execute(statement, {"channel": channel, "stream": stream}).first() or (0, None)
    except DBAPIError as error:
        if is_missing_table(error):
            raise database.not_migrated() from error
        raise
    if epoch is None:
        raise ConfigurationError(
            f"the stream {stream} {NOT_DURABLE}, so the database has no position for it. Start a relay with"
            f" Stream(name={stream!r}, durable=True), or use relay.snapshot()"
        )
    return Position(offset or 0, epoch)


def _keeps_level(target: Session | Connection, connection: Connection, *, is_test: bool) -> bool:
    """Return whether the caller had no say in how the transaction began, or Django's adapter has checked its level."""
    # A consumer guards the connection of its handler by replacing this method.
    is_in_handler = "execute" in vars(connection)
    # Nothing else commits during a test whose fixture rolls back an outer transaction.
    is_in_fixture = is_test and (getattr(target, "bind", None) is connection or connection.in_nested_transaction())
    return is_in_handler or is_in_fixture or is_borrowed(connection)


@functools.lru_cache(maxsize=8)
def _select_position(tables: Tables) -> Executable:
    last = select(tables.channel.c.last_sequence).where(tables.channel.c.channel == bindparam("channel"))
    both = select(last.scalar_subquery(), tables.layout.c.durable_epoch)
    return both.where(tables.layout.c.name == bindparam("stream"))


def _connection_of(database: Database, target: Session | Connection) -> Connection:
    if isinstance(target, Connection):
        return target
    if not isinstance(target, Session):
        raise ConfigurationError(
            f"cannot read a position on {type(target).__name__}. Pass a Session or a Connection. With an AsyncSession,"
            " write 'await relay.aposition(session, channel)'"
        )
    routed = list(session_binds(target).values())
    try:
        # Pass a SELECT, so that a Session that routes reads to a replica reads both the state and the position there.
        bind = target.get_bind(clause=select(database.tables.channel))
    except UnboundExecutionError:
        if not routed:
            raise ConfigurationError("this Session has no engine; use Session(engine)") from None
        bind = routed[0]
    if any(other is not bind for other in routed):
        raise ConfigurationError(
            "this Session uses several engines (binds=...), so the position might not be read in the same transaction"
            " as your state. Use a Session with one engine"
        )
    if is_routed(target) and not routed:
        _require_one_server(database, target, bind)
    return target.connection(bind_arguments={"bind": bind})


def _require_one_server(database: Database, session: Session, first: Bind) -> None:
    """Refuse a Session that switches servers between reads, because the state could come from a lagging replica."""
    second = session.get_bind(clause=select(database.tables.channel))
    if database_identity(second.engine) != database_identity(first.engine):
        raise ConfigurationError(
            "this Session switches servers between reads, so the position might not match your state, and clients"
            " could miss events. Read both with a Session that has one engine, such as Session(engine)"
        )

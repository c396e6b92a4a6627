"""Closes a connection of the application whose statement was interrupted.

The handler of a signal can raise between a statement and its reply. The driver then gives that reply to the next
statement, and so on for as long as the connection lives: an INSERT gets the id of another row, and a COMMIT seems to
succeed before the server has seen it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakSet

from sqlalchemy import Dialect, Engine
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import SQLAlchemyError, StatementError

from zzol_relay.base.database.connections.errors import ConnectionLostError
from zzol_relay.base.database.connections.pools import listen_in_use
from zzol_relay.base.errors import RelayError
from zzol_relay.base.interruptions import is_interruption

_listening: WeakSet[Dialect] = WeakSet()


class OutOfStepError(ConnectionLostError):
    """The reply that the driver has read cannot be that of our statement."""

    def __init__(self) -> None:
        super().__init__(
            "this connection gave the reply to an earlier statement, which an exception has probably interrupted. It"
            " is closed, and its transaction is not saved; roll back, and run the transaction again"
        )


@contextmanager
def discarding_if_interrupted(discard: Callable[[], object]) -> Iterator[None]:
    """Guard our statements: call ``discard`` if the block raises anything but an error of the database or the relay.

    That ends the transaction too, so nobody can commit a sequence without its event.
    """
    try:
        yield
    except BaseException as error:
        if isinstance(error, StatementError) and error.orig is not None and is_interruption(error.orig):
            # SQLAlchemy wraps what is raised while it prepares a statement.
            discard()
            raise error.orig from None
        is_ordinary = isinstance(error, RelayError | SQLAlchemyError) and not isinstance(error, OutOfStepError)
        if not is_ordinary:
            discard()
        raise


def discard_interrupted_connections(engine: Engine) -> None:
    """Also discard connections that are interrupted in the application's own statements and commits.

    By itself, SQLAlchemy does this only for errors that are not an ``Exception``.
    """
    if engine.dialect not in _listening:
        _listening.add(engine.dialect)
        listen_in_use(engine.dialect, "handle_error", _discard_if_interrupted)


def _discard_if_interrupted(context: ExceptionContext) -> None:
    if is_interruption(context.original_exception):
        context.is_disconnect = True
        context.invalidate_pool_on_disconnect = False

"""Whether backends in other languages can still call the stored procedures."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_lock_timeout, is_outage
from zzol_relay.outbox.sql.procedures import Procedures


class FailingCalls(NamedTuple):
    """Why procedure calls fail, and the steps to fix it. ``is_certain`` is False if it is only suspected."""

    found: str
    steps: str
    is_certain: bool


def read_failing_calls(database: Database) -> FailingCalls | None:
    """Check whether calls of the procedures fail.

    None if the procedures are not installed, if this user sees nothing wrong, or if their tables are locked.
    """

    def read(connection: Connection) -> FailingCalls | None:
        with _unless_locked(connection):
            return _check_procedures(Procedures(connection, database.tables))
        return None

    if database.is_sqlite:
        return None
    try:
        return database.run("look at the procedures", read)
    except DBAPIError as error:
        # The rest of the status must not depend on a privilege that only this needs.
        if is_outage(error):
            raise
        return None


def _check_procedures(procedures: Procedures) -> FailingCalls | None:
    if not procedures.streams():
        return None
    if lost := procedures.lost_grants():
        return FailingCalls(lost.found, lost.steps, is_certain=True)
    if warning := procedures.restore_warning():
        return FailingCalls(warning.found, warning.steps, is_certain=False)
    return None


@contextmanager
def _unless_locked(connection: Connection) -> Iterator[None]:
    """Abort the block after waiting 1 s for a table lock. A backup may lock it for much longer."""
    previous_timeout = int(connection.exec_driver_sql("SELECT @@SESSION.lock_wait_timeout").scalar_one())
    connection.exec_driver_sql("SET SESSION lock_wait_timeout = 1")
    try:
        yield
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql(f"SET SESSION lock_wait_timeout = {previous_timeout}")

"""Make a transaction read one state of the database, so that what it reads matches a channel's position."""

from __future__ import annotations

from typing import Any

from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.errors import RecordingError
from zzol_relay.django.databases import borrowed
from zzol_relay.django.private import is_from_test_case

_TRANSACTION_IN_PROGRESS = 1568
_SHOW_ISOLATION_LEVEL = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
_TOO_LATE = (
    "this transaction has already begun under READ COMMITTED, so the state could include events after the position,"
    " which clients would get twice. Call position() first in the outermost atomic() block. With ATOMIC_REQUESTS, mark"
    ' the view with @transaction.non_atomic_requests. Or add "isolation_level": "repeatable read" to OPTIONS'
)


def begin_consistent_read(wrapper: Any) -> None:
    """Switch the open ``atomic()`` block to REPEATABLE READ, or raise ``RecordingError`` if it's too late for that."""
    # A TestCase has begun its transaction long ago, and nothing else commits during a test.
    if wrapper.vendor != "mysql" or is_from_test_case(wrapper.atomic_blocks[0]):
        return
    connection = borrowed(wrapper)
    try:
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    except DBAPIError as error:
        if error_code(error) != _TRANSACTION_IN_PROGRESS:
            raise
        if is_consistent_read(wrapper):
            return
        _, level = connection.exec_driver_sql(_SHOW_ISOLATION_LEVEL).all()[0]
        if level.startswith("READ-"):
            raise RecordingError(_TOO_LATE) from None
    wrapper.on_commit(_marker)


def is_consistent_read(wrapper: Any) -> bool:
    """Return whether ``begin_consistent_read`` was called in the connection's open transaction."""
    return wrapper.in_atomic_block and any(callback is _marker for _, callback, _ in wrapper.run_on_commit)


def _marker() -> None:
    """Do nothing. As a commit callback, this marks a transaction, because Django forgets it when that ends."""

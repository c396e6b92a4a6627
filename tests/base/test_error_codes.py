"""An error that quotes a player's value is classified by its code, not by that value."""

import sqlite3

import pymysql
import pytest
from redis.exceptions import ResponseError
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections import errors
from zzol_relay.base.redis.connections.async_client import checked


@pytest.mark.parametrize(
    ("check", "code", "message"),
    [
        (errors.is_missing_table, 1146, "no such table: player"),
        (errors.is_missing_column, 1054, "no such column: name"),
        (errors.is_missing_savepoint, 1305, "no such savepoint: first"),
        (errors.is_retryable, 1213, "database is locked"),
    ],
)
def test_database_errors(check, code, message):
    def matches(error: Exception) -> bool:
        return check(DBAPIError("", None, error))

    assert matches(pymysql.OperationalError(code, "in any language"))
    assert matches(sqlite3.OperationalError(message))
    assert not matches(pymysql.IntegrityError(1062, f"Duplicate entry '{message}' for key 'PRIMARY'"))
    assert not matches(pymysql.OperationalError(1644, message))
    assert not matches(sqlite3.OperationalError(f"bad JSON path: '{message}'"))


def test_redis_errors():
    assert checked([ResponseError("no such key"), ResponseError("ERR no such key")]) == [None, None]
    with pytest.raises(ResponseError, match="NOPERM"):
        checked([ResponseError("NOPERM User game has no permissions to access the 'user:no such key' key")])

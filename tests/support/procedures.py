"""A backend that knows only SQL."""

from typing import Any

import pymysql
from sqlalchemy import URL


def connect(url: URL, **options: Any) -> Any:
    """A connection of the bare driver."""
    return pymysql.connect(**url.translate_connect_args(username="user"), read_timeout=30, **options)


def run(connection: Any, statement: str, *values: Any) -> Any:
    """Run a statement. Returns the first value of its result, if it has one."""
    with connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return (cursor.fetchone() or [None])[0]


def call(connection: Any, channel: str | None = "room:A", type: str | None = "t", data: Any = "0") -> None:
    run(connection, "CALL zzol_record(%s, %s, %s)", channel, type, data)


def commit_one(url: URL, channel: str = "room:A", data: str = "0") -> None:
    with connect(url) as connection:
        call(connection, channel, data=data)
        connection.commit()

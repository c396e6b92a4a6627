"""SQL functions and column types that differ between MySQL, MariaDB and SQLite.

All times come from the database's clock and are in UTC, regardless of the session's time zone. They are therefore
unaffected by clock skew between processes.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable
from typing import Any

from sqlalchemy import BigInteger, Column, ColumnElement, DateTime, Float, Integer, LargeBinary, String, func, literal
from sqlalchemy.dialects import mysql
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement
from sqlalchemy.types import TypeEngine

ALL_ROWS = 2**63 - 1
"""The LIMIT of a query on the application's connection, whose ``sql_select_limit`` would otherwise cut off rows."""
VARYING = "[0-9a-f]{8}-[-0-9a-f]{27}|[0-9]+"
"""Matches the parts of an error message that are ignored when grouping errors: UUIDs and numbers."""
SQLITE_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "crc32": lambda text: zlib.crc32((text or "").encode()),
    "regexp_replace": lambda text, pattern, by: re.sub(pattern, by, text),
}
"""Python implementations of MySQL functions that SQLite lacks."""


class utc_now(FunctionElement[Any]):  # noqa: N801 - reads as SQL
    """The current time."""

    type = DateTime()
    inherit_cache = True


class utc_after(FunctionElement[Any]):  # noqa: N801
    """The current time plus a number of microseconds, which may be negative."""

    type = DateTime()
    inherit_cache = True


class seconds_since(FunctionElement[Any]):  # noqa: N801
    """Seconds from the given time until now, as a float."""

    type = Float()
    inherit_cache = True


def from_now(seconds: float) -> utc_after:
    """Return a SQL expression for the current time plus ``seconds``, which may be negative."""
    return utc_after(literal(round(seconds * 1e6)))


def error_group(error: Any) -> Any:
    """Return a SQL expression that hashes an error message, ignoring the parts that match ``VARYING``."""
    return func.crc32(func.regexp_replace(func.coalesce(error, ""), VARYING, ""))


@compiles(utc_now)
def _now(element: utc_now, compiler: Any, **kw: Any) -> str:
    return "UTC_TIMESTAMP(6)"


@compiles(utc_now, "sqlite")
def _now_sqlite(element: utc_now, compiler: Any, **kw: Any) -> str:
    return "(strftime('%Y-%m-%d %H:%M:%f', 'now') || '000')"


@compiles(utc_after)
def _after(element: utc_after, compiler: Any, **kw: Any) -> str:
    return f"(UTC_TIMESTAMP(6) + INTERVAL {compiler.process(element.clauses, **kw)} MICROSECOND)"


@compiles(utc_after, "sqlite")
def _after_sqlite(element: utc_after, compiler: Any, **kw: Any) -> str:
    micros = compiler.process(element.clauses, **kw)
    return f"(strftime('%Y-%m-%d %H:%M:%f', 'now', (({micros}) / 1000000.0) || ' seconds') || '000')"


@compiles(seconds_since)
def _since(element: seconds_since, compiler: Any, **kw: Any) -> str:
    return f"(TIMESTAMPDIFF(MICROSECOND, {compiler.process(element.clauses, **kw)}, UTC_TIMESTAMP(6)) / 1e6)"


@compiles(seconds_since, "sqlite")
def _since_sqlite(element: seconds_since, compiler: Any, **kw: Any) -> str:
    return f"((julianday('now') - julianday({compiler.process(element.clauses, **kw)})) * 86400.0)"


def big_id() -> TypeEngine[int]:
    """A 64-bit key. On SQLite it is an INTEGER, the only type that auto-increments there."""
    return BigInteger().with_variant(Integer(), "sqlite")


def utc_datetime() -> TypeEngine[Any]:
    """A timestamp with microsecond precision."""
    return DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")


def ascii_name(length: int) -> TypeEngine[str]:
    """An ASCII name, compared byte by byte."""
    text = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return String(length).with_variant(text, "mysql", "mariadb")


def fixed_ascii(length: int) -> TypeEngine[str]:
    """ASCII text that always takes ``length`` bytes."""
    text = mysql.CHAR(length, charset="ascii", collation="ascii_bin")
    return String(length).with_variant(text, "mysql", "mariadb")


def unicode_name(length: int) -> TypeEngine[str]:
    """Unicode text, compared byte by byte regardless of the server's default character set."""
    text = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return String(length).with_variant(text, "mysql", "mariadb")


def blob() -> TypeEngine[bytes]:
    """Binary data of up to 16 MiB. MySQL's plain BLOB holds only 64 KiB."""
    return LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mysql", "mariadb")


def uuid_bytes() -> TypeEngine[bytes]:
    """A UUID as 16 bytes."""
    return LargeBinary(16).with_variant(mysql.BINARY(16), "mysql", "mariadb")


def unconverted(*columns: Column[Any]) -> list[ColumnElement[Any]]:
    """Prepare columns for a query on the application's connection.

    Django's SQLite connections parse the values of DATETIME columns, and SQLAlchemy then fails to parse them again. An
    expression has no declared type, so the driver leaves it alone.
    """
    return [func.coalesce(each, each).label(each.name) if isinstance(each.type, DateTime) else each for each in columns]

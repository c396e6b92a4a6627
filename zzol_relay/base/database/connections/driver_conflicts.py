"""Warns if PyMySQL 1.2, which this package brings along, breaks the application's own asyncio driver.

The checks inspect the installed code and not its version, so a release with a fix ends the warning. They never raise:
an application may work without the calls that fail.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.database")


def warn_of_driver_conflicts(engine: Engine | AsyncEngine | str) -> None:
    """Log what is going to fail on the application's engine. This does not connect."""
    if isinstance(engine, str) or engine.url.get_driver_name() not in ("aiomysql", "asyncmy"):
        return
    # The checks read private names, which another release may not have.
    with suppress(Exception):
        if engine.pool._pre_ping and _ping_fails(engine.dialect):
            _log.warning(
                'the installed PyMySQL breaks pool_pre_ping of your AsyncEngine, so queries fail with "ping() missing'
                " 1 required positional argument\"; install 'PyMySQL<1.2', or SQLAlchemy 2.0.50 or later"
            )
    with suppress(Exception):
        if engine.dialect.driver == "aiomysql" and _aiomysql_cannot_escape():
            _log.warning(
                "the installed PyMySQL breaks aiomysql, so arecord() and other queries with parameters can fail with a"
                " TypeError; install 'PyMySQL<1.2'"
            )


def _ping_fails(dialect: Any) -> bool:
    """SQLAlchemy omits the argument of ``ping`` if PyMySQL needs none, but older asyncio adapters require it."""
    module = sys.modules[f"sqlalchemy.dialects.mysql.{dialect.driver}"]
    adapter = getattr(module, f"AsyncAdapt_{dialect.driver}_connection")
    reconnect = inspect.signature(adapter.ping).parameters["reconnect"]
    return reconnect.default is reconnect.empty and not dialect._send_false_to_ping


def _aiomysql_cannot_escape() -> bool:
    """aiomysql escapes parameters with internal functions of PyMySQL."""
    connection = SimpleNamespace(_charset="utf8mb4")
    try:
        for value in (1, b"1"):
            sys.modules["aiomysql"].Connection.escape(connection, value)
    except TypeError:
        return True
    return False

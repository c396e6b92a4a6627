"""The differences between SQLAlchemy 2.0 and 2.1."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import sqlalchemy

from zzol_relay.base.errors import ConfigurationError

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

__all__ = ["await_", "connect_arguments", "session_binds", "sqlite_url"]

_IS_2_0 = sqlalchemy.__version__.startswith("2.0.")

if not TYPE_CHECKING and _IS_2_0:
    from sqlalchemy.util.concurrency import await_only as await_
else:
    from sqlalchemy.util.concurrency import await_


def session_binds(session: Session) -> Mapping[Any, sqlalchemy.Engine | sqlalchemy.Connection]:
    """The session's binds for single models and tables. They are private in 2.0."""
    binds: Mapping[Any, Any] = getattr(session, "_Session__binds" if _IS_2_0 else "binds")
    return binds


def sqlite_url(path: Path) -> str:
    """The URL of this file. 2.0 does not escape the path, so it would open another file if that contains "?"."""
    url = sqlalchemy.URL.create("sqlite", database=str(path)).render_as_string()
    if sqlalchemy.make_url(url).database != str(path):
        raise ConfigurationError(f"SQLAlchemy 2.0 cannot name the SQLite file {path}; choose a folder without '?'")
    return url


def connect_arguments(engine: sqlalchemy.Engine) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """What the engine passes to its driver. SQLAlchemy keeps this only in the closure of the pool's creator."""
    closure = inspect.getclosurevars(engine.pool._creator).nonlocals
    # A patch release of 2.0 renamed the variable.
    arguments = closure["cargs_tup"] if "cargs_tup" in closure else closure["cargs"]
    return arguments, closure["cparams"]

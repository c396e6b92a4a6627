"""The differences between SQLAlchemy 2.0 and 2.1."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import sqlalchemy

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

__all__ = ["await_", "connect_arguments", "session_binds"]

_IS_2_0 = sqlalchemy.__version__.startswith("2.0.")

if not TYPE_CHECKING and _IS_2_0:
    from sqlalchemy.util.concurrency import await_only as await_
else:
    from sqlalchemy.util.concurrency import await_


def session_binds(session: Session) -> Mapping[Any, sqlalchemy.Engine | sqlalchemy.Connection]:
    """The session's binds for single models and tables. They are private in 2.0."""
    binds: Mapping[Any, Any] = getattr(session, "_Session__binds" if _IS_2_0 else "binds")
    return binds


def connect_arguments(engine: sqlalchemy.Engine) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """What the engine passes to its driver. SQLAlchemy keeps this only in the closure of the pool's creator."""
    closure = inspect.getclosurevars(engine.pool._creator).nonlocals
    # A patch release of 2.0 renamed the variable.
    arguments = closure["cargs_tup"] if "cargs_tup" in closure else closure["cargs"]
    return arguments, closure["cparams"]

"""The differences between SQLAlchemy 2.0 and 2.1."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import sqlalchemy

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

__all__ = ["await_", "session_binds"]

_IS_2_0 = sqlalchemy.__version__.startswith("2.0.")

if not TYPE_CHECKING and _IS_2_0:
    from sqlalchemy.util.concurrency import await_only as await_
else:
    from sqlalchemy.util.concurrency import await_


def session_binds(session: Session) -> Mapping[Any, sqlalchemy.Engine | sqlalchemy.Connection]:
    """The session's binds for single models and tables. They are private in 2.0."""
    binds: Mapping[Any, Any] = getattr(session, "_Session__binds" if _IS_2_0 else "binds")
    return binds

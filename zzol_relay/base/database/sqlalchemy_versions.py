"""The differences between SQLAlchemy 2.0 and 2.1."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import sqlalchemy

from zzol_relay.base.errors import ConfigurationError

__all__ = ["CLOSES_ASYNC_CURSORS", "await_", "sqlite_url"]

_VERSION = tuple(map(int, re.findall(r"\d+", sqlalchemy.__version__)[:3]))
_IS_2_0 = _VERSION < (2, 1)
CLOSES_ASYNC_CURSORS = _VERSION >= (2, 0, 44)
"""Whether a result closes its async driver's cursor, which makes the driver read the rest of the reply."""

if not TYPE_CHECKING and _IS_2_0:
    from sqlalchemy.util.concurrency import await_only as await_
else:
    from sqlalchemy.util.concurrency import await_


def sqlite_url(path: Path) -> str:
    """Return the URL of a SQLite file.

    SQLAlchemy 2.0 doesn't escape the path, so a "?" would make it open the wrong file. Such a path is rejected on 2.0.
    """
    url = sqlalchemy.URL.create("sqlite", database=str(path)).render_as_string()
    if sqlalchemy.make_url(url).database != str(path):
        raise ConfigurationError(f"SQLAlchemy 2.0 cannot name the SQLite file {path}; choose a folder without '?'")
    return url

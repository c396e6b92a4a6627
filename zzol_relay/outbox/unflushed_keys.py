"""Refuse a channel or timer name that seems to have been built from an unflushed ORM object.

Generated keys and foreign keys are None until the Session flushes, which leads to names like ``room:None``. The flush
in ``record()`` comes too late, because the caller has already read the key.
"""

from __future__ import annotations

import re

from sqlalchemy.orm import Session

from zzol_relay.base.database.sqlalchemy_private import is_flushing
from zzol_relay.base.errors import InvalidEventError

_NONE = re.compile(r"(?<![A-Za-z])None(?![A-Za-z])")


def is_made_from_none(name: str) -> bool:
    """Return whether the name contains the word None, as in ``room:None``."""
    return "None" in name and _NONE.search(name) is not None


def has_unflushed_objects(session: Session) -> bool:
    # A flush listener can see objects that already have their keys but are still in session.new.
    return bool(session.new or session.dirty) and not is_flushing(session)


def refuse_unflushed_key(session: Session, name: str, field: str = "channel") -> None:
    """Raise ``InvalidEventError`` if the name seems to contain an unflushed key. Call this before the flush."""
    if is_made_from_none(name) and has_unflushed_objects(session):
        raise InvalidEventError(
            field,
            f"{name!r} contains None, and the Session has unflushed objects. Call session.flush() before you read a"
            " generated key or a foreign key. If None is really part of the name, flush before you record",
        )

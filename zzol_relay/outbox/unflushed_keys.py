"""Warns once per event type if its recipient was read from an object that the Session has not flushed yet.

Until the flush, a generated key or a foreign key is None. Our own flush comes too late, because the caller has read it.
"""

from __future__ import annotations

import re

from sqlalchemy.orm import Session

from zzol_relay.base.database.sqlalchemy_private import is_flushing
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.recorder")

_NONE = re.compile(r"(?<![A-Za-z])None(?![A-Za-z])")
_MAX_WARNED_TYPES = 1000
"""Further types get no warning. An application may build its types from data."""

_warned_types: set[str] = set()


def is_made_from_none(name: str) -> bool:
    """Whether this is a name such as ``room:None``."""
    return "None" in name and _NONE.search(name) is not None


def has_unflushed_objects(session: Session) -> bool:
    # During a flush, the objects have their keys, and still count as new.
    return bool(session.new or session.dirty) and not is_flushing(session)


def warn_of_channel(session: Session, channel: str, event_type: str) -> None:
    """Call this before the flush."""
    if not is_made_from_none(channel) or not has_unflushed_objects(session):
        return
    if event_type in _warned_types or len(_warned_types) >= _MAX_WARNED_TYPES:
        return
    _warned_types.add(event_type)
    _log.warning(
        "an event's channel has None in its name, while its Session has unflushed objects. If the name is made from a"
        " generated key or a foreign key, call session.flush() before you read that key",
        extra={"event_type": event_type},
    )

"""Warn, once per event type, if a channel name seems to have been built from an unflushed ORM object.

Generated keys and foreign keys are None until the Session flushes, which leads to names like ``room:None``. The flush
in ``record()`` comes too late, because the caller has already read the key.
"""

from __future__ import annotations

import re

from sqlalchemy.orm import Session

from zzol_relay.base.database.sqlalchemy_private import is_flushing
from zzol_relay.base.log import Once, get_logger

_log = get_logger("zzol_relay.recorder")

_NONE = re.compile(r"(?<![A-Za-z])None(?![A-Za-z])")
_MAX_WARNED_TYPES = 1000
"""Stop warning after this many event types, since an application may generate types dynamically."""

_once = Once(limit=_MAX_WARNED_TYPES)


def is_made_from_none(name: str) -> bool:
    """Return whether the name contains the word None, as in ``room:None``."""
    return "None" in name and _NONE.search(name) is not None


def has_unflushed_objects(session: Session) -> bool:
    # A flush listener can see objects that already have their keys but are still in session.new.
    return bool(session.new or session.dirty) and not is_flushing(session)


def warn_of_channel(session: Session, channel: str, event_type: str) -> None:
    """Warn if the channel name seems to contain an unflushed key. Call this before flushing the Session."""
    if not is_made_from_none(channel) or not has_unflushed_objects(session):
        return
    if not _once.is_first(event_type):
        return
    _log.warning(
        "an event's channel has None in its name, while its Session has unflushed objects. If the name is made from a"
        " generated key or a foreign key, call session.flush() before you read that key",
        extra={"event_type": event_type},
    )

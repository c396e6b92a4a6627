"""Warn, once per event name, if a recipient may have been read from an unflushed object.

An unflushed object's generated keys are None, and Socket.IO treats a recipient of None as a broadcast. The check must
run before the emitter flushes the session.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy.orm import Session

from zzol_relay.app.adapters import log
from zzol_relay.base.log import Once
from zzol_relay.outbox.unflushed_keys import has_unflushed_objects, is_made_from_none
from zzol_relay.socketio.commands import Command, Emit

_MAX_WARNED_NAMES = 1000
"""Stop warning after this many event names. This bounds memory if an application generates names dynamically."""

_once = Once(limit=_MAX_WARNED_NAMES)


def has_none_as_recipient(options: Mapping[str, Any]) -> bool:
    """Return whether the caller passed ``to`` or ``room``, but only with the value None."""
    given = [options[name] for name in ("to", "room") if name in options]
    return bool(given) and all(recipient is None for recipient in given)


def has_room_made_from_none(command: Command) -> bool:
    """Return whether the command names a room such as ``user:None``."""
    rooms = (command.rooms or []) if isinstance(command, Emit) else [command.room]
    return any(isinstance(room, str) and is_made_from_none(room) for room in rooms)


def warn_if_unflushed(session: Session, name: str) -> None:
    if not has_unflushed_objects(session) or not _once.is_first(name):
        return
    log.warning(
        "an emitter's recipient is None or has None in its name, while the Session has unflushed objects. The wrong"
        " clients, or all, may get the event. If the recipient is a generated key or a foreign key, call"
        " session.flush() before you read that key. For a broadcast, leave out to= and room=",
        extra={"event_name": name},
    )

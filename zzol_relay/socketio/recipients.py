"""Refuse recipients that were probably read from an unflushed object, whose generated keys are still None."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy.orm import Session

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.outbox.unflushed_keys import refuse_unflushed_key
from zzol_relay.socketio.commands import Command, Emit


def with_one_recipient(options: Mapping[str, Any]) -> dict[str, Any]:
    """Keep either ``to`` or ``room``. Raise ``InvalidEventError`` if the caller has passed them only as None.

    Socket.IO would treat None as a broadcast.
    """
    given = [name for name in ("to", "room") if name in options]
    others = {name: value for name, value in options.items() if name not in given}
    for name in given:
        if options[name] is not None:
            return others | {name: options[name]}
    if given:
        raise InvalidEventError(
            given[0],
            "the recipient is None. Call session.flush() before you read a generated key or a foreign key. For the"
            " default recipients, leave out to= and room=",
        )
    return others


def refuse_unflushed_rooms(session: Session, command: Command) -> None:
    """Raise ``InvalidEventError`` for a room such as ``user:None``. Call this before the session is flushed."""
    rooms = (command.rooms or []) if isinstance(command, Emit) else [command.room]
    for room in rooms:
        if isinstance(room, str):
            refuse_unflushed_key(session, room)

"""Records an emitter's commands in a Session. ``outbox/pending_emits.py`` follows them to its commit."""

from __future__ import annotations

import uuid

import msgspec
from sqlalchemy.orm import Session

from zzol_relay.app import Relay
from zzol_relay.app.adapters import DEFAULT_KEY
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.event import Event
from zzol_relay.outbox.pending_emits import track_emit
from zzol_relay.socketio.commands import Command
from zzol_relay.socketio.local_delivery import Prepare
from zzol_relay.socketio.recipients import has_room_made_from_none, warn_if_unflushed

Key = str | int | uuid.UUID | None


def record_command(
    relay: Relay,
    session: Session,
    command: Command,
    *,
    stream: str,
    key: Key,
    name: str | None = None,
    local: Prepare | None,
) -> None:
    """Record the command. With ``local``, only check it, and let the commit deliver it."""
    if not isinstance(key, Key):
        # The text of another object may differ each time, and each text would be a channel.
        raise InvalidEventError("key", f"pass a str, an int or a UUID, such as game.id, not {type(key).__name__}")
    data = msgspec.to_builtins(command)
    channel = f"{stream}:{DEFAULT_KEY if key is None else key}"
    outgoing = Event(channel, data["type"], data)
    name = str(name or outgoing.type)
    if has_room_made_from_none(command):
        warn_if_unflushed(session, name)
    deliver = None
    if local is None:
        relay.record_at_commit(session, outgoing)
    else:
        deliver = local(relay, outgoing, session)
    track_emit(session, name, deliver)

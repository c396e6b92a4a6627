"""Record an emitter's commands in a Session.

A warning is logged if the Session is closed without a commit or rollback. In tests, the commit delivers the commands
directly.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Callable

import msgspec
from sqlalchemy.orm import Session

from zzol_relay.app import Relay
from zzol_relay.app.adapters import DEFAULT_KEY
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.event import Event
from zzol_relay.base.log import Once, get_logger
from zzol_relay.outbox.sessions import call_at_end
from zzol_relay.socketio.commands import Command
from zzol_relay.socketio.local_delivery import Prepare
from zzol_relay.socketio.recipients import refuse_unflushed_rooms

Key = str | int | uuid.UUID | None

_log = get_logger("zzol_relay.adapter")

_MAX_WARNED_NAMES = 1000
"""Stop warning after this many event names. This bounds memory if an application generates names dynamically."""

_once = Once(limit=_MAX_WARNED_NAMES)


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
    """Record the command. If ``local`` is given, validate it instead, and deliver it directly on commit."""
    if not isinstance(key, Key):
        # Other objects may have an unstable string form, which would create a new channel for each call.
        raise InvalidEventError("key", f"pass a str, an int or a UUID, such as game.id, not {type(key).__name__}")
    data = msgspec.to_builtins(command)
    channel = f"{stream}:{DEFAULT_KEY if key is None else key}"
    outgoing = Event(channel, data["type"], data)
    name = str(name or outgoing.type)
    refuse_unflushed_rooms(session, command)
    deliver = None
    if local is None:
        relay.record(session, outgoing)
    else:
        deliver = local(relay, outgoing, session)
    call_at_end(session, functools.partial(_at_end, name, deliver))


def _at_end(name: str, deliver: Callable[[], object] | None, committed: bool) -> None:
    if not committed:
        _warn(name)
    elif deliver is not None:
        deliver()


def _warn(name: str) -> None:
    if not _once.is_first(name):
        return
    _log.warning(
        "a Session was closed without a commit, so its emit is not sent; call the emitter before session.commit(),"
        " or keep Socket.IO's own call if nothing is saved. If the request has failed, this is harmless",
        extra={"event_name": name},
    )

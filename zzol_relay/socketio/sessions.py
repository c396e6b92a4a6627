"""Records an emitter's commands in a Session, and follows them to the end of its transaction.

If the Session is closed without a commit or a rollback, it warns. In tests, the commit itself delivers the commands.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.app import Relay
from zzol_relay.app.adapters import DEFAULT_KEY, log
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.event import Event
from zzol_relay.socketio.commands import Command

Key = str | int | uuid.UUID | None

_STATE = "_zzol_relay_emits"
"""An attribute of a Session. The application would see a key in ``Session.info``."""
_MAX_WARNED_NAMES = 1000
"""Further names get no warning. An application may build its names from data."""

_warned_names: set[str] = set()


class _Pending(NamedTuple):
    name: str
    deliver: Callable[[], object] | None


@dataclasses.dataclass(slots=True)
class _Transaction:
    pending: dict[SessionTransaction | None, list[_Pending]] = dataclasses.field(default_factory=dict)
    """By the innermost savepoint that was open."""
    is_committed: bool = False


def record_command(
    relay: Relay,
    session: Session,
    command: Command,
    *,
    stream: str,
    key: Key,
    name: str | None = None,
    deliver: Callable[[], object] | None,
) -> None:
    """Record the command. With ``deliver``, only check it, and call that function after the commit."""
    if not isinstance(key, Key):
        # The text of another object may differ each time, and each text would be a channel.
        raise InvalidEventError("key", f"pass a str, an int or a UUID, such as game.id, not {type(key).__name__}")
    data = msgspec.to_builtins(command)
    channel = f"{stream}:{DEFAULT_KEY if key is None else key}"
    outgoing = Event(channel, data["type"], data)
    if deliver is None:
        relay.record_at_commit(session, outgoing)
    else:
        process_of(relay).outbox.recorder.dry_run(outgoing, session)
    _track(session, [_Pending(str(name or outgoing.type), deliver)])


def _track(session: Session, pending: list[_Pending]) -> None:
    state: _Transaction = vars(session).setdefault(_STATE, _Transaction())
    state.pending.setdefault(session.get_nested_transaction(), []).extend(pending)


def _warn(name: str) -> None:
    if name in _warned_names or len(_warned_names) >= _MAX_WARNED_NAMES:
        return
    _warned_names.add(name)
    log.warning(
        "a Session was closed without a commit, so its emit is not sent; call the emitter before session.commit(),"
        " or keep Socket.IO's own call if nothing is saved. If the request has failed, this is harmless",
        extra={"event_name": name},
    )


def _state_of(session: Session) -> _Transaction | None:
    return vars(session).get(_STATE)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    state = _state_of(session)
    if state is not None and not session.in_nested_transaction():
        state.is_committed = True


@event.listens_for(Session, "after_rollback")
def _after_rollback(session: Session) -> None:
    state = _state_of(session)
    if state is not None:
        state.pending.pop(session.get_nested_transaction(), None)


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    state = _state_of(session)
    if state is None:
        return
    if transaction.parent is not None:
        # The commands of a released savepoint now belong to the transaction around it.
        _track(session, state.pending.pop(transaction, []))
        return
    del vars(session)[_STATE]
    for name, deliver in state.pending.get(None, ()):
        if not state.is_committed:
            _warn(name)
        elif deliver is not None:
            deliver()

"""Follows the commands of a Socket.IO emitter to the end of their Session's transaction.

If the Session is closed without a commit or a rollback, it warns. In tests, the commit itself delivers the commands.
``import zzol_relay`` loads this module, because a Session that is committing allows no new listeners.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.adapter")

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


def track_emit(session: Session, name: str, deliver: Callable[[], object] | None) -> None:
    """Track one command. ``deliver`` is called if it commits."""
    _track(session, [_Pending(name, deliver)])


def _track(session: Session, pending: list[_Pending]) -> None:
    state: _Transaction = vars(session).setdefault(_STATE, _Transaction())
    state.pending.setdefault(session.get_nested_transaction(), []).extend(pending)


def _warn(name: str) -> None:
    if name in _warned_names or len(_warned_names) >= _MAX_WARNED_NAMES:
        return
    _warned_names.add(name)
    _log.warning(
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

"""The base class of a handler's session, which passes the session's operations to its ``guard``."""

from __future__ import annotations

import functools
from typing import Any, TypeVar

from sqlalchemy import Connection, event
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from zzol_relay.base.errors import RelayError
from zzol_relay.consumers.transactions.gate import State
from zzol_relay.consumers.transactions.guard import SessionGuard

T = TypeVar("T")

_SESSION_METHODS = (
    "execute", "scalar", "scalars", "flush", "connection", "close", "reset", "invalidate",
    "bulk_save_objects", "bulk_insert_mappings", "bulk_update_mappings",
)  # fmt: skip
"""The methods through which a session reaches its connections. Others, such as ``get``, call one of these."""


class GuardedSession(Session):
    """Comes after the application's session class in the MRO, so it also sees that class's ``super()`` calls."""

    _zzol_relay_guard: SessionGuard | None = None

    def begin(self, nested: bool = False) -> SessionTransaction:
        guard = self._zzol_relay_guard
        if guard is None:
            return super().begin(nested)
        transaction: SessionTransaction = guard.use_session(self._zzol_relay_begin, guard, nested)
        return transaction

    def _zzol_relay_begin(self, guard: SessionGuard, nested: bool) -> SessionTransaction:
        if nested and guard.gate.state is State.RETIRED:
            # Otherwise the transaction around the savepoint would look explicit, although nobody commits it.
            self.connection()
        return super().begin(nested)

    def merge(self, instance: T, **options: Any) -> T:
        merged = super().merge(instance, **options)
        guard = self._zzol_relay_guard
        if guard is not None and guard.gate.caller() is not guard.gate.owner and self.is_modified(merged):
            try:
                guard.check_write()
            except RelayError:
                self.expunge(merged)
                raise
        return merged


def _guard_method(name: str, *, is_write: bool = False) -> None:
    @functools.wraps(getattr(Session, name))
    def method(self: GuardedSession, /, *arguments: Any, **keywords: Any) -> Any:
        operation = getattr(super(GuardedSession, self), name)
        guard = self._zzol_relay_guard
        if guard is None:
            return operation(*arguments, **keywords)
        if is_write:
            guard.check_write()
        return guard.use_session(operation, *arguments, **keywords)

    setattr(GuardedSession, name, method)


for _name in _SESSION_METHODS:
    _guard_method(_name)
_guard_method("delete", is_write=True)
# New in SQLAlchemy 2.1.
if hasattr(Session, "delete_all"):
    _guard_method("delete_all", is_write=True)


@event.listens_for(GuardedSession, "after_begin", insert=True)
def _after_begin(session: GuardedSession, transaction: SessionTransaction, connection: Connection) -> None:
    if session._zzol_relay_guard is not None and not transaction.nested:
        session._zzol_relay_guard.on_begin(connection)


@event.listens_for(GuardedSession, "before_attach", raw=True)
def _before_attach(session: GuardedSession, state: InstanceState[Any]) -> None:
    # Attaching a stored object without changes is how an application loads its remaining attributes.
    if session._zzol_relay_guard is not None and (state.key is None or state.modified):
        session._zzol_relay_guard.check_write()

"""Lets the recorder write in Django's transaction, and tells it how that transaction ends.

``transaction.on_commit()`` would not do. Django runs those hooks although the server has rolled back after a deadlock
that the application caught, and skips them if an earlier hook raises. So, while a transaction has events, we stand in
for ``commit()`` and ``rollback()`` of its connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.db import connections
from sqlalchemy.exc import DBAPIError

from zzol_relay.core.errors import RecordingError, SchemaError
from zzol_relay.django.config import in_tests
from zzol_relay.django.databases import borrowed, django_error
from zzol_relay.django.relays import running_relay
from zzol_relay.outbox.recorder import Recorder
from zzol_relay.outbox.transactions import OpenTransaction

__all__ = ["commit_in_test", "joined", "statements"]

_KEY = "zzol_relay_transaction"


@contextmanager
def statements(alias: str) -> Iterator[Any]:
    """Django's connection, which must be in an atomic block. Errors of the database come out as with the ORM."""
    wrapper = connections[alias]
    if not _in_own_block(wrapper):
        raise RecordingError(_no_transaction(alias))
    wrapper.validate_thread_sharing()
    wrapper.validate_no_broken_transaction()
    try:
        yield wrapper
    except DBAPIError as error:
        # As after Model.save(): the server may have rolled back, so the block must not commit what follows.
        wrapper.needs_rollback = True
        wrapper.rollback_exc = django_error(wrapper, error)
        raise wrapper.rollback_exc from error.orig
    except SchemaError as error:
        first = "" if apps.is_installed("zzol_relay.django") else 'add "zzol_relay.django" to INSTALLED_APPS, and '
        raise SchemaError(
            f"the relay's tables are not in the database {alias!r}; {first}run 'manage.py migrate --database {alias}'"
        ) from error.__cause__


def joined(wrapper: Any, recorder: Recorder) -> OpenTransaction:
    """What ``recorder`` has recorded in the open transaction of this connection."""
    watch: _Watch | None = vars(wrapper).get(_KEY)
    if watch is None or watch.recorder is not recorder or not watch.is_connected:
        watch = _Watch(wrapper, recorder)
        vars(wrapper).update({_KEY: watch, "commit": watch.commit, "rollback": watch.rollback})
    return watch.recorded


def commit_in_test(wrapper: Any) -> None:
    """``TestCase`` never commits. Report the events that would be committed by now without its transaction."""
    watch: _Watch | None = vars(wrapper).get(_KEY)
    if watch is not None and wrapper.in_atomic_block and not wrapper.needs_rollback and not _in_own_block(wrapper):
        watch.end()
        watch.check()
        watch.recorded.on_commit(watch.recorded.events, True)


class _Watch:
    """Waits for the end of one transaction."""

    def __init__(self, wrapper: Any, recorder: Recorder) -> None:
        self._wrapper = wrapper
        self._driver_connection = wrapper.connection
        self.recorder = recorder
        self.recorded = recorder.join(borrowed(wrapper))

    @property
    def is_connected(self) -> bool:
        """False if Django has closed the connection, which ends its transaction too."""
        return self._wrapper.connection is self._driver_connection and not self._wrapper.closed_in_transaction

    def commit(self) -> None:
        self._wrapper.validate_no_atomic_block()
        self.end()
        self.check()
        self._wrapper.commit()
        if self._wrapper.vendor == "sqlite":
            running_relay(self._wrapper.alias)
        if self.recorded.events:
            self.recorded.on_commit(self.recorded.events, False)

    def rollback(self) -> None:
        self._wrapper.validate_no_atomic_block()
        self.end()
        self._wrapper.rollback()

    def check(self) -> None:
        if not self.is_connected:
            self.recorded.events = []
            return
        try:
            self.recorded.check(self.recorded.connection)
        except DBAPIError as error:
            raise django_error(self._wrapper, error) from error.orig

    def end(self) -> None:
        for name in (_KEY, "commit", "rollback"):
            vars(self._wrapper).pop(name, None)


def _in_own_block(wrapper: Any) -> bool:
    """The blocks of ``TestCase`` do not count: code that relies on them would fail outside of tests."""
    return bool(wrapper.in_atomic_block and not wrapper.atomic_blocks[-1]._from_testcase)


def _no_transaction(alias: str) -> str:
    using = "" if alias == "default" else f"using={alias!r}"
    return (
        f"no transaction is open in the database {alias!r}, so the event would not be saved together with your data."
        f" Put both into 'with transaction.atomic({using}):'; in async code, into a function that you call with"
        " sync_to_async(). For an event that belongs to no change, use publish()"
        + (". The transaction of a TestCase does not count" if in_tests() else "")
    )

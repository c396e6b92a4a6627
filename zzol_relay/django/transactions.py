"""Let the recorder (the outbox writer) join Django's transaction, and notify it of the commit or rollback.

While tracking a transaction, we override its connection's ``commit()`` and ``rollback()`` methods. Django has no
pre-commit hook, and ``transaction.on_commit()`` callbacks aren't reliable enough:

- They run even if the server rolled back after a deadlock that the application caught.
- They are skipped if an earlier callback raises an exception.
- They don't run with ``AUTOCOMMIT = False``.

A ``TestCase`` never commits, so the end of the application's outermost ``atomic()`` block counts as the commit there.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any

from django import db
from django.apps import apps
from django.db import connections
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.application.unread_rows import refuse_unread_rows
from zzol_relay.base.errors import RecordingError, SchemaError
from zzol_relay.base.interruptions import is_interruption
from zzol_relay.django.databases import borrowed, django_error, refuse_in_test_server
from zzol_relay.django.private import in_tests, is_from_test_case
from zzol_relay.django.relays import running_relay
from zzol_relay.outbox.recorder import Recorder
from zzol_relay.outbox.transactions import OpenTransaction

_KEY = "zzol_relay_transaction"


@contextmanager
def atomic_connection(alias: str) -> Iterator[Any]:
    """Yield Django's connection, which must be inside ``atomic()``, and translate database errors as the ORM does."""
    wrapper = connections[alias]
    if not in_application_atomic(wrapper):
        raise RecordingError(_no_transaction(alias))
    wrapper.validate_thread_sharing()
    wrapper.validate_no_broken_transaction()
    try:
        refuse_unread_rows(wrapper.connection)
        yield wrapper
    except DBAPIError as error:
        # Mark the block for rollback, as a failed Model.save() does. The server may already have rolled back, so later
        # statements must not be committed.
        wrapper.needs_rollback = True
        wrapper.rollback_exc = django_error(wrapper, error)
        raise wrapper.rollback_exc from error.orig
    except SchemaError as error:
        raise _not_migrated(alias) from error.__cause__


def _not_migrated(alias: str) -> SchemaError:
    first = "" if apps.is_installed("zzol_relay.django") else 'add "zzol_relay.django" to INSTALLED_APPS, and '
    return SchemaError(
        f"the relay's tables are not in the database {alias!r}; {first}run 'manage.py migrate --database {alias}'"
    )


def join_transaction(wrapper: Any, recorder: Recorder) -> OpenTransaction:
    """Return the recorder's state for this connection's open transaction, joining the transaction if necessary."""
    refuse_in_test_server(wrapper.alias)
    return _tracker_for(wrapper).join(recorder)


def refuse_position(wrapper: Any, channel: str) -> None:
    """Raise ``RecordingError`` if the open transaction has an event in the channel that waits for the commit."""
    commit_in_test(wrapper)
    tracker: _TransactionTracker | None = vars(wrapper).get(_KEY)
    if tracker is not None and tracker.is_connected:
        for recorded in tracker.recorded.values():
            recorded.refuse_position(channel)


def after_commit(wrapper: Any, callback: Callable[[list[Any]], None], item: Hashable) -> None:
    """Call ``callback([item, ...])`` when this connection commits, or immediately if no transaction is open.

    Items for the same callback are batched into one call. The callback must not raise exceptions. Rolling back a
    savepoint doesn't remove an item.
    """
    is_manual = wrapper.connection is not None and not wrapper.autocommit and not wrapper.in_atomic_block
    if is_manual or _outermost_application_atomic(wrapper) is not None:
        _tracker_for(wrapper).callbacks.setdefault(callback, {})[item] = None
    else:
        callback([item])


def defer_in_test(wrapper: Any, callback: Callable[[], None]) -> None:
    """Call ``callback`` when the application's transaction commits, unless an enclosing savepoint is rolled back."""
    _tracker_for(wrapper).defer(callback)


def discard_deferred(wrapper: Any) -> None:
    """Forget the open transaction's ``defer_in_test`` callbacks, after a rollback that Django doesn't know of."""
    if _KEY in vars(wrapper):
        vars(wrapper)[_KEY].deferred.clear()


def waits_for_commit(wrapper: Any) -> bool:
    """Return whether the connection's open transaction has recorded events or pending ``after_commit`` callbacks."""
    return _KEY in vars(wrapper)


def commit_in_test(wrapper: Any) -> None:
    """In a ``TestCase``, simulate a commit if the application's outermost ``atomic()`` block has ended."""
    tracker: _TransactionTracker | None = vars(wrapper).get(_KEY)
    if tracker is not None:
        tracker.commit_in_test()


def _tracker_for(wrapper: Any) -> _TransactionTracker:
    commit_in_test(wrapper)
    tracker: _TransactionTracker | None = vars(wrapper).get(_KEY)
    if tracker is None or not tracker.is_connected:
        tracker = _TransactionTracker(wrapper)
    return tracker


class _TransactionTracker:
    """Intercepts one transaction's commit or rollback. ``callbacks`` maps each callback to an ordered set of items."""

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._driver_connection = wrapper.connection
        self.recorded: dict[Recorder, OpenTransaction] = {}
        """There is more than one only if the relay was replaced during the transaction."""
        self.callbacks: dict[Callable[[list[Any]], None], dict[Hashable, None]] = {}
        self.deferred: list[Callable[[], None]] = []
        self._deferred_before: dict[str, int] = {}
        """For each savepoint, how many callbacks were deferred before it."""
        is_in_test_case = wrapper.in_atomic_block and is_from_test_case(wrapper.atomic_blocks[0])
        self._atomic_in_test = _outermost_application_atomic(wrapper) if is_in_test_case else None
        self._overrides: dict[str, Any] = {_KEY: self, "commit": self._commit, "rollback": self._rollback}
        if is_in_test_case:
            self._overrides |= {"savepoint": self._begin_atomic, "savepoint_commit": self._end_atomic}
        vars(wrapper).update(self._overrides)

    @property
    def is_connected(self) -> bool:
        """False if Django has closed the connection, which ends its transaction too."""
        return self._wrapper.connection is self._driver_connection and not self._wrapper.closed_in_transaction

    def join(self, recorder: Recorder) -> OpenTransaction:
        if recorder not in self.recorded:
            self.recorded[recorder] = recorder.join(borrowed(self._wrapper), self._wrapper.close)
            self.recorded[recorder].not_migrated = functools.partial(_not_migrated, self._wrapper.alias)
        return self.recorded[recorder]

    def defer(self, callback: Callable[[], None]) -> None:
        self.deferred.append(callback)
        self._overrides |= {"savepoint": self._begin_atomic, "savepoint_rollback": self._roll_back_atomic}
        vars(self._wrapper).update(self._overrides)

    def commit_in_test(self) -> None:
        has_ended = self._atomic_in_test is not None and self._atomic_in_test not in self._wrapper.atomic_blocks
        if has_ended and not self._wrapper.needs_rollback:
            self._end()
            self._finish()
            self._report(outer=True)

    def _commit(self) -> None:
        self._wrapper.validate_no_atomic_block()
        try:
            self._finish_and_commit()
        except BaseException as error:
            if is_interruption(error):
                # Close the connection, or Django would keep using it with the reply to COMMIT possibly still unread.
                self._wrapper.close()
            raise
        if self.recorded and self._wrapper.vendor == "sqlite":
            running_relay(self._wrapper.alias)
        self._report(outer=False)

    def _finish_and_commit(self) -> None:
        self._end()
        try:
            self._finish()
        except BaseException:
            # Roll back explicitly, because atomic() only does so if commit() raises a DatabaseError. After any other
            # exception it re-enables autocommit, which would commit the transaction.
            self._abort()
            raise
        self._wrapper.commit()

    def _rollback(self) -> None:
        self._wrapper.validate_no_atomic_block()
        self._end()
        self._wrapper.rollback()

    def _begin_atomic(self) -> Any:
        # If the previous block had no savepoint, no hook ran when it ended, so check for that now.
        self.commit_in_test()
        savepoint_id = type(self._wrapper).savepoint(self._wrapper)
        self._deferred_before[savepoint_id] = len(self.deferred)
        return savepoint_id

    def _roll_back_atomic(self, savepoint_id: str) -> None:
        del self.deferred[self._deferred_before.get(savepoint_id, 0) :]
        type(self._wrapper).savepoint_rollback(self._wrapper, savepoint_id)

    def _end_atomic(self, savepoint_id: str) -> None:
        """Override ``savepoint_commit``. Django also calls this after it has rolled back to the savepoint."""
        self.commit_in_test()
        type(self._wrapper).savepoint_commit(self._wrapper, savepoint_id)

    def _finish(self) -> None:
        if not self.is_connected:
            self.recorded = {}
        try:
            for recorded in self.recorded.values():
                recorded.finish()
        except DBAPIError as error:
            raise django_error(self._wrapper, error) from error.orig

    def _abort(self) -> None:
        try:
            self._wrapper.rollback()
        except db.Error:
            self._wrapper.close()

    def _report(self, *, outer: bool) -> None:
        for recorded in self.recorded.values():
            recorded.report_commit(recorded.events, outer=outer)
        for callback, items in self.callbacks.items():
            callback(list(items))
        for deferred in self.deferred:
            deferred()

    def _end(self) -> None:
        for name in self._overrides:
            vars(self._wrapper).pop(name, None)


def in_application_atomic(wrapper: Any) -> bool:
    """Return whether the application has opened an ``atomic()`` block.

    Blocks opened by ``TestCase`` don't count, because code that relied on them would fail in production.
    """
    return bool(wrapper.in_atomic_block and not is_from_test_case(wrapper.atomic_blocks[-1]))


def _outermost_application_atomic(wrapper: Any) -> object | None:
    if not in_application_atomic(wrapper):
        return None
    outermost: object = None
    for block in reversed(wrapper.atomic_blocks):
        if is_from_test_case(block):
            break
        outermost = block
    return outermost


def _no_transaction(alias: str) -> str:
    using = "" if alias == "default" else f"using={alias!r}"
    return (
        f"no transaction is open in the database {alias!r}, so the event would not be saved together with your data."
        f" Put both into 'with transaction.atomic({using}):'; in async code, into a function that you call with"
        " sync_to_async(). For an event that belongs to no change, use publish()"
        + (". The transaction of a TestCase does not count" if in_tests() else "")
    )

"""For the tests of a Django project: see which events it has recorded. You need no Redis."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from django.db import connections

from zzol_relay.core.events import Event
from zzol_relay.django.config import alias_of, configs
from zzol_relay.django.relays import get_relay
from zzol_relay.django.transactions import commit_in_test
from zzol_relay.outbox.recorder import RecordingListener
from zzol_relay.testing.recorded import RecordedEvents, listening

__all__ = ["recorded_events"]


@contextmanager
def recorded_events(using: str | None = None) -> Iterator[RecordedEvents]:
    """The events that are recorded within the block, on any thread, in the database ``using`` or in all::

        with recorded_events() as events:
            self.client.post("/rooms/", {"host": "ann"})
        events.committed.one(type="created", data={"host": "ann"})

    In a ``TestCase``, ``committed`` has the events whose outermost ``atomic()`` block has succeeded.
    """
    events = _Events()
    with ExitStack() as stack:
        for alias in configs() if using is None else [alias_of(using)]:
            listener = RecordingListener(partial(events._add_from, alias), events._commit)
            stack.enter_context(listening(get_relay(alias), listener))
        stack.callback(events._connections.clear)
        stack.callback(events._look)
        yield events


class _Events(RecordedEvents):
    """Nothing tells us when a block ends inside the transaction of a ``TestCase``. So look when the test asks."""

    def __init__(self) -> None:
        super().__init__()
        self._connections: set[Any] = set()

    def _add_from(self, alias: str, events: Sequence[Event]) -> None:
        self._add(events)
        # Keep the connection itself: an async test asks on another thread, which has other connections.
        wrapper: Any = connections[alias]
        if wrapper.in_atomic_block and wrapper.atomic_blocks[0]._from_testcase:
            self._connections.add(wrapper)

    def _look(self) -> None:
        for wrapper in tuple(self._connections):
            commit_in_test(wrapper)

    def _filtered(self, wanted: Callable[[Event], object]) -> RecordedEvents:
        self._look()
        return super()._filtered(wanted)

    def __repr__(self) -> str:
        self._look()
        return super().__repr__()

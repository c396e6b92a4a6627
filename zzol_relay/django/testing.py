"""Test helpers that inspect a Django project's events, run its consumers and advance time. They don't need Redis."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from django.db import connections

from zzol_relay.app import Relay
from zzol_relay.base.events.event import Event
from zzol_relay.django.config import alias_of, configs
from zzol_relay.django.data import to_json_values
from zzol_relay.django.events import publish_listeners
from zzol_relay.django.inline import pass_time, run_consumers
from zzol_relay.django.private import is_from_test_case
from zzol_relay.django.relays import get_relay, relay_listeners
from zzol_relay.django.transactions import commit_in_test
from zzol_relay.testing.recorded import RecordedEvents, listening

__all__ = ["ProjectEvents", "pass_time", "recorded_events", "run_consumers"]


@contextmanager
def recorded_events(using: str | None = None) -> Iterator[ProjectEvents]:
    """Capture the events that are recorded within this block, on any thread.

    All databases are included unless you select one with ``using``::

        with recorded_events() as events:
            self.client.post("/rooms/", {"host": "ann"})
        events.committed.one(type="created", data={"host": "ann"})

    In a ``TestCase``, which never commits, ``committed`` contains the events whose outermost ``atomic()`` block has
    succeeded.
    """
    events = ProjectEvents()
    aliases = list(configs()) if using is None else [alias_of(using)]

    def published(alias: str, event: Event) -> None:
        if alias in aliases:
            events.published._add([event], get_relay(alias), to_json_values)
            events.published._commit([event], outer=False)

    def listen(alias: str, relay: Relay) -> None:
        if alias in aliases:
            listener = events._listener(relay, partial(events._add_from, alias), to_json_values)
            listeners.enter_context(listening(relay, listener))

    with ExitStack() as listeners, ExitStack() as stack:
        publish_listeners.append(published)
        stack.callback(publish_listeners.remove, published)
        for alias in aliases:
            listen(alias, get_relay(alias))
        # override_settings() and flush replace the relays.
        relay_listeners.append(listen)
        stack.callback(relay_listeners.remove, listen)
        stack.callback(events._connections.clear)
        stack.callback(events._detect_commits)
        yield events


class ProjectEvents(RecordedEvents):
    """The events captured by ``recorded_events``.

    Attributes:
        published: The direct events sent with ``publish`` and ``apublish``.
    """

    def __init__(self) -> None:
        super().__init__()
        self.published = RecordedEvents()
        self._connections: set[Any] = set()

    def _add_from(self, alias: str, events: Sequence[Event]) -> None:
        self._add(events, get_relay(alias), to_json_values)
        # Store the connection rather than its alias, because an async test inspects the events from another thread,
        # which has different connections.
        wrapper: Any = connections[alias]
        if wrapper.in_atomic_block and is_from_test_case(wrapper.atomic_blocks[0]):
            self._connections.add(wrapper)

    def _detect_commits(self) -> None:
        """Detect finished blocks on demand. In a ``TestCase``, no hook runs when a block without a savepoint ends."""
        for wrapper in tuple(self._connections):
            commit_in_test(wrapper)

    def _all_timers(self) -> RecordedEvents:
        self._detect_commits()
        return super()._all_timers()

    def _filtered(self, wanted: Callable[[Event], object]) -> RecordedEvents:
        self._detect_commits()
        return super()._filtered(wanted)

    def __repr__(self) -> str:
        self._detect_commits()
        return super().__repr__()

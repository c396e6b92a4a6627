"""Publish events on demand in a test, and read them back from the streams."""

from __future__ import annotations

import dataclasses
import functools
import sys
import time
import unittest
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from zzol_relay.app import Relay
from zzol_relay.app.forks import detect_fork
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.parsing.times import Duration, to_timeout
from zzol_relay.base.errors import UnknownStreamError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import Event
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.telemetry import DeadLettered, Published, PublishFailed, TelemetryEvent
from zzol_relay.operations.redis.diagnostics import read_entries
from zzol_relay.outbox.recorder import RecordingListener
from zzol_relay.testing.clock import running_clock
from zzol_relay.testing.recorded import RecordedEvents, listening
from zzol_relay.testing.sql import read_unpublished_count

_log = get_logger("zzol_relay")

_TEST_RUNNERS = ("pytest", "doctest", "behave", "robot")


def run_relay_once(relay: Relay, *, timeout: Duration = 5.0) -> list[Entry]:
    """Publish all committed events on the calling thread, and return the new stream entries in order.

    You don't need to start the relay. Events in a transaction that your fixture will roll back are never committed, so
    they aren't published. Raises ``AssertionError``, with the reason, if events are still unpublished after ``timeout``
    seconds.
    """
    with running_clock():
        process_of(relay).reopen()
        return _publish_all(relay, to_timeout("timeout", timeout))


def _publish_all(relay: Relay, timeout: float) -> list[Entry]:
    published: list[uuid.UUID] = []
    errors: list[str] = []

    def observe(event: TelemetryEvent) -> None:
        if isinstance(event, Published):
            published.extend(event.event_ids)
        elif isinstance(event, PublishFailed | DeadLettered):
            errors.append(event.error)

    process_of(relay).observers.add(observe)
    try:
        deadline = time.monotonic() + timeout
        while waiting := _run_and_count(relay):
            if time.monotonic() >= deadline:
                if relay.circuit == "open":
                    errors.append("Redis cannot be reached")
                reason = errors[-1] if errors else "another process has claimed these events or earlier ones"
                raise AssertionError(f"{waiting} events are still unpublished after {timeout:g} s: {reason}")
            time.sleep(0.005)
    finally:
        process_of(relay).observers.remove(observe)
    ranges = []
    for event_id in published:
        record = relay.events.find(event_id)
        if record is not None and record.stream_entry_id:
            ranges.append((record.stream_key, record.stream_entry_id, record.stream_entry_id))
    return read_entries(relay.settings, ranges)


def _run_and_count(relay: Relay) -> int:
    relay.run_once()
    return count_unpublished(relay)


def count_unpublished(relay: Relay) -> int:
    detect_fork()
    return read_unpublished_count(process_of(relay).database)


def stream_entries(relay: Relay, stream: str) -> list[Entry]:
    """Return all entries in one of the relay's streams, preserving the order within each channel.

    Raises ``UnknownStreamError`` if the relay has no such stream, or ``BrokerUnavailableError`` if Redis doesn't
    respond.
    """
    if stream not in relay.streams:
        raise UnknownStreamError(stream, tuple(relay.streams))
    keys = stream_keys(relay.settings.key_prefix, stream, relay.streams[stream].shards)
    entries = read_entries(relay.settings, [(key, "-", "+") for key in keys])
    return sorted(entries, key=lambda entry: entry_order(entry.id))


@contextmanager
def publish_uncommitted_for_tests(relay: Relay) -> Iterator[None]:
    """Within the block, publish events when a Session commits inside an outer transaction.

    The events are in their streams by the time the Session's ``commit()`` returns. If Redis refuses an event,
    ``commit()`` raises ``BrokerError``, because the event won't be retried.
    """
    warn_outside_tests()
    recorded = RecordedEvents()

    def committed(events: Sequence[Event], outer: bool) -> None:
        if not outer:
            return
        process_of(relay).reopen()
        # Take the data from the copies made at recording time, but the order and sequence numbers from the commit.
        copies = {event.event_id: event for event in recorded}
        for event in events:
            if event.event_id in copies:
                relay.publish_sync(dataclasses.replace(copies[event.event_id], sequence=event.sequence), once=True)

    with listening(relay, RecordingListener(recorded._add, committed)):
        yield


def warn_outside_tests() -> None:
    has_runner = any(name in sys.modules for name in _TEST_RUNNERS)
    if not has_runner and not _has_tests(unittest.TestCase):
        _warn_once()


def _has_tests(case: type[object]) -> bool:
    """Return whether ``case`` or any of its subclasses is defined outside unittest.

    Checking that unittest is imported wouldn't be enough, because many libraries import it.
    """
    is_of_unittest = case.__module__.startswith("unittest.")
    return not is_of_unittest or any(_has_tests(each) for each in case.__subclasses__())


@functools.cache
def _warn_once() -> None:
    _log.warning(
        "publish_uncommitted_for_tests seems to be used outside a test; after a rollback, readers will have received"
        " events that were never committed, and can skip real ones"
    )

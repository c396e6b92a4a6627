"""What Django code calls to record and publish events. ``using`` is the alias of a database that has an outbox.

To *record* is to insert into the outbox. ``publish`` bypasses it and writes straight to Redis. A *position* is a
client's cursor in a channel. A *durable* stream takes positions from the outbox, so they survive data loss in Redis.
"""

from __future__ import annotations

import dataclasses
import sys
import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from zzol_relay.app.internals import process_of
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.interrupted import discarding_if_interrupted
from zzol_relay.base.errors import BrokerUnavailableError, ConfigurationError, InvalidEventError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.event import Event, event_of
from zzol_relay.django.config import SETTING, alias_of, configs
from zzol_relay.django.data import plain
from zzol_relay.django.databases import borrowed
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import event_types, running_relay
from zzol_relay.django.replicas import warn_of_replica_reads
from zzol_relay.django.transactions import joined, statements
from zzol_relay.hub.sql.positions import Position
from zzol_relay.outbox.recorder import listed_events

_publishers = ThreadPool("publish", 16)
_NO_ENTRY = "0-0"
"""What ``publish`` returns in a test that has no Redis."""

publish_listeners: list[Callable[[str, Event], None]] = []
"""``testing`` adds functions that get the alias of the outbox, and each event of ``publish``."""


def record(
    channel: str | Event,
    type: str = "",
    data: Any = None,
    *,
    at: datetime | timedelta | None = None,
    using: str | None = None,
) -> Event:
    """Record an event in the open ``transaction.atomic()`` block. It is published when the transaction commits.

    ``data`` is anything that ``DjangoJSONEncoder`` accepts. To set more fields, pass an ``Event`` in place of the
    channel. ``at`` schedules the event for a time, or after a delay. Returns the event with its id, time and sequence.

    If the transaction or its savepoint is rolled back, nothing is published. Raises ``RecordingError`` outside a
    transaction, and ``EventError`` for an invalid event. After those, you can go on using the transaction.
    """
    event = _event(channel, type, data)
    alias = alias_of(using, event.stream)
    if isinstance(at, datetime) and not settings.USE_TZ and timezone.is_naive(at):
        at = timezone.make_aware(at, timezone.get_default_timezone())
    with statements(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        if at is not None:
            return recorder.schedule(joined(wrapper, recorder), event, at)
        return recorder.record_all(joined(wrapper, recorder), (event,))[0]


def record_all(events: Iterable[Event], *, using: str | None = None) -> list[Event]:
    """Record several events, or none of them if one is invalid.

    Use it for events of several channels: single calls of ``record()`` could deadlock with another transaction.
    """
    input_events = [_event(event, "", None) for event in listed_events(events)]
    if not input_events:
        return []
    alias = alias_of(using, input_events[0].stream)
    with statements(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.record_all(joined(wrapper, recorder), input_events)


def record_at_commit(channel: str | Event, type: str = "", data: Any = None, *, using: str | None = None) -> Event:
    """Like ``record``, but the event goes to the outbox as the last step of the transaction. Use it in receivers.

    The channels are locked only at the commit, after your own rows and in sorted order, so they cannot deadlock with
    those rows. The event is checked now, and keeps the data that it has now. It is dropped if its block is rolled back.
    Returns the event with its id and time. It has no sequence yet, and you cannot give it one.
    """
    event = _event(channel, type, data)
    alias = alias_of(using, event.stream)
    with statements(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.record_at_commit(joined(wrapper, recorder), event)


def cancel(event_id: uuid.UUID | str | None, *, using: str | None = None) -> bool:
    """Cancel a scheduled event in the open ``transaction.atomic()`` block. False if it does not wait any more."""
    alias = alias_of(using)
    with statements(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.cancel(joined(wrapper, recorder), event_id)


def position(channel: str, *, using: str | None = None) -> Position:
    """Return a durable channel's position. Call it first in the atomic block that reads the channel's state."""
    stream = str(channel).partition(":")[0]
    alias = alias_of(using, stream)
    with statements(alias) as wrapper:
        relay = running_relay(alias)
        warn_of_replica_reads(alias, "position")
        connection = borrowed(wrapper)
        try:
            with discarding_if_interrupted(wrapper.close):
                return relay.position(connection, channel)
        except ConfigurationError as error:
            if "is not durable" not in str(error):
                raise
            # The relay advises Stream(...) and relay.snapshot(), which a Django project does not use.
            raise ConfigurationError(
                f"the stream {stream} is not durable, so the database has no position for it. In {SETTING}, write"
                f' "streams": {{"{stream}": {{"durable": True}}}}, and restart your server'
            ) from None


def publish(
    channel: str | Event,
    type: str = "",
    data: Any = None,
    *,
    once: bool = False,
    latest: str | None = None,
    using: str | None = None,
) -> str:
    """Publish an event that belongs to no database change, at once. Returns its entry id in the stream.

    A rollback does not take it back. ``Relay.publish`` explains ``once``, ``latest`` and the errors.
    """
    return _publish(_event(channel, type, data, latest), once, using)


async def apublish(
    channel: str | Event,
    type: str = "",
    data: Any = None,
    *,
    once: bool = False,
    latest: str | None = None,
    using: str | None = None,
) -> str:
    """Like ``publish``, for async code. It does not block the event loop."""
    # Not relay.publish(), which belongs to one event loop: under WSGI, each async view has its own.
    return await _publishers.run(_publish, _event(channel, type, data, latest), once, using)


def _publish(event: Event, once: bool, using: str | None) -> str:
    alias = alias_of(using, event.stream)
    try:
        entry_id = running_relay(alias).publish_sync(event, once=once)
    except BrokerUnavailableError:
        is_test_without_relay = in_tests() and not configs()[alias].autostart
        if not is_test_without_relay:
            raise
        entry_id = _NO_ENTRY
    notify_published(alias, event)
    return entry_id


def notify_published(alias: str, event: Event) -> None:
    for listener in tuple(publish_listeners):
        listener(alias, event)


def _event(channel: str | Event, type: str, data: Any, latest: str | None = None) -> Event:
    event = event_of(channel, type, data, latest)
    if not isinstance(event, Event) or not isinstance(event.channel, str):
        raise InvalidEventError("channel", "pass a channel such as 'room:ABCD', or an Event")
    return dataclasses.replace(event, data=_plain_data_of(event))


def _plain_data_of(event: Event) -> Any:
    """The event's data as plain JSON values.

    Fields of an ORM object or a subclass that the declared model lacks are removed here: the relay sees only a dict.
    """
    data = plain(event.data)
    if event.stream not in event_types.events or data == event.data:
        return data
    # Safe to suppress: the relay checks the event again, and rejects it after its other checks.
    with suppress(InvalidEventError):
        text = encode_data(data, sys.maxsize)
        pruned = event_types.check(event, text)
        if pruned != text:
            return event_types.decoded(event, pruned)
    return data

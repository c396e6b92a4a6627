"""What Django code calls to record and publish events. ``using`` is the alias of a database that has an outbox."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.utils import timezone

from zzol_relay.core.errors import InvalidEventError
from zzol_relay.core.events import Event, event_of
from zzol_relay.database.outbox.positions import Position
from zzol_relay.django.config import alias_of
from zzol_relay.django.data import plain
from zzol_relay.django.databases import borrowed
from zzol_relay.django.relays import running_relay
from zzol_relay.django.transactions import joined, statements

__all__ = ["cancel", "position", "publish", "record", "record_all"]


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
        recorder = running_relay(alias)._process.outbox.recorder
        if at is not None:
            return recorder.schedule(joined(wrapper, recorder), event, at)
        return recorder.record_all(joined(wrapper, recorder), (event,))[0]


def record_all(events: Iterable[Event], *, using: str | None = None) -> list[Event]:
    """Record several events, or none of them if one is invalid.

    Use it for events of several channels: single calls of ``record()`` could deadlock with another transaction.
    """
    given = [_event(event, "", None) for event in events]
    if not given:
        return []
    alias = alias_of(using, given[0].stream)
    with statements(alias) as wrapper:
        recorder = running_relay(alias)._process.outbox.recorder
        return recorder.record_all(joined(wrapper, recorder), given)


def cancel(event_id: uuid.UUID | str, *, using: str | None = None) -> bool:
    """Cancel a scheduled event in the open ``transaction.atomic()`` block. False if it does not wait any more."""
    alias = alias_of(using)
    with statements(alias) as wrapper:
        recorder = running_relay(alias)._process.outbox.recorder
        return recorder.cancel(joined(wrapper, recorder), event_id)


def position(channel: str, *, using: str | None = None) -> Position:
    """Where a channel of a durable stream stands. Call it first in the atomic block that reads the channel's state."""
    alias = alias_of(using, str(channel).partition(":")[0])
    with statements(alias) as wrapper:
        return running_relay(alias).position(borrowed(wrapper), channel)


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
    event = _event(channel, type, data, latest)
    return running_relay(alias_of(using, event.stream)).publish_sync(event, once=once)


def _event(channel: str | Event, type: str, data: Any, latest: str | None = None) -> Event:
    event = event_of(channel, type, plain(data), latest)
    if not isinstance(event, Event) or not isinstance(event.channel, str):
        raise InvalidEventError("channel", "pass a channel such as 'room:ABCD', or an Event")
    return dataclasses.replace(event, data=plain(event.data)) if event is channel else event

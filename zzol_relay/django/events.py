"""The Django API for recording and publishing events. ``using`` is the alias of a database that has an outbox.

To *record* is to insert into the outbox. ``publish`` bypasses it and writes straight to Redis. A *position* is a
client's cursor in a channel. A *durable* stream takes positions from the outbox, so they survive data loss in Redis.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from importlib import import_module
from typing import Any, Literal, overload

from django.conf import settings
from django.utils import timezone

from zzol_relay.app.internals import process_of
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.application.interrupted import discarding_if_interrupted
from zzol_relay.base.errors import BrokerUnavailableError, ConfigurationError, InvalidEventError
from zzol_relay.base.events.event import Event, event_of
from zzol_relay.base.matched_texts import NOT_DURABLE
from zzol_relay.django.config import SETTING, alias_of, configs
from zzol_relay.django.consistent_reads import begin_consistent_read
from zzol_relay.django.data import to_json_values, without_lazy_text
from zzol_relay.django.databases import borrowed
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import event_types, get_relay, running_relay
from zzol_relay.django.replicas import install_router
from zzol_relay.django.transactions import atomic_connection, join_transaction, refuse_position
from zzol_relay.hub.position import Position
from zzol_relay.outbox.recorder import listed_events

_publishers = ThreadPool("publish", 16)
_NO_ENTRY = "0-0"
"""The placeholder entry ID that ``publish`` returns in tests when Redis is unavailable."""

publish_listeners: list[Callable[[str, Event], None]] = []
"""Callbacks registered by ``testing``. They are called with the database alias and each direct event."""


@overload
def record(
    channel: str | Event, type: str = "", data: Any = None, *,
    at: datetime | timedelta | str | None = None, name: str | None = None, replace: Literal[True] = True,
    using: str | None = None,
) -> Event: ...  # fmt: skip
@overload
def record(
    channel: str | Event, type: str = "", data: Any = None, *,
    at: datetime | timedelta | str | None = None, name: str | None = None, replace: bool,
    using: str | None = None,
) -> Event | None: ...  # fmt: skip
def record(
    channel: str | Event,
    type: str = "",
    data: Any = None,
    *,
    at: datetime | timedelta | str | None = None,
    name: str | None = None,
    replace: bool = True,
    using: str | None = None,
) -> Event | None:
    """Record an event in the current ``transaction.atomic()`` block, to be published when the transaction commits.

    ``data`` can be anything that ``DjangoJSONEncoder`` accepts. To set more fields, pass an ``Event`` instead of the
    channel. To schedule the event, pass a time or a delay as ``at``. Returns the event with its ID and timestamp. Its
    channel is locked and its ``sequence`` assigned only at the commit, so you can call this anywhere in the block.

    A scheduled event with a ``name`` replaces the channel's waiting event of that name. With ``replace=False``, the
    waiting event is kept instead, and the result is None.

    If the transaction or an enclosing savepoint is rolled back, the event isn't published. Raises ``RecordingError``
    outside a transaction, and ``EventError`` if the event is invalid. The transaction remains usable after these
    errors.
    """
    event = _event(channel, type, data)
    alias = alias_of(using, event.stream)
    if isinstance(at, datetime) and not settings.USE_TZ and timezone.is_naive(at):
        at = timezone.make_aware(at, timezone.get_default_timezone())
    with atomic_connection(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        if at is not None or name is not None or not replace:
            return recorder.schedule(join_transaction(wrapper, recorder), event, at, name, replace=replace)
        return recorder.record_all(join_transaction(wrapper, recorder), (event,))[0]


def record_all(events: Iterable[Event], *, using: str | None = None) -> list[Event]:
    """Record several events at once. If any event is invalid, none are recorded."""
    input_events = [_event(event, "", None) for event in listed_events(events)]
    if not input_events:
        return []
    alias = alias_of(using, input_events[0].stream)
    with atomic_connection(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.record_all(join_transaction(wrapper, recorder), input_events)


def record_now(channel: str | Event, type: str = "", data: Any = None, *, using: str | None = None) -> Event:
    """Like ``record``, but lock the channel and assign the event's sequence number now instead of at the commit.

    Use this only if you need the number or the lock inside the transaction. The channel stays locked until the commit,
    so any lock that you take afterward can cause a deadlock.
    """
    event = _event(channel, type, data)
    alias = alias_of(using, event.stream)
    with atomic_connection(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.record_all(join_transaction(wrapper, recorder), (event,), now=True)[0]


def cancel(
    event_id: uuid.UUID | str | None = None,
    *,
    channel: str | None = None,
    name: str | None = None,
    using: str | None = None,
) -> bool:
    """Cancel a scheduled event in the current ``transaction.atomic()`` block, by its ID or by its channel and name.

    ``using`` defaults to the database of the channel's stream or, for an ID, to the first database in ``ZZOL_RELAY``.
    Returns False if the event isn't waiting in that database.
    """
    alias = alias_of(using, channel.partition(":")[0] if isinstance(channel, str) else None)
    with atomic_connection(alias) as wrapper:
        recorder = process_of(running_relay(alias)).outbox.recorder
        return recorder.cancel(join_transaction(wrapper, recorder), event_id, channel, name)


def now(*, using: str | None = None) -> datetime:
    """Return the current time in UTC, or the test clock's time in tests. See ``Relay.now``."""
    if in_tests():
        # The result may become a timer's time in any database, so all relays must switch to their test clocks.
        for alias in configs().keys() - {alias_of(using)}:
            get_relay(alias).now()
    return get_relay(using).now()


def position(channel: str, *, using: str | None = None) -> Position:
    """Return a durable channel's position. Call it first in the atomic block that reads the channel's state.

    The rest of the transaction runs under at least REPEATABLE READ and reads from the primary, so the state matches the
    position. Raises ``RecordingError`` if the transaction has already run a query at a weaker isolation level.
    """
    stream = str(channel).partition(":")[0]
    alias = alias_of(using, stream)
    with atomic_connection(alias) as wrapper:
        relay = running_relay(alias)
        install_router()
        refuse_position(wrapper, channel)
        connection = borrowed(wrapper)
        try:
            with discarding_if_interrupted(wrapper.close):
                begin_consistent_read(wrapper, keep_serializable=True)
                return relay.position(connection, channel)
        except ConfigurationError as error:
            if NOT_DURABLE not in str(error):
                raise
            # Reword the error: the original suggests Stream(...) and relay.snapshot(), which Django projects don't use.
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
    """Publish a direct event immediately, bypassing the outbox, and return its stream entry ID.

    A rollback doesn't retract the event, so use this only for events that aren't tied to a database change. See
    ``Relay.publish`` for ``once``, ``latest`` and the exceptions.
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
    """Like ``publish``, but for async code. This doesn't block the event loop."""
    # Avoid relay.publish(), which is bound to one event loop. Under WSGI, each async view runs in its own loop.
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
    if in_tests():
        # This registers the listener of run_consumers(), which the test may import only later.
        import_module("zzol_relay.django.inline_outbox")
    for listener in tuple(publish_listeners):
        listener(alias, event)


def _event(channel: str | Event, type: str, data: Any, latest: str | None = None) -> Event:
    event = event_of(channel, type, data, latest)
    if not isinstance(event, Event) or not isinstance(event.channel, str):
        raise InvalidEventError("channel", "pass a channel such as 'room:ABCD', or an Event")
    # A declared type needs the original objects, because their classes decide what may be sent.
    convert = without_lazy_text if event.stream in event_types.events else to_json_values
    return dataclasses.replace(event, data=convert(event.data))

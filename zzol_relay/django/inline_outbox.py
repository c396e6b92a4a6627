"""One database's events and timers, as ``inline`` sees them through the test's own connection."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Self
from weakref import WeakKeyDictionary

from django.db import connections, transaction

from zzol_relay.app.internals import process_of
from zzol_relay.base.clock import Clock
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.data import JsonText, decode_data
from zzol_relay.base.events.direct_fields import stored_form
from zzol_relay.base.events.event import Event
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.django.config import configs
from zzol_relay.django.databases import borrowed, is_real_database_in_tests
from zzol_relay.django.events import publish_listeners
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import get_relay
from zzol_relay.django.transactions import commit_in_test, in_application_atomic, join_transaction
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.testing import sql
from zzol_relay.testing.clock import clock_of

_direct_events: WeakKeyDictionary[Clock, list[InboundEvent]] = WeakKeyDictionary()
"""The direct events for consumers. Each test has its own clock for each database, so they end with their test."""
_decided: WeakKeyDictionary[Clock, dict[tuple[str, uuid.UUID | None], tuple[str, Any]]] = WeakKeyDictionary()
"""The outcomes whose callbacks haven't committed yet, by consumer and event ID."""


def _remember_direct_event(alias: str, event: Event) -> None:
    if in_tests() and configs()[alias].streams[event.stream].groups:
        relay = get_relay(alias)
        binary = bytes(event.data) if isinstance(event.data, bytes | bytearray | memoryview) else None
        data = event.data if binary is None else JsonText(stored_form(binary)[0])
        storable = dataclasses.replace(event, data=data, latest=None, sender=None, tags=None)
        row = process_of(relay).outbox.recorder.dry_run(storable)
        assert row.data is not None
        inbound = dataclasses.replace(
            _inbound(row.event, row.data, "0-0"),
            sender=event.sender,
            tags=event.tags,
            data_bytes=row.data if binary is None else binary,
        )
        _direct_events.setdefault(clock_of(relay), []).append(inbound)


publish_listeners.append(_remember_direct_event)


class InlineOutbox:
    """Holds the database's test clock still while it is open as a context manager.

    ``is_allowed`` is false if the test hasn't listed this database. It can't have recorded anything there.
    """

    def __init__(self, alias: str, consumers: Sequence[Consumer]) -> None:
        self.alias = alias
        self._consumers = consumers
        self._wrapper: Any = connections[alias]
        self.is_allowed = self._connect()
        self._process = process_of(get_relay(alias))
        self.tables = self._process.database.tables
        self._clock = clock_of(get_relay(alias))
        self.decided = _decided.setdefault(self._clock, {})
        self._timers: dict[bytes, datetime] = {}
        schedules = self._process.declared_schedules.schedules
        self._occurrences = [(each.cron.next_after(self._clock.recurred_until), each) for each in schedules]
        self._last_row_id = 0
        self._direct_taken = 0

    def _connect(self) -> bool:
        try:
            self._wrapper.cursor().close()
        except AssertionError:
            # This is how Django refuses a database that the test class hasn't listed.
            return False
        if not in_tests() or is_real_database_in_tests(self.alias):
            raise ConfigurationError(f"{self.alias!r} is not a test database, so this would handle your real events")
        if in_application_atomic(self._wrapper):
            raise AssertionError("consumers run only after the commit; call this outside your atomic() block")
        return True

    def __enter__(self) -> Self:
        timers = sql.read_timers(self)
        # Stop the clock only after reading, so that no timer seems due before its time.
        now = self._clock.moment
        self._clock.hold_at(now)
        self._timers = {id_: self._clock.due_times.get(id_, now + timer.left) for id_, timer in timers.items()}
        return self

    def __exit__(self, *exception: object) -> None:
        """Hand the timers back to real time, with the time that they have left."""
        try:
            self._refresh_timers()
            if self._timers:
                sql.move_timers(self, {id_: due - self._clock.moment for id_, due in self._timers.items()})
        finally:
            self._clock.release()

    def read(self, name: str, statement: Any, /) -> Sequence[Any]:
        return self.run(name, lambda connection: connection.execute(statement).all()) if self.is_allowed else []

    def run(self, name: str, work: Callable[[Any], Any], /) -> Any:
        commit_in_test(self._wrapper)
        self._wrapper.validate_no_broken_transaction()
        self._wrapper.ensure_connection()
        return work(bytes_safe(borrowed(self._wrapper)))

    def take_waiting(self) -> list[tuple[Consumer, InboundEvent]]:
        """Return the unhandled events that have arrived since the last call, each with its consumer."""
        rows = sql.read_outbox(self, after=self._last_row_id)
        self._last_row_id = rows[-1].id if rows else self._last_row_id
        direct = _direct_events.get(self._clock, [])[self._direct_taken :]
        self._direct_taken += len(direct)
        events = [_inbound(_event_of(row), bytes(row.payload), f"{row.id}-0", row.sequence) for row in rows] + direct
        handled = sql.read_handled(self, [event.event_id for event in events if event.event_id])
        return [
            # Decode the data for each consumer, because a handler may change it.
            (consumer, dataclasses.replace(event, consumer=consumer.name, data=decode_data(event.raw_data)))
            for event in {event.event_id: event for event in events}.values()
            for consumer in self._consumers
            if consumer.stream.name == event.stream and (consumer.name, event.event_id) not in handled
            if consumer.handles(event.type) or consumer.unknown == "leave"
        ]

    def settle(self, consumer: Consumer, event: InboundEvent, outcome: str) -> None:
        sql.add_to_inbox(self, consumer.name, event, outcome)

    def time_to_next(self) -> timedelta:
        """Return the time until the next timer or recurring event."""
        self._refresh_timers()
        times = [*self._timers.values(), *(planned for planned, _ in self._occurrences)]
        return max(min(times) - self._clock.moment, timedelta(0)) if times else timedelta.max

    def advance(self, duration: timedelta) -> None:
        self._clock.hold_at(self._clock.moment + duration)

    def fire_due(self) -> None:
        """Record the earliest timers and recurring events, if they are due."""
        earliest = min([*self._timers.values(), *(planned for planned, _ in self._occurrences)], default=None)
        if earliest is None or earliest > self._clock.moment:
            return
        recorder = self._process.outbox.recorder
        with transaction.atomic(using=self.alias):
            rows = []
            for timer in sql.end_timers(self, [id_ for id_, due in self._timers.items() if due == earliest]):
                payload = bytes(timer.payload)
                rows.append(OutgoingEvent(0, _event_of(timer), payload, timer.stream_key, size=len(payload)))
            for index, (planned, schedule) in enumerate(self._occurrences):
                if planned == earliest:
                    self._clock.recurred_until = planned
                    self._occurrences[index] = schedule.cron.next_after(planned), schedule
                    rows.append(recorder.dry_run(dataclasses.replace(schedule.event_at(planned), event_id=None)))
            for row in rows:
                join_transaction(self._wrapper, recorder).record([row], (), now=True)

    def _refresh_timers(self) -> None:
        now = self._clock.moment
        self._timers = {
            id_: self._clock.due_times.get(id_) or self._timers.get(id_, now + timer.delay)
            for id_, timer in sql.read_timers(self).items()
        }


def _event_of(row: Any) -> Event:
    """Convert a row of the outbox or of the timers' table, except for its payload."""
    return Event(
        row.channel,
        row.event_type,
        event_id=uuid.UUID(bytes=bytes(row.event_id)),
        occurred_at=row.occurred_at.replace(tzinfo=UTC),
        **{name: getattr(row, name) for name in ("schema_version", "correlation_id", "causation_id", "traceparent")},
    )


def _inbound(event: Event, payload: bytes, entry_id: str, sequence: int | None = None) -> InboundEvent:
    fields = {field.name: getattr(event, field.name) for field in dataclasses.fields(Event)} | {"sequence": sequence}
    return InboundEvent(**fields, entry_id=entry_id, raw_data=payload, data_bytes=payload)

"""``Event``, its validation, and its fields in a Redis stream.

A *recorded* event goes through the outbox, and a *direct* event straight to Redis. In Kafka's terms, a stream is a
topic, a shard is a partition, and a channel's key is the partition key.
"""

from __future__ import annotations

import dataclasses
import re
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.class_values import keep_class_values
from zzol_relay.base.events.client_info import ClientInfo, Sends

# Maximum lengths, in characters. A type's limit also applies to correlation and causation ids.
MAX_NAME = 64
MAX_KEY = 128
MAX_CHANNEL = MAX_NAME + 1 + MAX_KEY
MAX_TYPE = 128
# Redis scripts compare sequences as Lua numbers, which are exact up to this value.
MAX_SEQUENCE = (1 << 53) - 1

ORIGIN = "zzolorigin"
"""The stream entry field with the id of the database whose outbox the event came from."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*\Z")
_TYPE_ADVICE = "; if your clients need this name, see docs/tutorials/existing-app.md#keep-your-event-names"
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}\Z")
# Control and format characters, spaces other than " ", surrogates, and private use. procedures.sql has the same list.
# It is written out because each Python and each database knows another version of Unicode, and so other emoji.
_UNPRINTABLE = re.compile(
    r"[\x00-\x1f\x7f-\xa0\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u1680\u180e\u2000-\u200f\u2028-\u202f"
    r"\u205f-\u206f\u3000\ud800-\uf8ff\ufdd0-\ufdef\ufeff\ufff0-\ufffb\ufffe\uffff\U000110bd\U000110cd"
    r"\U00013430-\U0001343f\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e00ff\U000f0000-\U0010ffff]"
)
# The range of MySQL's DATETIME.
_FIRST_TIME = datetime(1000, 1, 1, tzinfo=UTC)
_LAST_TIME = datetime.max.replace(tzinfo=UTC)


# old_names.attach() wraps the constructor: old calls go to compat.events.make_event.
@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """Something that happened. It never changes.

    ::

        Event("room:ABCD", "created", {"host": "ann"})

    ``Relay.record`` and ``Relay.publish_soon`` return the event with the fields that they have filled in. The fields
    are checked when you record or publish it. Pass those after ``data`` by name.

    Args:
        channel: Its address: ``room:ABCD`` is the key ``ABCD`` in the stream ``room``. Events of one channel stay in
            order. Events of a channel without a key, such as ``room``, have no order.
        type: What has happened: up to 128 ASCII letters, digits, ``.``, ``_`` and ``-``.
        data: Any JSON value, or ``bytes`` in a direct event. Do not put secrets into it, because other systems read and
            store events.
        sequence: Its number in a channel with a key. By default, ``Relay.record`` takes the next one.
        schema_version: The version of the data's format, from 1 to 65535.
        event_id: By default a new id. Set it if you may send the event twice.
        occurred_at: A time with a time zone. By default, the time at which you record or publish it.
        correlation_id: An id that related events share.
        causation_id: The id of the event that has caused this one.
        traceparent: The W3C trace context.
        latest: The "latest only" mark of ``Relay.publish``. Only for direct events.
        sender: The client that has sent it. Only for direct events.
        tags: WebSocket clients get these with the event. Only for direct events.
    """

    channel: str
    type: str
    data: Any = None
    _: dataclasses.KW_ONLY
    sequence: int | None = None
    schema_version: int = 1
    event_id: uuid.UUID | None = None
    occurred_at: datetime | None = None
    correlation_id: str | None = None
    causation_id: str | None = None
    traceparent: str | None = None
    latest: str | None = None
    sender: ClientInfo | None = None
    tags: Mapping[str, str] | None = None

    @property
    def stream(self) -> str:
        """The stream: ``room`` for the channel ``room:ABCD``."""
        return self.channel.partition(":")[0]

    @property
    def key(self) -> str | None:
        """The key: ``ABCD`` for the channel ``room:ABCD``. None if the channel has no key."""
        return self.channel.partition(":")[2] or None

    @property
    def ordered(self) -> bool:
        """Whether the channel has a key. Only such channels keep their events in order."""
        return ":" in self.channel

    @property
    def partition(self) -> str:
        """The text that chooses the shard."""
        return self.channel if self.ordered else str(self.event_id)

    def reply(self, type: str, data: Any = None, **changes: Any) -> Event:
        """Make an answer to this event, in the same channel.

        ::

            await relay.publish(event.reply("seated", {"seat": 3}), once=True)

        The answer's id is derived from this event's id and ``type``. So if two processes answer, or one answers twice,
        they make the same event, and ``once=True`` adds it once.

        Two answers of one type have the same id, even with other data or in another channel. If you mean both, pass
        ``event_id=None``: each then gets a new id.

        Args:
            type: The answer's type.
            data: The answer's data.
            **changes: Other fields of the answer, such as ``channel``.

        Returns:
            The answer. Its ``causation_id`` is the id of this event.

        Raises:
            InvalidEventError: This event has no id yet.
        """
        if self.event_id is None:
            raise InvalidEventError(
                "event_id", "this event has no id yet; answer the one that record() or publish_soon() returned"
            )
        fields: dict[str, Any] = {
            "channel": self.channel,
            "event_id": uuid.uuid5(self.event_id, f"reply:{type}"),
            "causation_id": str(self.event_id),
            "correlation_id": self.correlation_id or str(self.event_id),
            "traceparent": self.traceparent,
        }
        return Event(type=type, data=data, **(fields | changes))


# Lets a subclass set a field with a class attribute, such as ``schema_version = 2``.
keep_class_values(Event)

DataCheck = Callable[[Event, bytes], bytes]
"""Gets an event with the JSON of its data, and returns the JSON to write. Raises ``InvalidEventError`` to refuse it."""


def event_of(
    channel: Event | str, type: str, data: Any, latest: str | None = None, sender: Sends | ClientInfo | None = None
) -> Event:
    """Make an event of a channel, a type and data, or return the ``Event`` that was passed instead of them."""
    info: Any = getattr(sender, "sender", sender)
    if isinstance(channel, str):
        return Event(channel, type, data, latest=latest, sender=info)
    if type or data is not None or latest is not None:
        raise InvalidEventError("event", "give an Event, or channel, type and data, but not both")
    return channel if info is None or not isinstance(channel, Event) else dataclasses.replace(channel, sender=info)


def validate_name(field: str, value: object, limit: int = MAX_NAME, *, advice: str = "") -> None:
    """Raise ``InvalidEventError`` unless ``value`` is a name of ASCII letters, digits, '.', '_' and '-'."""
    if not isinstance(value, str) or not _NAME.match(value):
        raise InvalidEventError(field, f"{value!r} is not a name of ASCII letters, digits, '.', '_' and '-'{advice}")
    if len(value) > limit:
        raise InvalidEventError(field, f"{len(value)} characters are over the limit of {limit}")


def validate_text(field: str, value: object, limit: int = MAX_KEY) -> None:
    """Raise ``InvalidEventError`` unless ``value`` is a printable string without spaces at its ends."""
    if not isinstance(value, str) or not value:
        raise InvalidEventError(field, f"{value!r} is not a non-empty string")
    if len(value) > limit:
        raise InvalidEventError(field, f"{len(value)} characters are over the limit of {limit}")
    # MySQL may ignore trailing spaces when it compares strings: 'a' and 'a ' would be one channel there, but two in
    # Redis.
    if value != value.strip() or (not value.isprintable() and _UNPRINTABLE.search(value)):
        raise InvalidEventError(field, f"{value!r} has leading, trailing or unprintable characters")


def validate_channel(channel: object) -> None:
    """Raise ``InvalidEventError`` unless ``channel`` is a valid ``stream:key`` or ``stream``."""
    if not isinstance(channel, str):
        raise InvalidEventError("channel", f"{channel!r} is not a string such as 'room:ABCD'")
    stream, colon, key = channel.partition(":")
    validate_name("channel", stream, MAX_NAME)
    if colon:
        validate_text("channel", key, MAX_KEY)


def validate(event: Event) -> None:
    """Raise ``InvalidEventError`` if a field is invalid. ``encode_data`` checks the data."""
    if not isinstance(event, Event):
        kind = type(event).__name__
        raise InvalidEventError("event", f"a {kind} is not an Event; pass several events to record_all()")
    validate_channel(event.channel)
    validate_name("type", event.type, MAX_TYPE, advice=_TYPE_ADVICE if event.type else "")
    if event.sequence is not None:
        if not event.ordered:
            raise InvalidEventError("sequence", f"{event.channel!r} has no key, so its events have no sequence")
        if type(event.sequence) is not int or not 1 <= event.sequence <= MAX_SEQUENCE:
            raise InvalidEventError("sequence", f"{event.sequence!r} is not an integer from 1 to {MAX_SEQUENCE}")
    if type(event.schema_version) is not int or not 1 <= event.schema_version <= 65535:
        raise InvalidEventError("schema_version", f"{event.schema_version!r} is not an integer from 1 to 65535")
    if event.event_id is not None and not isinstance(event.event_id, uuid.UUID):
        raise InvalidEventError("event_id", f"{event.event_id!r} is not a uuid.UUID")
    if event.occurred_at is not None:
        if not isinstance(event.occurred_at, datetime):
            raise InvalidEventError("occurred_at", f"{event.occurred_at!r} is not a datetime")
        if event.occurred_at.utcoffset() is None:
            raise InvalidEventError("occurred_at", "a datetime without time zone is ambiguous; use datetime.now(UTC)")
        if not _FIRST_TIME <= event.occurred_at <= _LAST_TIME:
            raise InvalidEventError("occurred_at", f"{event.occurred_at} is not in the years 1000 to 9999, in UTC")
    if event.correlation_id is not None:
        validate_text("correlation_id", event.correlation_id, MAX_TYPE)
    if event.causation_id is not None:
        validate_text("causation_id", event.causation_id, MAX_TYPE)
    if event.latest is not None:
        validate_text("latest", event.latest, MAX_TYPE)
    if event.traceparent is not None and not (
        isinstance(event.traceparent, str) and _TRACEPARENT.match(event.traceparent)
    ):
        raise InvalidEventError("traceparent", f"{event.traceparent!r} is not a W3C traceparent")


def attribute_fields(id: str, time: str, channel: str, type: str, source: str, version: str = "1") -> list[str | bytes]:
    """The fields with which every stream entry begins."""
    return [
        "specversion", "1.0",
        "id", id,
        "type", type,
        "source", source,
        "subject", channel,
        "time", time,
        "datacontenttype", "application/json",
        "schemaversion", version,
        "zzolformat", "1",
    ]  # fmt: skip


def entry_fields(event: Event, data: bytes, source: str, marks: Sequence[str] = ()) -> list[str | bytes]:
    """The fields of a stream entry, as a flat list: name, value, name, value, ...

    They are CloudEvents 1.0 attributes (binary mode), then ``marks`` (extra names and values, such as
    ``prevsequence``), then ``data`` as JSON. The event must have its id and time.
    """
    if event.event_id is None or event.occurred_at is None:
        raise InvalidEventError("event_id", "missing; use the event that record() or publish_soon() returned")
    # Replaces the offset: '2026-01-31T12:00:00.000000+00:00' ends with 'Z' instead.
    time = event.occurred_at.astimezone(UTC).isoformat("T", "microseconds")[:26] + "Z"
    fields = attribute_fields(str(event.event_id), time, event.channel, event.type, source, str(event.schema_version))
    if event.sequence is not None:
        # CloudEvents compares sequences as strings, so all have the same length.
        fields += ("sequence", f"{event.sequence:020d}")
    if event.correlation_id is not None:
        fields += ("correlationid", event.correlation_id)
    if event.causation_id is not None:
        fields += ("causationid", event.causation_id)
    if event.traceparent is not None:
        fields += ("traceparent", event.traceparent)
    if event.latest is not None:
        fields += ("latest", event.latest)
    fields += marks
    fields += ("data", data)
    return fields

"""The event that a consumer's handler gets, decoded from a stream entry."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Mapping
from datetime import datetime
from types import GenericAlias
from typing import TYPE_CHECKING, Any, TypeVar

from zzol_relay.base.early.lazy_adapters import load
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.class_values import keep_class_values
from zzol_relay.base.events.data import decode_data
from zzol_relay.base.events.direct_fields import bytes_of, sender_of, tags_of
from zzol_relay.base.events.event import Event, validate

if TYPE_CHECKING:
    from typing import Generic

    import typing_extensions

    # With the default, a bare InboundEvent passes strict type checks. Python's own TypeVar has defaults from 3.13 on.
    Data = typing_extensions.TypeVar("Data", covariant=True, default=Any)
else:
    Data = TypeVar("Data", covariant=True)

    class Generic:
        """Stands in for ``typing.Generic``. As a base, that would forbid ``class Mine(Generic[T], InboundEvent)``.

        It would also make ``InboundEvent[Rolled](...)`` fail in Python 3.11, where it sets an attribute of the event.
        """

        __slots__ = ()
        __class_getitem__ = classmethod(GenericAlias)

        def __init_subclass__(cls, **options: Any) -> None:
            super().__init_subclass__(**options)
            # Tools such as msgspec read the type variables here. A subclass of typing.Generic may have them already.
            if "__parameters__" not in vars(cls):
                bases = vars(cls).get("__orig_bases__", ())
                cls.__parameters__ = GenericAlias(cls, bases).__parameters__


# old_names.attach() wraps the constructor: old calls go to compat.events.make_event.
@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class InboundEvent(Event, Generic[Data]):
    """An event that was read from a stream.

    ``deliveries`` counts how often this consumer has received it, including this time. ``gap`` is true if events before
    it are missing. ``replayed`` is true if an operator sent it again: the consumer may have handled later events of the
    channel already. ``raw_data`` is the JSON as it was sent, with all digits of its numbers. ``data_bytes`` is
    the same, except for binary data: then it has the bytes, and the JSON is ``{"b64data": "..."}``.

    A handler that annotates its event as ``InboundEvent[Rolled]`` gets ``data`` as that model: see ``Relay.declare``.
    """

    if TYPE_CHECKING:
        data: Data = dataclasses.field(default=None, kw_only=False)  # type: ignore[assignment]

    entry_id: str
    deliveries: int = 1
    gap: bool = False
    replayed: bool = False
    raw_data: bytes = dataclasses.field(default=b"", repr=False, compare=False)
    data_bytes: bytes = dataclasses.field(default=b"", repr=False, compare=False)


keep_class_values(InboundEvent)


def decode_event(stream: str, entry_id: str, fields: Mapping[str, bytes], deliveries: int) -> InboundEvent:
    """Make an event of a stream entry. Raises ``InvalidEventError`` if the entry is not a valid event."""
    get = fields.get
    try:
        sequence, data = get("sequence"), get("data", b"null")
        event = InboundEvent(
            channel=get("subject", b"").decode() or stream,
            type=get("type", b"").decode(),
            data=decode_data(data),
            sequence=int(sequence) if sequence else None,
            schema_version=int(get("schemaversion") or 1),
            event_id=uuid.UUID(get("id", b"").decode()),
            occurred_at=datetime.fromisoformat(get("time", b"").decode()),
            correlation_id=get("correlationid", b"").decode() or None,
            causation_id=get("causationid", b"").decode() or None,
            traceparent=get("traceparent", b"").decode() or None,
            entry_id=entry_id,
            deliveries=deliveries,
            replayed=("replay" in fields and "reusedsequence" not in fields) or "restored" in fields,
            raw_data=data,
            data_bytes=bytes_of(data, get),
            sender=sender_of(get),
            tags=tags_of(get),
        )
        validate(event)
        if event.stream != stream:
            raise InvalidEventError("channel", f"{event.channel!r} is not in this stream")
    except (ValueError, InvalidEventError) as error:
        if "partitionkey" in fields and (today := load("conversion.old_entries.as_today")(stream, fields)):  # compat
            return decode_event(stream, entry_id, today, deliveries)
        raise InvalidEventError("entry", f"{entry_id} of {stream} is not an event: {error}") from None
    return event

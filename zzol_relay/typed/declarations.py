"""``EventTypes``: a relay's in-process schema registry, and validation against it.

A declaration maps each of a stream's event types to a Pydantic model. The registry also tracks hub inputs, including
*forwarded* inputs, which a hub with a ``Forward`` publishes as events without running a callback.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any

from zzol_relay.base.config.parsing.values import suggestion
from zzol_relay.base.errors import ConfigurationError, InvalidEventError, PayloadTooLargeError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.event import MAX_TYPE, Event, validate_name
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.model_rules import check_aliases, check_fields
from zzol_relay.typed.partial_updates import read_forwarded
from zzol_relay.typed.private_names import check_private_field
from zzol_relay.typed.writing import checked_input, write

_BUILTIN_TYPES = ("join", "leave")
"""Built-in event types that hubs emit for ``Rules.record_joins``. Consumers can use them with no declaration or hub."""


class EventTypes:
    """One relay's declarations. The registry holds no connections, so it remains usable after a fork."""

    def __init__(self) -> None:
        self.events: dict[str, dict[str, DataType]] = {}
        """The declared events, by stream and type."""
        self.inputs: dict[str, list[DataType]] = {}
        """The declared inputs, by stream. Several hubs may serve a stream."""
        self.forwarded: dict[str, dict[str, list[DataType]]] = {}
        """The input types that are forwarded as undeclared event types, by stream and event type."""
        self._first_readers: dict[str, str] = {}
        """For each undeclared stream, the first consumer or hub whose check was skipped. ``declare`` then raises."""

    def declare(self, stream: str, models: Mapping[str, Any]) -> None:
        """Register the model of each event type of a stream. Implements ``Relay.declare``."""
        if not models:
            raise ConfigurationError(f"name the types of the stream, as in declare({stream!r}, rolled=Rolled)")
        if stream in self.events:
            # Allow an identical declaration, because Django's tests may call an app's ready() more than once.
            if models == self.models_of(stream):
                return
            raise ConfigurationError(f"the types of {stream!r} are declared already; declare all of them in one call")
        if stream in self._first_readers:
            raise ConfigurationError(f"declare the types of {stream!r} before {self._first_readers[stream]}")
        self.events[stream] = {name: _event_type(stream, name, model) for name, model in models.items()}

    def models_of(self, stream: str) -> dict[str, Any]:
        """Return the stream's models as they were passed to ``declare``."""
        return {name: each.annotation for name, each in self.events[stream].items()}

    def check(self, event: Event, data: object, limit: int) -> bytes:
        """Return the JSON for an outgoing event, written by its declared type if any. This is a ``DataCheck``."""
        types = self.events.get(event.stream) if self.events else None
        if types is None:
            return encode_data(data, limit)
        if event.type not in types:
            raise InvalidEventError("type", self._undeclared(event.stream, event.type))
        text = write(types[event.type], data)
        if len(text) > limit:
            raise PayloadTooLargeError(len(text), limit)
        return text

    def check_consumer(self, name: str, stream: str, types: Collection[str] | None) -> None:
        """Raise ``ConfigurationError`` if a consumer or webhook subscribes to an undeclared event type."""
        if types is None:
            return
        if stream not in self.events:
            self._first_readers.setdefault(stream, f"the consumer {name!r}")
            return
        for each in sorted(types, key=str):
            if not isinstance(each, str):
                raise ConfigurationError(f"consumer {name!r}: write {each!r} as a string, or for an Enum its .value")
            if each not in self.events[stream] and each not in _BUILTIN_TYPES:
                raise ConfigurationError(f"consumer {name!r}: {self._undeclared(stream, each)}")

    def check_per_user(self, stream: str, field: str) -> str | None:
        """Check the field named by ``Rules.per_user``, which holds each user's private value, against the models.

        Raise ``ConfigurationError`` if the field would definitely leak, or return a warning if it might. Streams
        without declared types always pass.
        """
        if stream not in self.events:
            self._first_readers.setdefault(stream, "its hub")
            return None
        return check_private_field(stream, self.events[stream], field)

    def input_reader(self, stream: str, model: Any, forward_type: str | None) -> Callable[[bytes], Any] | None:
        """Return the function that parses a hub's inputs for this stream, or None if they aren't validated.

        ``model`` is the stream's entry in the hub's ``inputs``, and ``forward_type`` is the event type of the hub's
        ``Forward``. Either may be None.
        """
        data_type = None if model is None else DataType(model, f"inputs of {stream!r}")
        if forward_type is not None:
            data_type = self._forwarded_input(stream, data_type, forward_type)
        if data_type is None:
            return None
        _add_once(self.inputs.setdefault(stream, []), data_type)
        read = data_type.read_input
        is_partial = forward_type is not None and data_type.shapes.root.has_partial_update
        if is_partial:
            read = functools.partial(read_forwarded, data_type)
        declared = self.events.get(stream, {}).get(forward_type or "")
        return read if declared is None else functools.partial(checked_input, declared, read)

    def _forwarded_input(self, stream: str, input_type: DataType | None, event_type: str) -> DataType | None:
        """Return the type to validate forwarded inputs against.

        Forwarded inputs become events without going through ``check``, so their model must match the declaration.
        """
        if stream not in self.events:
            self._first_readers.setdefault(stream, "its hub")
        declared = self.events.get(stream, {}).get(event_type)
        where = f"Forward({event_type!r}) in {stream!r}"
        if input_type is None:
            if declared is None and stream in self.events:
                raise ConfigurationError(
                    f"{where}: clients could publish anything. Give the hub inputs for this stream, declare the type"
                    f' {event_type!r}, or give the stream Rules(publish="nobody")'
                )
            return declared
        if declared is None:
            check_aliases(input_type.shapes.records, where)
            _add_once(self.forwarded.setdefault(stream, {}).setdefault(event_type, []), input_type)
        elif not set(input_type.members) <= set(declared.members):
            raise ConfigurationError(
                f"{where}: the inputs are {input_type.name}, but the type is declared as {declared.name}"
            )
        return input_type

    def _undeclared(self, stream: str, name: str) -> str:
        declared = self.events[stream]
        hint = suggestion(name, declared) or f"; it has {', '.join(declared)}"
        return f"{name!r} is not declared for the stream {stream!r}{hint}"


def _event_type(stream: str, name: str, model: Any) -> DataType:
    try:
        validate_name("type", name, MAX_TYPE)
    except InvalidEventError as error:
        raise ConfigurationError(f"the types of {stream!r}: {error.reason}") from None
    where = f"the type {name!r} of {stream!r}"
    data_type = DataType(model, where)
    check_aliases(data_type.shapes.records, where)
    check_fields(data_type.shapes.records, where)
    return data_type


def _add_once(known: list[DataType], data_type: DataType) -> None:
    if all(each.annotation != data_type.annotation for each in known):
        known.append(data_type)

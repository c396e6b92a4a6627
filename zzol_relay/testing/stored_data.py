"""Compare a test's expected data with an event's stored JSON, as well as with the object that was recorded."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.data import decode_data, encode_data, key_as_text
from zzol_relay.base.events.event import Event
from zzol_relay.base.events.pydantic_models import is_model
from zzol_relay.typed.declarations import EventTypes

JsonConverter = Callable[[Any], Any]
"""Turns a value into plain JSON values before the relay gets it, as Django's ``record`` does."""

_NO_JSON: Any = object()


class StoredData:
    """The data of one event. ``given`` is a copy of the object that was recorded."""

    def __init__(
        self, event: Event, given: object, event_types: EventTypes | None = None, converter: JsonConverter | None = None
    ) -> None:
        self.given = given
        self._converter = converter
        self._written = _json_of(event.data)
        self.stored = self._written
        """The decoded JSON, as the event type's declared model writes it."""
        self._declared: tuple[Any, ...] = ()
        self._classes: frozenset[type] = frozenset()
        """All classes in the declaration, including nested ones."""
        self._as_read: object = _NO_JSON
        """The model that a handler would receive."""
        if event_types is not None and event.type in event_types.events.get(event.stream, ()):
            # This can fail for bytes, or with a validator that accepts the data only once. Keep the defaults then.
            with suppress(Exception):
                self._follow_declaration(event, event_types)

    def _follow_declaration(self, event: Event, event_types: EventTypes) -> None:
        data_type = event_types.events[event.stream][event.type]
        text = event_types.check(event, event.data, sys.maxsize)
        self.stored = decode_data(text)
        self._declared = data_type.members
        self._classes = frozenset(each.cls for each in data_type.shapes.records)
        self._as_read = data_type.read(text)

    @property
    def shown(self) -> object:
        """The data as an assertion message shows it."""
        return self.given if self.stored == self._written else self.stored

    def matches(self, wanted: object) -> bool:
        if isinstance(wanted, Mapping) and isinstance(self.stored, dict):
            return all(self._has(key, part) for key, part in wanted.items())
        if isinstance(wanted, Mapping) and isinstance(self.given, Mapping):
            return all(key in self.given and self.given[key] == part for key, part in wanted.items())
        if self.given == wanted or self._as_read == wanted:
            return True
        if self.stored is _NO_JSON or not self._has_compatible_type(wanted) or self._differs(self.given, wanted):
            return False
        return bool(self.stored == _json_of(wanted, self._converter))

    def _has(self, key: Any, part: object) -> bool:
        stored_key = key
        with suppress(InvalidEventError):
            stored_key = key_as_text(key)
        if stored_key not in self.stored:
            return False
        value = self.stored[stored_key]
        if value == part:
            return True
        if isinstance(self.given, Mapping) and self._differs(self.given.get(key), part):
            return False
        if value == _json_of(part, self._converter):
            return True
        # Also accept the Python form of the value, such as Decimal("1.5") for "1.50".
        is_stored_whole = isinstance(self._written, dict) and value == self._written.get(stored_key)
        forms = (self._as_read, self.given) if is_stored_whole else (self._as_read,)
        return any(key in fields and fields[key] == part for fields in map(_fields_of, forms))

    def _has_compatible_type(self, wanted: object) -> bool:
        """Return whether the class of ``wanted`` is compatible with the event's data.

        ``Left(player="ann")`` must not match ``Joined(player="ann")``, even though their JSON is the same.
        """
        if not _has_fields(wanted):
            return True
        if self._declared:
            return isinstance(wanted, self._declared)
        return not _has_fields(self.given) or isinstance(self.given, type(wanted))

    def _differs(self, given: Any, wanted: Any) -> bool:
        """Detect differences that JSON may hide, such as between two masked secrets or members of different enums."""
        if _has_fields(given) and _has_fields(wanted):
            if isinstance(given, type(wanted)):
                return self._differs(_attributes_of(given), _attributes_of(wanted))
            is_row_for_model = type(wanted) in self._classes and type(given) not in self._classes
            return not is_row_for_model
        if isinstance(given, Mapping) and isinstance(wanted, Mapping):
            return any(self._differs(given[key], wanted[key]) for key in given.keys() & wanted.keys())
        if isinstance(given, list | tuple) and isinstance(wanted, list | tuple):
            return any(map(self._differs, given, wanted))
        is_alike = type(given) is type(wanted) or (isinstance(given, Enum) and isinstance(wanted, Enum))
        return is_alike and bool(given != wanted)


def _attributes_of(value: Any) -> Mapping[str, Any]:
    return vars(value) if is_model(value) else _fields_of(value)


def _json_of(value: object, converter: JsonConverter | None = None) -> Any:
    try:
        converted = value if converter is None else converter(value)
        return decode_data(encode_data(converted, sys.maxsize))
    except InvalidEventError:
        return _NO_JSON


def _has_fields(value: object) -> bool:
    return is_model(value) or dataclasses.is_dataclass(value)


def _fields_of(value: Any) -> Mapping[str, Any]:
    """The fields of a value, by their names in JSON."""
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if is_model(value):
        # A set of models can only be dumped as JSON, and a RootModel may have no fields.
        with suppress(ValueError, TypeError):
            return dict(value.model_dump(warnings=False))
    return {}

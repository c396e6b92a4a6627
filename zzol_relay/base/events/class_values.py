"""Lets a subclass of ``Event`` give a field its value: ``class PaidV2(Event): schema_version = 2``.

The constructor of a dataclass knows only the default of the field. It would store that over the class's value.
"""

from __future__ import annotations

import dataclasses
import inspect
from typing import Any


def keep_class_values(subclass: type, base: Any) -> None:
    """Protect the attributes of ``subclass`` that are named like a field of ``base``, a dataclass with slots."""
    for field in dataclasses.fields(base):
        value = inspect.getattr_static(subclass, field.name)
        # A slot or a setter takes the argument itself, and @dataclass is about to replace a Field.
        can_be_set = value.fset is not None if isinstance(value, property) else hasattr(type(value), "__set__")
        if not can_be_set and not isinstance(value, dataclasses.Field):
            setattr(subclass, field.name, _ClassValue(field.name, value, slot=getattr(base, field.name)))


@dataclasses.dataclass(frozen=True, slots=True)
class _ClassValue:
    """The class's value holds unless the constructor got an argument that is not the default. A property always holds.

    For a field without a default, such as ``type``, None and an empty text count as no argument.
    """

    name: str
    value: Any
    slot: Any

    def __set__(self, event: object, given: object) -> None:
        self.slot.__set__(event, given)

    def __get__(self, event: Any, owner: type | None = None) -> Any:
        if event is not None and self._has_argument(event):
            return self.slot.__get__(event)
        if hasattr(type(self.value), "__get__"):
            return self.value.__get__(event, owner)
        return self.value

    def _has_argument(self, event: Any) -> bool:
        if isinstance(self.value, property):
            return False
        try:
            given = self.slot.__get__(event)
        except AttributeError:
            # The subclass has a constructor of its own, which leaves this field out.
            return False
        # A subclass that is a dataclass has its own defaults.
        default = event.__dataclass_fields__[self.name].default
        is_empty = default is dataclasses.MISSING and given in (None, "")
        return given is not default and not is_empty

"""Notice when a state, or one of its top-level fields, grows past a ``max_length``.

Validation misses this in a large container, because it reads only the new items (see ``new_parts``).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec.inspect


class LengthLimit(NamedTuple):
    """The ``max_length`` of the container in ``field``, or of the state itself if ``field`` is empty."""

    field: str
    max_length: int

    def is_exceeded_by(self, state: object) -> bool:
        value = getattr(state, self.field, None) if self.field else state
        return isinstance(value, dict | list | tuple) and len(value) > self.max_length


def length_limits_of(state: Any) -> tuple[LengthLimit, ...]:
    """Return the limits that the type ``state`` declares."""
    try:
        return tuple(_limits(msgspec.inspect.type_info(state), ""))
    except Exception:
        # msgspec can decode some types that it can't inspect, and those must not stop the projection.
        return ()


def _limits(type_: msgspec.inspect.Type, field: str) -> Iterator[LengthLimit]:
    if isinstance(type_, msgspec.inspect.Metadata):
        yield from _limits(type_.type, field)
    elif isinstance(type_, msgspec.inspect.UnionType):
        for member in type_.types:
            yield from _limits(member, field)
    elif isinstance(type_, msgspec.inspect.StructType | msgspec.inspect.DataclassType) and not field:
        for each in type_.fields:
            yield from _limits(each.type, each.name)
    elif isinstance(type_, msgspec.inspect.CollectionType | msgspec.inspect.DictType) and type_.max_length is not None:
        yield LengthLimit(field, type_.max_length)

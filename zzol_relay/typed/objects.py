"""The models, rows and dataclasses in an event's data, and the class that is declared at the position of each."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from types import NoneType
from typing import Any, NamedTuple

from zzol_relay.base.events.pydantic_models import is_model
from zzol_relay.typed.shapes import Choice, Entries, Items, Quoted, Record, Reference, Serialized, Shape

COLLECTIONS = (list, tuple, set, frozenset, deque)
SCALARS = frozenset({str, int, float, bool, NoneType})


class Match(NamedTuple):
    """An object or a dict, and the class that is declared at its position."""

    value: Any
    record: Record

    @property
    def is_instance(self) -> bool:
        return self.record.cls in type(self.value).__mro__

    def undeclared_keys(self) -> set[str]:
        """The names and aliases of the object's fields that the declared class does not write."""
        record = self.record
        if type(self.value) is record.cls or not is_object(self.value):
            return set()
        keys = excluded_keys(record, self.value)
        if record.extra == "allow":
            return keys
        declared = {*record.slots, *(slot.name for slot in record.slots.values())}
        return keys | (_keys_of(self.value) - declared)


def matches_in(shape: Shape | None, data: Any) -> Iterator[Match]:
    """In a union, an object matches its nearest base class. Without one, it matches every member."""
    left: list[tuple[list[Shape | None], Any]] = [([shape], data)]
    # It holds the values, because a computed field makes temporary ones, whose ids could be reused.
    seen = {}
    while left:
        shapes, value = left.pop()
        forms = _forms(shapes)
        identity = (id(value), *forms)
        if not forms or identity in seen:
            continue
        seen[identity] = value
        if is_root_model(value):
            left.append((shapes, value.root))
        elif isinstance(value, COLLECTIONS):
            arrays = [each.shapes for each in forms if isinstance(each, Items)]
            for index, item in enumerate(value):
                left.append(([each[min(index, len(each) - 1)] for each in arrays], item))
        elif is_object(value) or isinstance(value, Mapping):
            records = [each for each in forms if isinstance(each, Record)]
            nearest = nearest_base(records, value)
            for record in [nearest] if nearest else records:
                yield Match(value, record)
                left += _children(record, value)
            if isinstance(value, Mapping):
                inner: list[Shape | None] = [each.values for each in forms if isinstance(each, Entries)]
                left += [(inner, each) for each in value.values()]


def _children(record: Record, value: Any) -> Iterator[tuple[list[Shape | None], Any]]:
    for key, shape in record.nested.items():
        yield [shape], field_value(record, value, key)
    if is_model(value):
        for extra in (value.model_extra or {}).values():
            yield [record.extra_values], extra


def _forms(shapes: Iterable[Shape | None]) -> list[Shape]:
    """The records and collections behind references, unions and serializers."""
    found = [each for each in dict.fromkeys(shapes) if each is not None]
    # The list grows during the loop.
    for shape in found:
        found.extend(each for each in _wrapped_by(shape) if each is not None and each not in found)
    return [each for each in found if isinstance(each, (Record, Items, Entries))]


def _wrapped_by(shape: Shape) -> Collection[Shape | None]:
    match shape:
        case Reference():
            return [shape.target]
        case Choice():
            return shape.members
        case Serialized() | Quoted():
            return [shape.inner]
    return ()


def classes_in(shape: Shape | None) -> set[type]:
    """The classes that are declared for a value of this shape, or for its items."""
    found = _forms([shape])
    # The list grows during the loop.
    for form in found:
        if isinstance(form, Items | Entries):
            inner = form.shapes if isinstance(form, Items) else [form.values]
            found.extend(each for each in _forms(inner) if each not in found)
    return {each.cls for each in found if isinstance(each, Record)}


def nearest_base(records: Iterable[Record], value: Any) -> Record | None:
    if not is_object(value):
        return None
    by_class = {each.cls: each for each in records}
    return next((by_class[cls] for cls in type(value).__mro__ if cls in by_class), None)


def excluded_keys(record: Record, value: Any) -> set[str]:
    """A row or a subclass may write an excluded field under an alias of its own."""
    if not record.excluded or not is_object(value):
        return record.excluded
    aliases = {alias for name, alias in _aliases_by_name(value).items() if alias and name in record.excluded}
    return record.excluded | (aliases - record.slots.keys())


def is_object(value: object) -> bool:
    """Whether it is a model or a dataclass. A row is one of them."""
    return is_model(value) or hasattr(type(value), "__dataclass_fields__")


def is_root_model(value: object) -> bool:
    return getattr(type(value), "__pydantic_root_model__", False)


def is_plain(value: Any) -> bool:
    """Whether it is a collection without a model or a dataclass in it."""
    return isinstance(value, (Mapping, *COLLECTIONS)) and not any(keys_of_objects(value, declared=()))


def is_written_as(value: Any, cls: type) -> bool:
    """Whether it is of that class, or of a subclass without a model serializer of its own."""
    if type(value) is cls:
        return True
    return cls in type(value).__mro__ and model_serializers(type(value)) == model_serializers(cls)


def model_serializers(cls: type) -> list[object]:
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return [] if decorators is None else [each.func for each in decorators.model_serializers.values()]


@functools.lru_cache(1024)
def shares_serializer(cls: type, declared: type, name: str) -> bool:
    """Whether both classes write the field with the same code, for example from a common base class."""
    if not hasattr(cls, "__pydantic_decorators__") or not hasattr(declared, "__pydantic_decorators__"):
        return False
    return _serialization_of(cls, name) == _serialization_of(declared, name)


def _serialization_of(cls: Any, name: str) -> list[object]:
    decorators = cls.__pydantic_decorators__
    parts = [each.func for each in decorators.field_serializers.values() if {name, "*"} & {*each.info.fields}]
    if computed := decorators.computed_fields.get(name):
        parts.append(computed.func)
    if field := getattr(cls, "__pydantic_fields__", {}).get(name):
        parts += [field.annotation, field.exclude_if]
        parts += [each for each in field.metadata if hasattr(each, "__get_pydantic_core_schema__")]
    return parts


def field_value(record: Record, holder: Any, key: str) -> Any:
    """The value behind a key of ``record.slots``. It evaluates a computed field, as Pydantic did for the JSON."""
    name = record.slots[key].name
    if key in record.computed and record.cls in type(holder).__mro__:
        # The application's property may raise anything.
        with suppress(Exception):
            return getattr(holder, name)
    return stored_value(holder, name, key)


def stored_value(holder: Any, name: str, key: str) -> Any:
    """It runs no property, and loads nothing from a database."""
    if isinstance(holder, Mapping):
        return holder.get(key, holder.get(name))
    if hasattr(holder, "__dict__"):
        return vars(holder).get(name)
    return getattr(holder, name, None) if name in getattr(holder, "__dataclass_fields__", ()) else None


def keys_of_objects(value: Any, declared: Collection[type]) -> Iterator[str]:
    """The names and aliases of the fields of all objects in ``value`` whose class is not declared."""
    left = [value]
    seen = set()
    while left:
        value = left.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, (*COLLECTIONS, Mapping)):
            items = value if isinstance(value, COLLECTIONS) else value.values()
            if not SCALARS.issuperset(map(type, items)):
                left += items
        elif is_object(value):
            left += [stored_value(value, name, name) for name in _aliases_by_name(value)]
            if type(value) not in declared:
                yield from _keys_of(value)


def _keys_of(value: Any) -> set[str]:
    aliases = _aliases_by_name(value)
    return set(itertools.chain(aliases, filter(None, aliases.values())))


def _aliases_by_name(value: Any) -> dict[str, str | None]:
    cls = type(value)
    aliases = {name: each.serialization_alias for name, each in getattr(cls, "__pydantic_fields__", {}).items()}
    if is_model(value):
        computed = {name: each.alias for name, each in cls.model_computed_fields.items()}
        return aliases | computed | dict.fromkeys(value.model_extra or ())
    if decorators := getattr(cls, "__pydantic_decorators__", None):
        aliases |= {name: each.info.alias for name, each in decorators.computed_fields.items()}
    return {field.name: None for field in dataclasses.fields(value)} | aliases

"""List the JSON keys that a model writes, with their paths, by walking Pydantic's core schema."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from zzol_relay.typed.core_schema import FIELDS_KINDS, Schema, has_custom_serializer, items_of, wrapped_by
from zzol_relay.typed.shapes import Shapes

_ITEM = "*"


class WrittenKey(NamedTuple):
    path: tuple[str, ...]
    """The key's path, such as ``("before", "*", "hands")``, where ``*`` stands for any list item or dict value."""
    is_dict: bool
    is_any: bool
    is_certain: bool
    """False if a custom serializer may write something else, or if the dict's keys are probably not user IDs."""

    @property
    def name(self) -> str:
        return self.path[-1]

    @property
    def is_at_top(self) -> bool:
        return len(self.path) == 1


class _Value(NamedTuple):
    schema: Schema
    is_certain: bool = True


def written_keys(shapes: Shapes, private: str) -> list[WrittenKey]:
    """List the keys breadth-first, except those inside the top-level field ``private``. Aliases always apply."""
    keys = []
    seen: set[tuple[int, bool]] = set()
    pending: deque[tuple[tuple[str, ...], _Value]] = deque([((), _Value(shapes.core_schema))])
    while pending:
        path, value = pending.popleft()
        for form in _forms(value, shapes):
            # Don't mark the top level as seen, so that a recursive model's keys are also reported as nested keys.
            identity = (id(form.schema), form.is_certain)
            if identity in seen:
                continue
            if path:
                seen.add(identity)
            pending += [((*path, _ITEM), form._replace(schema=item)) for item in _items_of(form.schema)]
            for name, field in _fields_of(form, shapes):
                key = _key((*path, name), list(_forms(field, shapes)))
                keys.append(key)
                if key.path != (private,):
                    pending.append((key.path, field))
    return keys


def _key(path: tuple[str, ...], forms: list[_Value]) -> WrittenKey:
    dicts = [each for each in forms if each.schema["type"] == "dict"]
    return WrittenKey(
        path=path,
        is_dict=bool(dicts),
        is_any=any(each.schema["type"] == "any" for each in forms),
        is_certain=any(each.is_certain and not _has_fixed_keys(each.schema) for each in dicts or forms),
    )


def _forms(value: _Value, shapes: Shapes) -> Iterator[_Value]:
    """Yield the forms that a value can take in JSON, expanding unions and unwrapping validators and defaults."""
    pending = [value]
    seen: set[int] = set()
    while pending:
        value = pending.pop()
        schema = value.schema
        if id(schema) in seen:
            continue
        seen.add(id(schema))
        if has_custom_serializer(schema):
            returned = schema["serialization"].get("return_schema", {"type": "any"})
            pending.append(value._replace(schema=returned))
            # A serializer that returns dict or Any often writes the usual fields, so include them as uncertain.
            if returned["type"] not in ("any", "dict"):
                continue
            value = value._replace(is_certain=False)
        target = shapes.definitions.get(schema.get("schema_ref", ""))
        inner = [target] if target else wrapped_by(schema)
        pending += [value._replace(schema=each) for each in inner]
        if not inner:
            yield value


def _items_of(schema: Schema) -> list[Schema]:
    return items_of(schema) or [schema[key] for key in ("values_schema", "extras_schema") if key in schema]


def _fields_of(owner: _Value, shapes: Shapes) -> Iterator[tuple[str, _Value]]:
    if owner.schema["type"] not in FIELDS_KINDS:
        return
    record = shapes.record(owner.schema)
    for name, key in record.sent.items():
        if not record.fields[name].get("init_only"):
            yield key, owner._replace(schema=record.fields[name]["schema"])
    for name, field in record.computed.items():
        yield field.get("alias") or name, owner._replace(schema=field["return_schema"])


def _has_fixed_keys(schema: Schema) -> bool:
    """Return whether the type restricts the dict's keys, as in ``dict[Literal["pair", "flush"], float]``."""
    return schema.get("keys_schema", {}).get("type") in ("literal", "enum")

"""Refuse a value whose own class hides a field that the declared class would send.

Only the declared class dumps the data, so the rules of a row's or a subclass's own class would silently stop applying.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from zzol_relay.base.events.pydantic_models import is_model_class
from zzol_relay.base.events.unencodable import unencodable
from zzol_relay.typed.core_schema import Schema, fields_by_name, has_custom_serializer, is_from_library, walk
from zzol_relay.typed.shapes import Record, Shapes

_EXCLUDED = "excluded"


def check_masks(cls: type, declared: Record, attributes: Mapping[str, str]) -> None:
    """Raise ``InvalidEventError`` if ``cls`` has a rule for a sent field that the declared class doesn't share.

    ``attributes`` maps each declared field to the attribute of ``cls`` that it is read from.
    """
    own = own_record(cls)
    if own is not None and not _is_subset(class_rules(own), class_rules(declared)):
        raise _lapses(f"{cls.__name__} has a model serializer or its own model_dump()", declared)
    for name, attribute in attributes.items():
        if name not in declared.sent and name not in declared.computed:
            continue
        rules = [] if own is None else _field_rules(own, attribute)
        if _EXCLUDED in rules or (attribute.startswith("_") and dataclasses.is_dataclass(cls)):
            raise _lapses(f"{cls.__name__}.{attribute} is excluded", declared)
        if not _is_subset(rules, _field_rules(declared, name)):
            raise _lapses(f"{cls.__name__}.{attribute} has a serializer or an exclusion rule", declared)


@functools.lru_cache(maxsize=1024)
def check_subclass(cls: type, declared: Record) -> None:
    """Like ``check_masks``, for a subclass of the declared class, which may also override a computed field."""
    check_masks(cls, declared, {name: name for name in (*declared.fields, *declared.computed)})
    for name in declared.computed:
        if getattr(cls, name) is not getattr(declared.cls, name):
            raise _lapses(f"{cls.__name__} overrides the computed field {name}", declared)


def check_root_model(own: Record, declared: Sequence[Record]) -> None:
    """Like ``check_masks``, for an undeclared ``RootModel``, whose bare value is about to be validated."""
    shared = [rule for each in declared if each.is_root for rule in class_rules(each) + _field_rules(each, "root")]
    if not _is_subset(class_rules(own) + _field_rules(own, "root"), shared):
        raise unencodable(f"{own.cls.__name__} has a serializer that wouldn't apply; define it on the declared model")


@functools.lru_cache(maxsize=1024)
def own_record(cls: Any) -> Record | None:
    """Return the fields of a value's own class, or None if Pydantic can't serialize that class."""
    from pydantic import PydanticUndefinedAnnotation, PydanticUserError, TypeAdapter

    def build() -> Record | None:
        adapter = TypeAdapter(cls)
        adapter.rebuild()
        return Shapes(adapter.core_schema).root.by_class.get(cls)

    if hasattr(cls, "__pydantic_fields__"):
        return build()
    if dataclasses.is_dataclass(cls):
        # This fails for annotations such as Mapped[int].
        with suppress(PydanticUserError, PydanticUndefinedAnnotation):
            return build()
    return None


@functools.lru_cache(maxsize=1024)
def own_dump_methods(cls: type) -> list[object]:
    """Return the application's overrides of ``model_dump``, which Pydantic itself never calls."""
    methods = [vars(each).get("model_dump") for each in cls.__mro__] if is_model_class(cls) else []
    return [each for each in methods if each is not None and not is_from_library(each)]


def class_rules(record: Record) -> list[object]:
    # A model serializer may be attached to a validator node between the class and its fields.
    nodes = [record.node]
    while not record.is_root and "schema" in nodes[-1]:
        nodes.append(nodes[-1]["schema"])
    return [*own_dump_methods(record.cls), *(rule for node in nodes for rule in _serializer_rules(node))]


def _field_rules(record: Record, name: str) -> list[object]:
    """Return the rules for a field and the plain values in it. Nested objects are checked by their own classes."""
    field = record.fields.get(name) or record.computed.get(name)
    if field is None:
        return []
    rules = _exclusion_rules(field)
    schema = field.get("schema") or field["return_schema"]
    for node in walk(schema, record.shapes.definitions, skip=_is_class_without_field_serializer):
        rules += _serializer_rules(node)
        if node["type"] == "typed-dict":
            rules += [(key, rule) for key, each in fields_by_name(node).items() for rule in _exclusion_rules(each)]
    return rules


def _is_class_without_field_serializer(node: Schema) -> bool:
    """Pydantic may attach a field's serializer to a copy of the nested class's node."""
    if node["type"] not in ("model", "dataclass"):
        return False
    own = own_record(node["cls"])
    return _is_subset(_serializer_rules(node), [] if own is None else class_rules(own))


def _exclusion_rules(field: Schema) -> list[object]:
    if field.get("serialization_exclude"):
        return [_EXCLUDED]
    return [field["serialization_exclude_if"]] if field.get("serialization_exclude_if") else []


def _serializer_rules(node: Schema) -> list[object]:
    return [node["serialization"]["function"]] if has_custom_serializer(node) else []


def _is_subset(rules: list[object], shared: list[object]) -> bool:
    return all(each in shared for each in rules)


def _lapses(rule: str, declared: Record) -> Exception:
    return unencodable(
        f"{rule}, but only the rules of {declared.cls.__name__} apply to the event; define it on the declared model,"
        " by moving it there or into a base class of both"
    )

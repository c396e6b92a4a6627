"""Decide from a declared type alone whether it may have a mask."""

from __future__ import annotations

from zzol_relay.typed.core_schema import Schema, definitions_of, validation_nodes
from zzol_relay.typed.data_type import DataType

_CODE_KEYS = (
    "function",
    "serialization",
    "serialization_exclude_if",
    "computed_fields",
    "post_init",
    "default_factory_takes_data",
)
"""The keys with which a core schema node runs code that can read or change the values of fields."""
_METHODS = ("__init__", "model_dump")
_LIBRARIES = ("pydantic", "sqlmodel")


def may_mask(data_type: DataType) -> bool:
    """Return whether the value of one field could affect what the type writes for another."""
    # In a union, an excluded field can select a member that writes less.
    if data_type.shapes.has_choices or data_type.shapes.unknown_kinds:
        return True
    schema = dict(data_type.adapter.core_schema)
    try:
        return any(map(_runs_code, validation_nodes(schema, definitions_of(schema))))
    except KeyError:
        # A custom type has definitions of its own, which can't be inspected.
        return True


def _runs_code(node: Schema) -> bool:
    if any(map(node.get, _CODE_KEYS)):
        return True
    if node["type"] != "model":
        return False
    owners = [cls for cls in node["cls"].__mro__ if not vars(cls).keys().isdisjoint(_METHODS)]
    return any(cls is not object and cls.__module__.partition(".")[0] not in _LIBRARIES for cls in owners)

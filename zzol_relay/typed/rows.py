"""Read a row's attributes into a dict that its declared class can validate.

Pydantic's ``from_attributes`` isn't enough. It accepts a table that inherits from the declared class without validating
it, and it passes the row itself to validators, which expect the dict that they get in a consumer.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import sys
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Any

from zzol_relay.base.events.pydantic_models import is_model
from zzol_relay.base.events.unencodable import unencodable
from zzol_relay.typed.core_schema import is_required
from zzol_relay.typed.row_masks import check_masks, own_record
from zzol_relay.typed.shapes import Record

_MISSING = object()


def is_mapped(value: object) -> bool:
    """Return whether SQLAlchemy maps the value's class. Such a class runs no validators."""
    return "_sa_instance_state" in getattr(value, "__dict__", ())


def is_object(value: object) -> bool:
    """Return whether the value is a model, a dataclass or an ORM object."""
    is_dataclass = dataclasses.is_dataclass(value) and not isinstance(value, type | Enum)
    return is_dataclass or is_model(value) or is_mapped(value)


def has_attributes(value: object) -> bool:
    """Return whether any other value can serve as a row, as a Django model or a named tuple can."""
    if isinstance(value, tuple) or hasattr(value, "_mapping"):
        return hasattr(value, "_fields")
    # A proxy, such as Django's request.user, is iterable itself, but reports the class of the object that it wraps.
    cls = value.__class__
    # The standard library's classes with slots are single values, such as a UUID or a path.
    has_slots = hasattr(cls, "__slots__") and cls.__module__.partition(".")[0] not in sys.stdlib_module_names
    return (cls.__dictoffset__ != 0 or has_slots) and not issubclass(cls, Iterable | Enum | type)


def candidates(row: object, records: Sequence[Record]) -> list[Record]:
    """Return the members of a union that may accept the row. Only their fields are read, and their masks checked."""
    records = [each for each in records if not each.is_root]
    if len(records) == 1:
        return records
    return [each for each in records if each.reads_raw_input or _may_fit(row, each)] or records


def read_row(row: Any, record: Record) -> dict[str, Any]:
    """Return the row's values by the keys that the declared class reads. This may load them from the database."""
    values = {}
    if record.reads_raw_input:
        if record.allows_extra:
            raise unencodable(
                f'{record.cls.__name__} has extra="allow" and a validator that gets all columns of a row, so it would'
                " send them all; pass a dict of the columns to send"
            )
        # A validator may build a field from undeclared columns, or decide by them whether to mask one.
        values = {name: getattr(row, name) for name in _columns(row) if name not in record.reserved}
    for key, attribute in _checked_attributes(row.__class__, record):
        if key not in values and (value := _attribute(row, attribute)) is not _MISSING:
            values[key] = value
    for name, first_step in record.long_paths:
        if values.keys().isdisjoint([first_step, *record.keys[name]]) and hasattr(row, first_step):
            raise unencodable(
                f"{record.cls.__name__}.{name} has an AliasPath, which isn't followed in a row; pass a dict, or give"
                f" the row an attribute named {name}"
            )
    return values


@functools.lru_cache(maxsize=1024)
def _checked_attributes(cls: type, record: Record) -> list[tuple[str, str]]:
    """Return pairs of an input key and an attribute to read it from. The cache makes this one check for each pair."""
    pairs = []
    for name, keys in record.keys.items():
        for attribute in _attribute_names(cls, record, name):
            check_masks(cls, record, {name: attribute})
            pairs += [(key, attribute) for key in keys[:1]]
    return pairs


def _attribute_names(cls: type, record: Record, name: str) -> list[str]:
    """Return the attributes that may hold a field: its aliases, its name, or a field with the same alias."""
    names = [*record.keys[name], name]
    own = own_record(cls)
    if own is None:
        return list(dict.fromkeys(names))
    aliased = [other for other, field in own.fields.items() if field.get("serialization_alias") in record.keys[name]]
    names = list(dict.fromkeys(names + aliased))
    return [each for each in names if each in own.fields][:1] or names


def _attribute(row: object, name: str) -> Any:
    try:
        return getattr(row, name)
    except AttributeError:
        # A broken property must not pass for a missing one, because the field's default may turn a mask off.
        if isinstance(getattr(row.__class__, name, None), property | functools.cached_property):
            raise
        return _MISSING


def _may_fit(row: object, record: Record) -> bool:
    for name, field in record.fields.items():
        attributes = _attribute_names(row.__class__, record, name)
        present = [each for each in attributes if hasattr(row.__class__, each) or hasattr(row, each)]
        if not present and is_required(field):
            return False
        schema = field["schema"]["schema"] if field["schema"]["type"] == "default" else field["schema"]
        if present and schema["type"] == "literal" and getattr(row, present[0]) not in schema["expected"]:
            return False
    return True


def _columns(row: Any) -> list[str]:
    if is_mapped(row):
        names: Iterable[str] = row.__class__.__mapper__.column_attrs.keys()
    elif dataclasses.is_dataclass(row):
        names = [each.name for each in dataclasses.fields(row)]
    else:
        # Copying a proxy gives the object that it wraps.
        own = getattr(row if type(row) is row.__class__ else copy.copy(row), "__dict__", ())
        slots = [name for cls in row.__class__.__mro__ for name in getattr(cls, "__slots__", ()) if hasattr(row, name)]
        names = getattr(row, "_fields", None) or [*own, *slots]
    return [name for name in names if not name.startswith("_")]

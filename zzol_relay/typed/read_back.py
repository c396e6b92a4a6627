"""Find a value that a consumer would read differently than it was recorded.

A consumer validates an event's JSON again. It gets another value if a validator or serializer changes its own result,
as one that hashes or multiplies does, and another class if the JSON fits several members of a union.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

from zzol_relay.base.events.pydantic_models import COLLECTIONS, is_model
from zzol_relay.typed.row_masks import class_rules, own_record
from zzol_relay.typed.shapes import Shape

_KEY_OF = "a key of "


class Dump(NamedTuple):
    """Decoded JSON, with the Python value that it was dumped from. ``source`` is None if that is unknown."""

    json: Any
    source: Any


def changed_field(first: Dump, second: Dump, where: str, *, skip_defaults: bool = False) -> str | None:
    """Return the name of a field whose value differs, ignoring computed fields and the order of lists and sets.

    With ``skip_defaults``, also ignore the fields that have their default in ``first``.
    """
    if first.json == second.json:
        return None
    record = own_record(first.source.__class__)
    if record is not None and record.is_root:
        first, second = (Dump(each.json, getattr(each.source, "root", None)) for each in (first, second))
        return changed_field(first, second, where, skip_defaults=skip_defaults)
    # Prefer to compare the parts, because a model's own __eq__ may compare only its ID.
    has_parts = not class_rules(record) if record else isinstance(first.source, list | tuple | Mapping)
    if not has_parts and first.source is not None and first.source == second.source:
        return None
    if type(first.json) is not type(second.json) or not isinstance(first.json, dict | list):
        return where
    may_be_reordered = isinstance(first.json, list) and not isinstance(first.source, tuple)
    if may_be_reordered and sorted(map(repr, first.json)) == sorted(map(repr, second.json)):
        return None
    firsts, seconds = _parts(first), _parts(second)
    if record is None and firsts.keys() != seconds.keys():
        return where
    names = {key: f"{record.cls.__name__}.{name}" for name, key in record.sent.items()} if record else {}
    ignored = set(record.computed_keys) if record else set()
    if record and skip_defaults:
        ignored |= {key for name, key in record.sent.items() if record.holds_default(first.source, name)}
    # A field that exclude_if has left out is read as its default, as an excluded field is.
    keys = [key for key in firsts if key not in ignored]
    for key in keys:
        other = seconds.get(key, Dump(None, None))
        if field := changed_field(firsts[key], other, names.get(key, where), skip_defaults=skip_defaults):
            return field
    return None


def _parts(dump: Dump) -> dict[Any, Dump]:
    parts = parts_of(dump.json)
    sources = aligned(dump.source, parts)
    return {key: Dump(each, sources.get(key)) for key, each in parts.items()}


def changed_class(shape: Shape, written: Any, read: Any) -> str | None:
    """Describe a union member that was read as another class. Members are counted, because they may be reordered."""
    before, after = (Counter(_members(shape, each, "the data")) for each in (written, read))
    # The keys 1 and "1" become one key, so a class is lost although none is gained.
    string_keys = [(field, cls) for field, cls in after if cls is str and field.startswith(_KEY_OF)]
    for (field, lost), (other_field, gained) in itertools.product(before - after, [*(after - before), *string_keys]):
        # A defaultdict may come back as a dict, and a StrEnum member as its string or the reverse. They're equal.
        is_related = issubclass(gained, lost) or issubclass(lost, gained)
        is_same_number = {lost, gained} in ({int, float}, {int, Decimal})
        if field == other_field and (own_record(lost) or not (is_related or is_same_number)):
            return f"{field} is {lost.__name__}, but a consumer would read it as {gained.__name__}"
    return None


def _members(shape: Shape, value: Any, where: str, *, is_masked: bool = False) -> Iterator[tuple[str, type]]:
    """Yield the field and the class of each value that is in an ambiguous union."""
    if value is None or not shape.has_ambiguous_union:
        return
    if record := shape.record_of(value):
        yield where, record.cls
        for name in record.sent:
            if name in record.validated and is_model(value) and name not in value.model_fields_set:
                # The validator hasn't seen this default, and may convert it. A consumer's copy has the field set.
                continue
            inner = getattr(value, name, None)
            # Pydantic doesn't apply use_enum_values to a default.
            if isinstance(inner, Enum) and getattr(record.cls, "model_config", {}).get("use_enum_values"):
                inner = inner.value
            field = f"{record.cls.__name__}.{name}"
            yield from _members(record.field_shapes[name], inner, field, is_masked=name in record.serialized)
        return
    is_collection = isinstance(value, COLLECTIONS)
    # An int may be the unvalidated default of a float or a Decimal, and a Sequence is always read as a list.
    is_unvalidated = isinstance(value, int) and type(value) not in shape.classes
    if shape.is_ambiguous and not is_masked and not is_unvalidated:
        yield where, list if is_collection and len(shape.arrays) == 1 else type(value)
    for key, each in parts_of(value).items():
        if shape.has_ambiguous_keys and not is_collection and not is_masked:
            yield _KEY_OF + where, type(key)
        yield from _members(shape.item(key) if is_collection else shape.value(key), each, where, is_masked=is_masked)


def parts_of(value: Any) -> Mapping[Any, Any]:
    """Return the items of a collection by index, or the fields of an instance by their keys in JSON."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, COLLECTIONS):
        return dict(enumerate(value))
    record = own_record(value.__class__)
    if record is None:
        return {}
    fields = {key: getattr(value, name, None) for name, key in record.sent.items()}
    return fields | (getattr(value, "model_extra", None) or {})


def aligned(value: Any, others: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the parts of ``value`` under the keys of ``others``. Parts that can't be matched are missing."""
    parts = parts_of(value)
    if isinstance(value, COLLECTIONS) or parts.keys().isdisjoint(others):
        # Match by position, because a key such as 1 is "1" in JSON.
        return dict(zip(others, parts.values(), strict=True)) if len(parts) == len(others) else {}
    return parts

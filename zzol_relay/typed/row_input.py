"""``RowInput`` turns a row's loaded attributes into validation input for its declared class."""

from __future__ import annotations

import copy
import enum
import functools
import inspect
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from zzol_relay.base.events.data import decode_data
from zzol_relay.base.events.pydantic_models import is_model
from zzol_relay.typed.idempotence import PlainObject, reveals
from zzol_relay.typed.objects import (
    COLLECTIONS,
    SCALARS,
    Match,
    is_mapped,
    is_object,
    is_root_model,
    model_serializers,
    nearest_base,
    shares_serializer,
)
from zzol_relay.typed.rows import Node, children, has_rows, resolved, split
from zzol_relay.typed.shapes import Record, Shapes

Accepts = Callable[[type, dict[str, Any]], bool]
"""Returns whether a declared class can be built from the given input."""


class LeftOut(enum.Enum):
    """Which unsent columns to withhold from the declared class: none, the NULLs it rejects, or all that it rejects."""

    NOTHING = enum.auto()
    REFUSED_NULLS = enum.auto()
    REFUSED = enum.auto()

    def covers(self, value: object) -> bool:
        return self is LeftOut.REFUSED or (self is LeftOut.REFUSED_NULLS and value is None)


class RowInput:
    """Builds the input for one row. Values are copied, so validators can't modify the row or trigger a query."""

    def __init__(self, shapes: Shapes, left_out: LeftOut) -> None:
        self._left_out = left_out
        self._shapes = shapes
        self.keys: dict[type, dict[str, str]] = defaultdict(dict)
        """The key that each field has in the row's JSON, by declared class and field name."""
        self.unwritten: set[tuple[type, str]] = set()
        """Declared fields that the row has but omits from its JSON. They are passed to validators but not sent."""
        self.has_unwritten_null = False
        self._rewritten: dict[tuple[type, str], dict[object, Node]] = defaultdict(dict)

    def column_behind(self, cls: type, name: str, value: Any) -> Node | None:
        """Return the original column that the row's own serializer turned into ``value``, or None."""
        columns = self._rewritten.get((cls, name))
        return columns.get(_hashable(self.plain(value))) if columns and _is_column_value(value) else None

    def build(self, node: Node, suffixes: tuple[str, ...] = (), accepts: Accepts | None = None) -> Any:
        """Return the validation input for a node whose JSON has been pruned.

        Each undeclared column is added once per suffix, with the suffix appended to its name. If ``accepts`` is given,
        ``unwritten`` fields that the declared class rejects are omitted, as far as ``left_out`` allows.
        """
        if node.shape is None or (parts := split(node.text)) is None:
            is_known = node.value is not None and _is_column_value(node.value)
            return _copy_of(node.value) if is_known else decode_data(bytes(node.text))
        node = resolved(node)
        if isinstance(parts, list):
            return [self.build(child, suffixes, accepts) for _, child in children(node, parts)]
        if isinstance(node.shape, Record):
            return self._fields(node.shape, node, parts, suffixes, accepts)
        return {key: self.build(child, suffixes, accepts) for key, child in children(node, parts)}

    def _fields(
        self, record: Record, node: Node, parts: dict[str, Any], suffixes: tuple[str, ...], accepts: Accepts | None
    ) -> Any:
        keys = {record.slots[key].name: key for key in parts if key in record.slots}
        self.keys[record.cls] |= keys
        match = Match(node.value, record)
        if is_object(node.value) and not match.has_own_serializer and not has_rows(record, node.value):
            return copy.deepcopy(node.value)
        values = {}
        for key, child in children(node, parts):
            if key in record.computed:
                continue
            is_rewritten = self._is_rewritten_by_row(match, key, child)
            # If the row's own serializer changed the value, use its output so that masked data stays masked.
            source = child._replace(value=None) if is_rewritten else child
            values[key] = self.build(source, suffixes, accepts)
            if is_rewritten and _is_column_value(child.value):
                columns = self._rewritten[record.cls, record.slots[key].name]
                columns[_hashable(values[key])] = child._replace(value=_copy_of(child.value))
        optional = []
        for name, value in _attributes_of(node.value).items():
            slot = record.slots.get(name)
            is_present = name in parts or (slot.name if slot else name) in keys
            if is_present or name in record.computed or not _is_column_value(value):
                continue
            if slot:
                self.unwritten.add((record.cls, slot.name))
                self.has_unwritten_null |= value is None
                values[name] = _copy_of(value)
                if slot.name not in record.required_excluded and self._left_out.covers(value):
                    optional.append(name)
            elif record.extra != "allow":
                values |= {f"{name}{suffix}": _copy_of(value) for suffix in suffixes}
        return _without_refused(record.cls, values, optional, accepts) if accepts and optional else values

    def _is_rewritten_by_row(self, match: Match, key: str, field: Node) -> bool:
        """Return whether the row's own serialization changed the field in a way that the declared class wouldn't."""
        record = match.record
        if not is_model(match.value) or key not in record.slots:
            return False
        cls: type = type(match.value)
        name = record.slots[key].name
        if name not in type(match.value).model_fields:
            return False
        has_serializer = record.has_serializer or record.slots[key].has_serializer
        is_shared = shares_serializer(cls, record.cls, name) and model_serializers(cls) == model_serializers(record.cls)
        if has_serializer and is_shared:
            return False
        if not _is_column_value(field.value):
            return match.has_own_serializer
        written = decode_data(bytes(field.text))
        plain = self.plain(field.value)
        # Pruning may have removed keys from a field that has a shape, so compare only the remaining keys.
        return not reveals(plain, written) if field.shape else bool(plain != written)

    def plain(self, value: Any) -> Any:
        """Convert a value to plain JSON values, bypassing its serializers and revealing its secrets."""
        if type(value) in SCALARS:
            return value
        if is_root_model(value):
            return self.plain(value.root)
        if hasattr(value, "get_secret_value"):
            return self.plain(value.get_secret_value())
        if isinstance(value, Mapping):
            return {str(self.plain(key)): self.plain(each) for key, each in value.items()}
        if isinstance(value, COLLECTIONS):
            items = [self.plain(each) for each in value]
            return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
        if record := nearest_base(self._shapes.records, value):
            return self._plain_fields(record, value)
        from pydantic_core import to_jsonable_python

        try:
            return to_jsonable_python(value, serialize_unknown=True)
        except ValueError:
            # For example, bytes that aren't valid UTF-8.
            return repr(value)

    def _plain_fields(self, record: Record, value: Any) -> PlainObject:
        keys = {slot.name: slot.written_as for slot in record.slots.values()} | self.keys.get(record.cls, {})
        attributes = _attributes_of(value)
        # Skip fields that the row lacks. They aren't sent, and a validator may have pointed one at the parent object,
        # creating a cycle.
        names = self.keys.get(record.cls, keys).keys() | {
            name for name in record.excluded if _is_column_value(attributes.get(name))
        }
        fields = PlainObject(
            {keys.get(name, name): self.plain(each) for name, each in attributes.items() if name in names}
        )
        fields.update(self.plain(getattr(value, "model_extra", None) or {}))
        fields.excluded = record.excluded
        return fields


def unread_excluded(record: Record, row: Any, written_keys: Collection[str]) -> Iterator[str]:
    """Yield the excluded fields that the row has, but that validators don't get because they aren't loaded columns."""
    if not record.excluded:
        return
    attributes = _attributes_of(row)
    excluded = {slot.name for key, slot in record.slots.items() if key in record.excluded}
    written = {record.slots[key].name for key in written_keys if key in record.slots}
    for name in excluded.difference(written, written_keys):
        if name in attributes:
            is_unread = not _is_column_value(attributes[name])
        else:
            member = inspect.getattr_static(type(row), name, None)
            is_unread = inspect.isdatadescriptor(member) or isinstance(member, functools.cached_property)
        if is_unread:
            yield name


def _without_refused(cls: type, values: dict[str, Any], optional: list[str], accepts: Accepts) -> dict[str, Any]:
    """Omit only those optional fields that the class rejects, because a mask may depend on the others."""

    def without(names: set[str]) -> dict[str, Any]:
        return {name: value for name, value in values.items() if name not in names}

    nulls = {name for name in optional if values[name] is None}
    for left_out in (set(), nulls, set(optional)):
        if accepts(cls, without(left_out)):
            for name in sorted(left_out):
                if accepts(cls, without(left_out - {name})):
                    left_out.remove(name)
            return without(left_out)
    return values


def _hashable(plain: Any) -> object:
    return plain if type(plain) in SCALARS else (repr(plain),)


def _attributes_of(value: Any) -> Mapping[str, Any]:
    if isinstance(value, Mapping):
        return value
    if hasattr(value, "__dict__"):
        return {name: each for name, each in vars(value).items() if not name.startswith("_")}
    return {name: getattr(value, name, None) for name in getattr(value, "__dataclass_fields__", ())}


def _is_column_value(value: Any) -> bool:
    """Return whether the value is free of models, dataclasses, ORM objects and iterators, at any depth."""
    if type(value) in SCALARS:
        return True
    if isinstance(value, (Mapping, *COLLECTIONS)):
        return all(map(_is_column_value, value.values() if isinstance(value, Mapping) else value))
    return not (is_object(value) or is_mapped(value) or isinstance(value, Iterator))


def _copy_of(value: Any) -> Any:
    """Copy a value into built-in collections, because SQLAlchemy's collections would report changes to their row."""
    if isinstance(value, Mapping):
        return {key: _copy_of(each) for key, each in value.items()}
    for kind in COLLECTIONS:
        if isinstance(value, kind):
            return kind(map(_copy_of, value))
    return value

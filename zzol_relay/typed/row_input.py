"""``RowInput``: the loaded attributes of a row, as the input of its declared class."""

from __future__ import annotations

import copy
import enum
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from zzol_relay.base.events.data import decode_data
from zzol_relay.base.events.pydantic_models import is_model
from zzol_relay.typed.idempotence import Fields, reveals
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
"""Whether a declared class can be built from an input."""


class LeftOut(enum.Enum):
    """Which of the columns that are not sent the declared class does not get."""

    NOTHING = enum.auto()
    REFUSED_NULLS = enum.auto()
    REFUSED = enum.auto()

    def covers(self, value: object) -> bool:
        return self is LeftOut.REFUSED or (self is LeftOut.REFUSED_NULLS and value is None)


class RowInput:
    """Reads one row. The input has copies, so a validator can neither change the row nor run a query."""

    def __init__(self, shapes: Shapes, left_out: LeftOut) -> None:
        self._left_out = left_out
        self._shapes = shapes
        self.keys: dict[type, dict[str, str]] = defaultdict(dict)
        """By declared class and field name, the key in the row's JSON."""
        self.unwritten: set[tuple[type, str]] = set()
        """The declared fields that the row has, and leaves out of its JSON. Only validators get them."""
        self.has_unwritten_null = False
        self._rewritten: dict[tuple[type, str], dict[object, Node]] = defaultdict(dict)

    def column_behind(self, cls: type, name: str, value: Any) -> Node | None:
        """The column that the row's own serializer has written as ``value``, if there is one."""
        columns = self._rewritten.get((cls, name))
        return columns.get(_hashable(self.plain(value))) if columns and _is_column_value(value) else None

    def of(self, node: Node, suffixes: tuple[str, ...] = (), accepts: Accepts | None = None) -> Any:
        """The input for a node with pruned JSON. Each undeclared column is added under its name plus each suffix.

        With ``accepts``, it leaves out the unwritten fields that their class refuses.
        """
        if node.shape is None or (parts := split(node.text)) is None:
            is_known = node.value is not None and _is_column_value(node.value)
            return _copy_of(node.value) if is_known else decode_data(bytes(node.text))
        node = resolved(node)
        if isinstance(parts, list):
            return [self.of(child, suffixes, accepts) for _, child in children(node, parts)]
        if isinstance(node.shape, Record):
            return self._fields(node.shape, node, parts, suffixes, accepts)
        return {key: self.of(child, suffixes, accepts) for key, child in children(node, parts)}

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
            # What the row's own serializer masks must stay masked.
            source = child._replace(value=None) if is_rewritten else child
            values[key] = self.of(source, suffixes, accepts)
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
        """Whether the row has written the field in a way of its own, which the declared class would not repeat."""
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
        # Pruning may have removed keys from a field with a shape.
        return not reveals(plain, written) if field.shape else bool(plain != written)

    def plain(self, value: Any) -> Any:
        """A value as plain JSON values, without its serializers, and with its secrets in clear."""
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
            # Such as bytes that are not UTF-8.
            return repr(value)

    def _plain_fields(self, record: Record, value: Any) -> Fields:
        keys = {slot.name: slot.written_as for slot in record.slots.values()} | self.keys.get(record.cls, {})
        attributes = _attributes_of(value)
        # A field that the row lacks is not sent. A validator may have linked it to its parent.
        names = self.keys.get(record.cls, keys).keys() | {
            name for name in record.excluded if _is_column_value(attributes.get(name))
        }
        fields = Fields({keys.get(name, name): self.plain(each) for name, each in attributes.items() if name in names})
        fields.update(self.plain(getattr(value, "model_extra", None) or {}))
        fields.excluded = record.excluded
        return fields


def _without_refused(cls: type, values: dict[str, Any], optional: list[str], accepts: Accepts) -> dict[str, Any]:
    """Leave out only the optional fields that the class refuses, because a mask may depend on the others."""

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
    """Whether it has neither objects with fields nor iterators in it."""
    if type(value) in SCALARS:
        return True
    if isinstance(value, (Mapping, *COLLECTIONS)):
        return all(map(_is_column_value, value.values() if isinstance(value, Mapping) else value))
    return not (is_object(value) or is_mapped(value) or isinstance(value, Iterator))


def _copy_of(value: Any) -> Any:
    """Copy into built-in collections. Those of SQLAlchemy would report changes to their row."""
    if isinstance(value, Mapping):
        return {key: _copy_of(each) for key, each in value.items()}
    for kind in COLLECTIONS:
        if isinstance(value, kind):
            return kind(map(_copy_of, value))
    return value

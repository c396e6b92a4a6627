"""Add declared relationships to the JSON of SQLAlchemy rows, if they are already loaded. This never runs a query."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from typing import Any

from msgspec import Raw

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.data import encode_data, key_as_text
from zzol_relay.base.events.pydantic_models import dump_model, is_model
from zzol_relay.typed.objects import COLLECTIONS, forms_of, is_mapped
from zzol_relay.typed.pruning import Key
from zzol_relay.typed.row_input import unread_excluded
from zzol_relay.typed.rows import Node, children, joined, replace_rows, resolved, shape_at, split
from zzol_relay.typed.shapes import Choice, Entries, Items, Record, Shape

_MIN_ROW_BYTES = len("{},")


class UnsendableError(Exception):
    """An event's relationships can't be sent. The message contains no data values, so it is safe to log."""


class _NoDeclaredClassError(Exception):
    """A related row is declared as ``dict`` or ``Any``, so sending it would expose every column."""


class Relationships:
    """Adds relationships to one event.

    Gives up once there are so many rows that they would exceed ``max_bytes`` even if each were an empty object.
    """

    def __init__(self, max_bytes: int) -> None:
        self._rows_left = max_bytes // _MIN_ROW_BYTES
        self._ancestors: set[tuple[Record, int]] = set()
        self.followed: set[Key] = set()
        self.columns: set[Key] = set()
        """The fields that were filled from related rows."""
        self.not_loaded: set[Key] = set()
        self.columns_not_loaded: set[Key] = set()
        self.without_class: set[Key] = set()
        self.unread: set[Key] = set()
        """The excluded fields that keep their defaults, although the row has them. A mask may depend on them."""

    def added_to(self, shape: Shape | None, data: object, text: bytes) -> bytes:
        """Return ``text`` with the relationships added. Raise ``UnsendableError`` if they can't be sent."""
        return bytes(replace_rows(Node(shape, data, Raw(text)), self._row))

    def _row(self, record: Record, row: Node) -> Raw:
        visit = (record, id(row.value))
        if visit in self._ancestors:
            raise UnsendableError(f"the relationships of {record.cls.__name__} have a cycle")
        self._ancestors.add(visit)
        parts = split(row.text)
        self.unread.update((record.cls.__name__, name) for name in unread_excluded(record, row.value, parts))
        for key, child in children(row, parts):
            parts[key] = replace_rows(child, self._row)
        if is_mapped(row.value):
            self.columns_not_loaded.update(_columns_not_loaded(record, row.value))
            parts |= self._relationships(record, row.value, parts)
        self._ancestors.remove(visit)
        return joined(parts)

    def _relationships(self, record: Record, row: Any, written_keys: Collection[str]) -> dict[str, Raw]:
        attributes = vars(row)
        relationships = attributes["_sa_instance_state"].mapper.relationships
        written = {record.slots[key].name for key in written_keys if key in record.slots}
        added = {}
        for key, slot in record.slots.items():
            name = key if key in relationships else slot.name
            is_wanted = key not in record.excluded and key not in record.computed and slot.name not in written
            if name not in relationships or not is_wanted:
                continue
            written.add(slot.name)
            field = (record.cls.__name__, slot.name)
            if slot.shape is None:
                self.without_class.add(field)
            elif name not in attributes:
                self.not_loaded.add(field)
            else:
                self.followed.add(field)
                try:
                    added[slot.written_as] = self._related(slot.shape, attributes[name])
                except _NoDeclaredClassError:
                    self.without_class.add(field)
        return added

    def _related(self, shape: Shape, value: Any) -> Raw:
        if value is None:
            return joined(None)
        if isinstance(value, Mapping):
            inner = _inner_shape(shape, Entries, "")
            return joined({key_as_text(key): self._related(inner, each) for key, each in value.items()})
        if isinstance(value, COLLECTIONS):
            return joined([self._related(_inner_shape(shape, Items, index), each) for index, each in enumerate(value)])
        return self._related_row(shape, value)

    def _related_row(self, shape: Shape, row: Any) -> Raw:
        candidates = [each for each in forms_of([shape]) if isinstance(each, Record)]
        text = _declared_columns(candidates, row)
        record = resolved(Node(shape, row, text)).shape
        if not isinstance(record, Record):
            raise _NoDeclaredClassError
        if len(candidates) > 1:
            text = _declared_columns([record], row)
        self.columns.update((record.cls.__name__, slot.name) for slot in record.slots.values())
        self._rows_left -= 1
        if self._rows_left < 0:
            raise UnsendableError("the related rows do not fit into max_payload_bytes")
        return self._row(record, Node(record, row, text))


def _columns_not_loaded(record: Record, row: Any) -> list[Key]:
    """Return the declared columns that a dataclass row has no value for. Encoding rejects such a SQLModel row."""
    if is_model(row):
        return []
    attributes = vars(row)
    state = attributes["_sa_instance_state"]
    columns = state.mapper.column_attrs
    names = {record.slots[key].name for key in record.allowed_keys - record.computed}
    if state.has_identity:
        # After a flush, a column that was never set is NULL unless the flush has expired it.
        names &= state.expired_attributes
    missing = [name for name in names if name not in attributes and name in columns]
    if not state.has_identity:
        missing = [name for name in missing if not _will_store_default(columns[name].columns[0], record.cls, name)]
    return [(record.cls.__name__, name) for name in missing]


def _will_store_default(column: Any, cls: type, name: str) -> bool:
    """Return whether inserting a row without this column is sure to store the default of the field ``name``."""
    is_expression = not hasattr(column, "nullable")
    # The database computes an expression, and the flush may fill in a key.
    if is_expression or column.primary_key or column.foreign_keys:
        return False
    if column.default is not None and column.default.is_scalar:
        stored = column.default.arg
    elif column.default is None and column.server_default is None and column.nullable:
        stored = None
    else:
        return False
    fields = getattr(cls, "model_fields", None) or getattr(cls, "__dataclass_fields__", {})
    if name not in fields:
        return False
    default = fields[name].default
    return type(default) is type(stored) and bool(default == stored)


def _inner_shape(shape: Shape, kind: type[Items | Entries], key: str | int) -> Shape:
    """Return the shape of a collection's item. For ``list[Cat] | list[Dog]``, this is the shape of ``Cat | Dog``."""
    members = [shape_at(each, key) for each in forms_of([shape]) if isinstance(each, kind)]
    return Choice(members, choose=lambda text: 0 if len(members) == 1 else None)


def _declared_columns(records: list[Record], row: Any) -> Raw:
    """Return JSON containing only the columns that ``records`` declare, even if they allow extra fields."""
    names = {name for record in records for key, slot in record.slots.items() for name in (key, slot.name)}
    attributes = vars(row)
    state = attributes["_sa_instance_state"]
    columns = [each.key for each in state.mapper.column_attrs if each.key in names]
    if missing := [name for name in columns if name not in attributes]:
        what = f"{type(row).__name__} has no value for {', '.join(missing)}"
        raise UnsendableError(f"{what}; call session.refresh() on it first")
    try:
        written = dump_model(row, include=names) if is_model(row) else {name: attributes[name] for name in columns}
        return Raw(encode_data(written, sys.maxsize))
    except InvalidEventError:
        what = f"a column of {type(row).__name__} is not JSON"
        raise UnsendableError(f"{what}, such as NaN or a datetime without a time zone") from None

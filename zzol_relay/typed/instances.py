"""Turn the rows and subclass instances in an event's data into instances of exactly their declared classes.

Pydantic writes all the fields of an object wherever it infers the type: in ``Any`` and ``SerializeAsAny`` fields, in a
serializer's result, and for a value that doesn't match its field. An exact instance has no other fields to write.
"""

from __future__ import annotations

import copy
import functools
import operator
import sys
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any

from zzol_relay.base.events.pydantic_models import COLLECTIONS, is_model
from zzol_relay.base.events.unencodable import unencodable
from zzol_relay.typed.row_masks import check_root_model, check_subclass, own_dump_methods, own_record
from zzol_relay.typed.rows import candidates, has_attributes, is_mapped, is_object, read_row
from zzol_relay.typed.shapes import Record, Shape, Shapes

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_SCALARS = frozenset({str, int, float, bool, type(None)})


class Conversion:
    """Converts the data of one event. The application's own objects are never modified."""

    def __init__(self, shapes: Shapes) -> None:
        self._shapes = shapes
        self._declared_classes: set[type] = set()
        self.whole: dict[int, object] = {}
        """What ``as_input`` has made of each instance and row, by ``id()``."""

    def as_input(self, shape: Shape, value: Any, *, is_raw: bool = False) -> Any:
        """Return the input for validation, in which each row has become a dict.

        ``is_raw`` means that a validator of the application gets the result before Pydantic does.
        """
        if type(value) in _SCALARS:
            return value
        if shape.is_plain and not is_model(value):
            return _copied(value) if self._shapes.may_change_input else value
        is_raw = is_raw or self._shapes.reads_raw_root
        shape = shape.of_input
        if type(value) is dict or isinstance(value, Mapping):
            return self._mapping_as_input(shape, value, is_raw=is_raw)
        if is_object(value) or (shape.takes_only_records and has_attributes(value)):
            result = self._object_as_input(shape, value, is_raw=is_raw)
            return self.whole.setdefault(id(result), result)
        # Such a validator keeps getting Django's manager, because it may be there to filter out private rows.
        if shape.items.records and not is_raw and _is_django_manager(value):
            value = value.all()
        is_lazy = bool(shape.arrays) and isinstance(value, Iterable) and not isinstance(value, str | bytes | bytearray)
        if isinstance(value, COLLECTIONS) or is_lazy:
            items = [self.as_input(shape.item(index), each, is_raw=is_raw) for index, each in enumerate(value)]
            keeps_type = isinstance(value, tuple) or (isinstance(value, COLLECTIONS) and not shape.items.records)
            return _like(value, items) if keeps_type else items
        return value

    def _mapping_as_input(self, shape: Shape, value: Mapping[Any, Any], *, is_raw: bool) -> dict[Any, Any]:
        result = dict(value)
        for key, each in value.items():
            if type(each) not in _SCALARS:
                inner = shape.nested.get(key, shape.values)
                result[key] = self.as_input(inner, each, is_raw=is_raw or key in shape.raw_keys)
        for key in shape.reserved:
            result.pop(key, None)
        return result

    def _object_as_input(self, shape: Shape, value: Any, *, is_raw: bool) -> Any:
        record = shape.record_of(value)
        if record is not None and (type(value) is record.cls or not is_mapped(value)):
            if own_dump_methods(record.cls):
                name = record.cls.__name__
                raise unencodable(f"Pydantic doesn't call a nested {name}.model_dump(); use a model_serializer instead")
            self._declared_classes.add(record.cls)
            return self._instance(record, value)
        if record is not None and len(shape.records) > 1:
            # The table's base class is the union member that it stands for, even if its columns fit another.
            self._declared_classes.add(record.cls)
            return self._validated(record.shapes.of([record.node]), value)
        if is_model(value) and (own := own_record(value.__class__)) and own.is_root:
            check_root_model(own, shape.records)
            return self.as_input(shape, value.root, is_raw=is_raw)
        if not shape.records:
            return value
        values: dict[str, Any] = {}
        for each in candidates(value, shape.records):
            values |= read_row(value, each)
        return self._mapping_as_input(shape, values, is_raw=is_raw)

    def has_undeclared_object(self, value: Any) -> bool:
        """Return whether ``as_input`` has left an object in place because no class is declared for it."""
        value = value.value if isinstance(value, Enum) else value
        if isinstance(value, (Mapping, *COLLECTIONS)):
            return any(map(self.has_undeclared_object, value.values() if isinstance(value, Mapping) else value))
        return is_object(value) and type(value) not in self._declared_classes

    def validate(self, adapter: TypeAdapter[Any], given: Any, extra: Any = None) -> Any:
        """Validate the result of ``as_input``. A row whose masks weren't checked must not pass by its attributes."""
        # A discriminated union reads an instance's tag as an attribute.
        needs_attributes = "tagged-union" in self._shapes.kinds and not self.has_undeclared_object(given)
        return adapter.validate_python(given, from_attributes=None if needs_attributes else False, extra=extra)

    def narrowed(self, shape: Shape, value: Any) -> Any:
        """Return validated data with only exact instances in it. That is ``value`` itself if nothing had to change."""
        if type(value) in _SCALARS or shape.is_plain:
            return value
        if record := shape.by_class.get(type(value)):
            return self._instance(record, value)
        if is_object(value):
            return self._object(shape, value)
        if shape.is_any and isinstance(value, Enum):
            return value if (inner := self.narrowed(shape, value.value)) is value.value else inner
        is_mapping = isinstance(value, Mapping)
        if is_mapping and (shape.takes_any_keys or shape.typed_dicts):
            return self._mapping(shape, value)
        # The value was assigned after validation, or its field skips validation.
        if shape.takes_only_records or (is_mapping and shape.records):
            return self.narrowed(shape, self._validated(shape, value))
        if isinstance(value, Iterator):
            return self.narrowed(shape, list(value))
        if isinstance(value, COLLECTIONS):
            items = [self.narrowed(shape.item(index), each) for index, each in enumerate(value)]
            return value if all(map(operator.is_, items, value)) else _like(value, items)
        return value

    def _object(self, shape: Shape, value: Any) -> Any:
        record = shape.record_of(value)
        if record is not None and not is_mapped(value):
            return self._instance(record, value)
        if shape.records:
            return self.narrowed(shape, self._validated(shape, value))
        raise unencodable(
            f"an instance of {type(value).__name__} is in a field that declares no model for it, such as Any, so all"
            " its fields would be sent; give the field a model as its type"
        )

    def _validated(self, shape: Shape, value: object) -> Any:
        return self.validate(_adapter(shape), self.as_input(shape, value))

    def _mapping(self, shape: Shape, value: Mapping[Any, Any]) -> Mapping[Any, Any]:
        keeps_all = shape.takes_any_keys or any(each.allows_extra for each in shape.typed_dicts)
        result = {
            self.narrowed(shape.keys, key): self.narrowed(shape.value(key), each)
            for key, each in value.items()
            if keeps_all or any(key in record.fields for record in shape.typed_dicts)
        }
        is_same = len(result) == len(value) and all(map(operator.is_, result.values(), value.values()))
        return value if is_same else result

    def _instance(self, record: Record, value: Any) -> Any:
        is_exact = type(value) is record.cls
        if not is_exact:
            check_subclass(value.__class__, record)
        changes = {}
        for name, shape in record.nested.items():
            if name in record.sent:
                field = getattr(value, name, None)
                if (narrowed := self.narrowed(shape, field)) is not field:
                    changes[name] = narrowed
        if record.allows_extra and (extras := getattr(value, "model_extra", None)):
            narrowed = {key: self.narrowed(record.extras, each) for key, each in extras.items()}
            changes |= {key: each for key, each in narrowed.items() if each is not extras[key]}
        if changes or not is_exact:
            value = _exact_copy(record, value, changes)
        for name, shape in record.nested_computed.items():
            self._check_computed(f"{record.cls.__name__}.{name}", shape, getattr(value, name))
        return value

    def _check_computed(self, field: str, shape: Shape, result: Any) -> None:
        result = list(result) if isinstance(result, Iterator) else result
        if self.narrowed(shape, result) is not result:
            raise unencodable(
                f"the computed field {field} returns a row, a dict or a subclass instance;"
                " return an instance of exactly the class in its annotation"
            )


@functools.lru_cache(maxsize=1024)
def _adapter(shape: Shape) -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(functools.reduce(operator.or_, [each.cls for each in shape.records]))


def _exact_copy(record: Record, value: Any, changes: dict[str, Any]) -> Any:
    """Copy an instance into the declared class without running validators, which have already run."""
    fields = {name: changes.get(name, getattr(value, name)) for name in record.fields if hasattr(value, name)}
    if not is_model(value):
        result = object.__new__(record.cls)
        for name, field in fields.items():
            object.__setattr__(result, name, field)
        return result
    result = copy.copy(value)
    object.__setattr__(result, "__class__", record.cls)
    object.__setattr__(result, "__dict__", fields)
    if not record.is_root:
        extras = {key: changes.get(key, each) for key, each in (value.model_extra or {}).items()}
        object.__setattr__(result, "__pydantic_extra__", extras if record.allows_extra else None)
    return result


def _is_django_manager(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("django.db.models"), "Manager", ()))


def _copied(value: Any) -> Any:
    """Copy nested containers, so that a validator can't modify a row's JSON column or the caller's dict."""
    if isinstance(value, Mapping):
        return {key: _copied(each) for key, each in value.items()}
    return _like(value, list(map(_copied, value))) if isinstance(value, COLLECTIONS) else value


def _like(collection: Any, items: list[Any]) -> Any:
    """Return the items in the built-in kind of ``collection``. SQLAlchemy's own kinds report changes to their row."""
    if hasattr(collection, "_make"):
        return collection._make(items)
    return next(kind for kind in COLLECTIONS if isinstance(collection, kind))(items)

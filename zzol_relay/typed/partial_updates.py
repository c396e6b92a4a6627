"""Keep a partial update partial: a model whose fields all have defaults doesn't gain the keys that its input omits."""

from __future__ import annotations

import sys
from collections.abc import Container
from typing import Any

from zzol_relay.base.events.data import EncodedData, decode_data, encode_data
from zzol_relay.base.events.pydantic_models import COLLECTIONS, is_model
from zzol_relay.base.events.unencodable import unencodable
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.read_back import aligned, parts_of
from zzol_relay.typed.shapes import Shape


def read_forwarded(data_type: DataType, text: bytes) -> EncodedData:
    """Parse a client's input, and return the JSON that the hub forwards."""
    model = data_type.read_input(text)
    return EncodedData(without_omitted(data_type, encode_data(model, sys.maxsize), model, None, ()), model)


def without_omitted(data_type: DataType, text: bytes, value: Any, given: Any, whole: Container[int]) -> bytes:
    """Return ``text``, the dump of ``value``, without the defaults of the keys that its input ``given`` omitted.

    ``whole`` has the ``id()`` of each instance and row in the input.
    """
    json = decode_data(text)
    _remove(data_type.shapes.root, value, given, json, whole)
    return encode_data(json, sys.maxsize)


def _remove(shape: Shape, value: Any, given: Any, json: Any, whole: Container[int]) -> None:
    """``json`` is None if it is unknown where ``value`` was written."""
    if not shape.has_partial_update or id(value) in whole or (isinstance(given, dict) and id(given) in whole):
        return
    record = shape.by_class.get(type(value))
    if record is None:
        parts = parts_of(value)
        inputs, dumps = aligned(given, parts), aligned(json, parts)
        for key, each in parts.items():
            inner = shape.item(key) if isinstance(value, COLLECTIONS) else shape.value(key)
            _remove(inner, each, inputs.get(key), dumps.get(key), whole)
        return
    unset = record.fields.keys() - value.model_fields_set if is_model(value) else ()
    for name, default in record.omissible.items():
        is_omitted = name in unset and _is_default(getattr(value, name), default)
        if is_omitted and json is None:
            raise unencodable(
                f"the omitted key {record.cls.__name__}.{name} can't be left out of what a serializer writes;"
                " pass every key, or an instance"
            )
        if is_omitted and isinstance(json, dict):
            json.pop(record.sent[name], None)
    for name, inner in record.nested.items():
        key = record.sent.get(name)
        inputs, dumps = ({key: given}, {key: json}) if record.is_root else (parts_of(given), parts_of(json))
        if name not in unset and key is not None and (json is None or key in dumps):
            field = getattr(value, name)
            # A serializer may sort or filter a collection.
            dump = None if name in record.serialized and not is_model(field) else dumps.get(key)
            _remove(inner, field, inputs.get(key, inputs.get(name)), dump, whole)


def _is_default(value: Any, default: Any) -> bool:
    """With ``validate_default``, Pydantic may convert a default, for example from an enum member to its value."""
    if value == default:
        return True
    from pydantic_core import to_jsonable_python

    actual, expected = (to_jsonable_python(each, bytes_mode="hex", fallback=id) for each in (value, default))
    if isinstance(value, set | frozenset) and isinstance(expected, list):
        return set(map(repr, actual)) == set(map(repr, expected))
    return bool(actual == expected)

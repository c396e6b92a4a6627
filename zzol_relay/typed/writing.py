"""``write`` validates an event's data with its declared type, and dumps it with the same type."""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import orjson

from zzol_relay.base.errors import EventError, InvalidEventError
from zzol_relay.base.events.data import EncodedData, JsonText, encode_data
from zzol_relay.base.events.pydantic_models import check_dump
from zzol_relay.base.events.unencodable import is_database_error, unencodable
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.instances import Conversion
from zzol_relay.typed.partial_updates import without_omitted
from zzol_relay.typed.read_back import Dump, changed_class, changed_field
from zzol_relay.typed.row_masks import own_dump_methods
from zzol_relay.typed.rows import is_mapped

_NAIVE_TIME = re.compile(rb':\d\d(?:\.\d+)?"')
_TOO_DEEP = re.compile("Circular reference detected|serialization depth exceeded")


def write(data_type: DataType, data: object) -> bytes:
    """Return the JSON to send. Raise ``InvalidEventError``, which quotes no value, if any step fails."""
    try:
        return _write(data_type, data)
    except EventError:
        raise
    except data_type.validation_error as error:
        refusal = data_type.convert_error(error)
    except Exception as error:
        if is_database_error(error):
            raise
        refusal = unencodable(f"does not fit {data_type.name}: {_cause(error)}")
    # Raise outside the except block to avoid chaining the original exception, which may contain values.
    raise refusal


def checked_input(declared: DataType, read: Callable[[bytes], Any], text: bytes) -> EncodedData:
    """Parse an input that the hub forwards as a ``declared`` event, and check it like any other event of that type."""
    result = read(text)
    is_partial = type(result) is EncodedData
    # The client gets the text of an InvalidEventError. Unlike write(), don't turn other exceptions into one, because it
    # would name the application's files.
    whole = _write(declared, result.made_of if is_partial else result)
    return result if is_partial else EncodedData(whole, result)


def _write(data_type: DataType, data: Any) -> bytes:
    conversion = Conversion(data_type.shapes)
    root = data_type.shapes.root
    is_instance = root.record_of(data) is not None and not is_mapped(data)
    # An instance was validated when it was created, and a validator must not be applied to it twice.
    given, value = (None, data) if is_instance else _validated(data_type, conversion, data)
    value = conversion.narrowed(root, value)
    written = _dump(data_type, value, "json")
    text = _encoded(data_type, value, written)
    if not is_instance and root.has_partial_update:
        text = without_omitted(data_type, text, value, given, conversion.whole)
    _check_read_back(data_type, conversion, Dump(written, value), text)
    return text


def _validated(data_type: DataType, conversion: Conversion, data: Any) -> tuple[Any, Any]:
    """Return the input that was validated, unless it is JSON text, and the result."""
    if type(data) in (JsonText, orjson.Fragment):
        return None, data_type.read(encode_data(data, sys.maxsize))
    source = data.made_of if type(data) is EncodedData else data
    given = conversion.as_input(data_type.shapes.root, source)
    with suppress(data_type.validation_error):
        return given, conversion.validate(data_type.adapter, given)
    # Some values fit only as JSON, such as a UUID in a str field. This also drops the keys that the model forbids.
    if not conversion.has_undeclared_object(given):
        with suppress(InvalidEventError):
            return given, data_type.read(encode_data(given if source is data else data, sys.maxsize))
    return given, conversion.validate(data_type.adapter, given, extra="ignore")


def _encoded(data_type: DataType, value: Any, written: Any) -> bytes:
    text = encode_data(written, sys.maxsize)
    # Pydantic may write NaN as null, and writes a naive datetime without complaint. Only a second dump can tell.
    if b"null" in text or _NAIVE_TIME.search(text):
        # A set of models can only be dumped in JSON mode, because the dumped dicts aren't hashable.
        with suppress(TypeError):
            check_dump(_dump(data_type, value, "python"), written)
    return text


def _dump(data_type: DataType, value: Any, mode: Any) -> Any:
    # Disable Pydantic's warnings, which would leak field values into logs.
    if own_dump_methods(value.__class__):
        return value.model_dump(mode=mode, warnings=False)
    return data_type.adapter.dump_python(value, mode=mode, warnings=False)


def _check_read_back(data_type: DataType, conversion: Conversion, first: Dump, text: bytes) -> None:
    root = data_type.shapes.root
    read = _read_as_consumer(data_type, text)
    if root.has_ambiguous_union and (change := changed_class(root, first.source, read)):
        raise unencodable(f"{change}; give each model in the union a Literal field, or use only one of the types")
    if _dump(data_type, read, "json") == first.json:
        return
    second = _dump_again(data_type, conversion, read)
    field = changed_field(first, second, data_type.name, skip_defaults=True)
    if field is None and changed_field(first, second, data_type.name):
        # Only defaults have changed, in their first validation. Like any other value, they must survive a second one.
        read = _read_as_consumer(data_type, encode_data(second.json, sys.maxsize))
        field = changed_field(second, _dump_again(data_type, conversion, read), data_type.name)
    if field:
        raise unencodable(
            f"{field} would change again when a consumer reads the event. Its validators, serializers and settings"
            " such as str_strip_whitespace must together leave their result unchanged, and a value that you assign"
            " must be valid already"
        )


def _read_as_consumer(data_type: DataType, text: bytes) -> Any:
    try:
        return data_type.read(text)
    except InvalidEventError as error:
        raise unencodable(f"consumers couldn't read what the model writes, which {error.reason}") from None


def _dump_again(data_type: DataType, conversion: Conversion, read: Any) -> Dump:
    # A validator may have built a subclass.
    again = conversion.narrowed(data_type.shapes.root, read)
    return Dump(_dump(data_type, again, "json"), again)


def _cause(error: BaseException) -> str:
    """Say what was raised and where, without the exception's message."""
    if isinstance(error, RecursionError) or (type(error) is ValueError and _TOO_DEEP.search(str(error))):
        return "it has a cycle, or is nested too deeply"
    # Pydantic wraps the exceptions of serializers.
    while type(error).__name__ == "PydanticSerializationError" and error.__cause__ is not None:
        error = error.__cause__
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    place = "".join(f" in {each.name}() at {each.filename}:{each.lineno}" for each in frames)
    return f"{type(error).__name__} was raised{place}"

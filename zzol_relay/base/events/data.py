"""Encode, decode and validate JSON payloads. All code that accepts payloads or decodes them uses this module.

Payloads travel as text and are never rewritten in transit. Every reader must be able to decode an accepted payload, so
it must be valid UTF-8, contain no lone surrogates, and be nested at most 512 levels deep. ``procedures.sql`` is at
least as strict.

JSON from a backend may contain numbers of any size. JSON from clients has tighter limits, because Python must be able
to re-encode it: numbers must be within the range of a double, and nesting is limited to 254 levels.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import re
import sys
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Any

import msgspec
import orjson

from zzol_relay.base.errors import InvalidEventError, PayloadTooLargeError
from zzol_relay.base.events.pydantic_models import (
    dump_dataclass,
    dump_model,
    encode_model,
    is_model,
    is_pydantic_dataclass,
)
from zzol_relay.base.events.unencodable import is_database_error, unencodable

_MAX_DEPTH = 254
"""The deepest nesting that orjson can encode."""
_MAX_DEPTH_OF_TEXT = 512
"""Nesting limit for pre-encoded JSON. Readers decode recursively, and Python's default recursion limit is 1,000."""
_TOO_LARGE = 2**1024 - 2**970
"""The smallest integer that overflows a double."""
_MAX_UNCHECKED_BYTES = 308
"""JSON up to this length is too short to contain an oversized integer or to exceed the nesting limit."""
_OPTIONS = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_DOWN, _UP = b"\x01", b"\xff"
"""1 and -1 as signed bytes."""
_AS_STEPS = bytes.maketrans(b"[{]}", 2 * _DOWN + 2 * _UP)
_NOT_STRUCTURE = bytes(each for each in range(256) if each not in b'[]{}"')
_QUICK_ROUNDS = 4
_NEVER_FLOAT = frozenset({str, int, bool, type(None)})
_NOT_FINITE = "NaN and infinities are not JSON"
_CYCLE_ADVICE = (
    "The data is nested too deeply or has a cycle. If dataclass rows refer to each other, as with back_populates, pass"
    " a dict or Model.model_validate(row, from_attributes=True)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class JsonText:
    """Pre-encoded JSON that is sent unchanged. Raises ``InvalidEventError`` if readers couldn't decode it."""

    text: bytes

    def __post_init__(self) -> None:
        _check_readable(self.text)


class EncodedData:
    """JSON encoded by the relay, together with the original object (``made_of``), which declared event types need."""

    def __init__(self, text: bytes, made_of: object) -> None:
        self.text = text
        self.made_of = made_of


_decode = msgspec.json.Decoder().decode
_decode_huge = msgspec.json.Decoder(float_hook=float).decode


def decode_data(text: bytes) -> Any:
    """Decode JSON, raising ``ValueError`` if it is invalid. Unlike orjson, this keeps large integers exact.

    Other numbers become plain floats, because orjson and msgspec couldn't re-encode a type that kept all the digits.
    ``1e400`` becomes infinity, as it does with the ``json`` module and in JavaScript.
    """
    try:
        try:
            return _decode(text)
        except msgspec.ValidationError:
            return _decode_huge(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def decode_client_data(text: bytes) -> Any:
    """Decode JSON from a client. Raise ``InvalidEventError`` unless the result can be re-encoded as a payload."""
    try:
        value = _decode(text)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        check_json(text)
        raise InvalidEventError("data", f"not JSON: {error}") from None
    if len(text) > _MAX_UNCHECKED_BYTES:
        _check_depth(text)
        try:
            orjson.dumps(value)
        except orjson.JSONEncodeError:
            check_json(text)
    return value


def format_data(text: bytes, indent: int = -1) -> str:
    """Format JSON for display, preserving its numbers and keys. Raise ``ValueError`` if it is invalid."""
    try:
        text = msgspec.json.format(text, indent=indent)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None
    if b"\\" in text:
        # Many libraries escape all non-ASCII characters. Re-encode the strings to make them readable.
        text = _STRING.sub(lambda string: orjson.dumps(orjson.loads(string[0])), text)
    return text.decode()


def check_json(text: bytes) -> None:
    """Raise ``InvalidEventError`` unless the text can be decoded and then re-encoded as a payload."""
    try:
        orjson.loads(text)
    except orjson.JSONDecodeError as error:
        reason = "a number is over 1.8e308" if "infinity" in error.msg else f"not JSON: {error.msg}"
        raise InvalidEventError("data", reason) from None
    if len(text) > _MAX_UNCHECKED_BYTES:
        _check_depth(text)


def is_deeper_than(text: bytes, levels: int) -> bool:
    """Return True if ``text``, which must be valid JSON, is nested more than ``levels`` deep.

    This scans the text instead of the decoded value, because decoding drops all but the last value of a duplicate key.
    """
    marks = text.translate(_AS_STEPS, _NOT_STRUCTURE)
    if marks.count(_DOWN) <= levels:
        return False
    if b"\\" in text:
        # An escaped quote does not end its string.
        unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
        marks = unescaped.translate(_AS_STEPS, _NOT_STRUCTURE)
    # Most strings contain no brackets and are empty by now. Dropping them first leaves split() far fewer pieces.
    outside_strings = marks.replace(b'""', b"").split(b'"')[::2]
    steps = b"".join(outside_strings)
    # Each round strips the innermost nesting level. For typical data, a few rounds leave nothing to scan.
    rounds = min(levels, _QUICK_ROUNDS)
    for _ in range(rounds):
        steps = steps.replace(_DOWN + _UP, b"")
    depths = itertools.accumulate(memoryview(steps).cast("b"))
    return max(depths, default=0) > levels - rounds


def encode_data(data: object, limit: int) -> bytes:
    """Encode ``data`` as JSON. Raise ``PayloadTooLargeError`` if the result exceeds ``limit`` bytes.

    This accepts the types that orjson supports, plus integers beyond 64 bits and Pydantic models. Other types raise
    ``InvalidEventError``. So do naive datetimes, as well as NaN and infinities, which orjson would silently encode as
    ``null``.

    As in Flask, ``Decimal`` values become strings, as do dict keys that are numbers, booleans or None.
    """
    if type(data) is JsonText:
        encoded = data.text
    elif type(data) is EncodedData:
        encoded = data.text
        _check_readable(encoded)
    else:
        try:
            encoded = orjson.dumps(data, _encode_other, _OPTIONS)
        except orjson.JSONEncodeError as error:
            encoded = _encode_converted(data, error)
        # Make a copy, because orjson's result keeps its whole buffer, which has at least 4 KiB.
        encoded = bytes(memoryview(encoded))
        if type(data) is orjson.Fragment:
            _check_readable(encoded)
        # orjson encodes NaN and infinities as null, so the slow search is needed only if the output contains null.
        elif b"null" in encoded and _has_non_finite(data):
            raise unencodable(_NOT_FINITE)
    if len(encoded) > limit:
        raise PayloadTooLargeError(len(encoded), limit)
    return encoded


def encode_like_event_data(value: object) -> object:
    """Convert a value that msgspec can't encode but ``encode_data`` can, as msgspec's ``enc_hook``.

    Raise ``TypeError`` for any other value, as msgspec would. msgspec also calls the hook for dict keys, which can't be
    ``Raw``, so strings and numbers are converted to their base types.
    """
    if value is None or isinstance(value, bool):
        # msgspec rejects these only as keys.
        return key_as_text(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if not is_model(value):
        with suppress(InvalidEventError):
            return msgspec.Raw(encode_data(value, sys.maxsize))
    return encode_model(value)


def _check_readable(text: bytes) -> None:
    """Raise ``InvalidEventError`` unless every reader can decode the text."""
    with suppress(InvalidEventError):
        # This is the fast path, and almost all data passes it.
        check_json(text)
        return
    try:
        decode_data(text)
    except ValueError as error:
        raise InvalidEventError("data", f"not JSON: {error}") from None
    if is_deeper_than(text, _MAX_DEPTH_OF_TEXT):
        raise InvalidEventError("data", f"nested more than {_MAX_DEPTH_OF_TEXT} levels deep")


def _check_depth(text: bytes) -> None:
    if is_deeper_than(text, _MAX_DEPTH):
        raise InvalidEventError("data", f"nested more than {_MAX_DEPTH} levels deep")


def _encode_other(value: object) -> object:
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise unencodable(f"the datetime {value.isoformat()} has no time zone")
        return value.isoformat()
    if is_model(value):
        return dump_model(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _public_fields(value)
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise unencodable(_NOT_FINITE)
        return str(value)
    raise unencodable(f"a value of type {type(value).__name__} is not JSON")


def _public_fields(dataclass: Any) -> object:
    if is_pydantic_dataclass(dataclass):
        return dump_dataclass(dataclass)
    names = getattr(dataclass, "__dict__", None) or [field.name for field in dataclasses.fields(dataclass)]
    fields = {name: getattr(dataclass, name) for name in names if not name.startswith("_")}
    state = getattr(dataclass, "_sa_instance_state", None)
    return fields | _unloaded_columns(dataclass, state) if state and state.has_identity else fields


def _unloaded_columns(row: object, state: Any) -> dict[str, object]:
    """Load the columns that a SQLAlchemy row's ``__dict__`` lacks after a flush or a commit."""
    # A column that the mapping or the query defers may be secret. The query's are in ``callables``.
    columns = [each.key for each in state.mapper.column_attrs if not each.deferred and each.key not in state.callables]
    names = [name for name in columns if name not in vars(row) and not name.startswith("_")]
    if state.detached and not state.expired:
        # The row still has its values, except those that the database generated, which nothing can fetch anymore.
        names = [name for name in names if name not in state.expired_attributes]
    if state.load_options and state.expired_attributes.intersection(names):
        # Expiry removes a column from ``callables``, and the options don't say in public which columns they defer.
        raise unencodable(
            f"{type(row).__name__} has expired columns that its query's loader options may have deferred; call"
            " session.flush() and session.refresh() on it first, or pass a dict"
        )
    try:
        return {name: getattr(row, name) for name in names}
    except Exception as error:
        if is_database_error(error):
            raise
        what = f"{type(row).__name__} has no value for {', '.join(names)}"
        raise unencodable(f"{what}; after a commit or a flush, call session.refresh() on it first") from None


def _encode_converted(data: object, error: BaseException) -> bytes:
    """Retry encoding on the slow path after orjson has raised ``error``.

    This converts non-string keys and integers beyond 64 bits, which orjson rejects.
    """
    if "64-bit" in str(error) or "Dict key" in str(error):
        try:
            return orjson.dumps(_converted(data), _encode_other, _OPTIONS)
        except (orjson.JSONEncodeError, RecursionError) as second:
            error = second
    if error.__cause__ and (isinstance(error.__cause__, InvalidEventError) or is_database_error(error.__cause__)):
        raise error.__cause__ from None
    if "Recursion limit" in str(error) or isinstance(error, RecursionError):
        reason = f"not JSON: {error}. {_CYCLE_ADVICE}"
        if _is_endless(data):
            raise unencodable(reason) from None
        # A client's data can exceed the nesting limit once the application has wrapped it.
        raise InvalidEventError("data", reason) from None
    raise unencodable(f"not JSON: {error}") from None


def _is_endless(data: object) -> bool:
    """Return whether the data has a cycle, or is nested far deeper than a client's data may be."""
    try:
        with suppress(InvalidEventError):
            _converted(data)
    except RecursionError:
        return True
    return False


def _converted(value: object) -> object:
    if isinstance(value, Enum):
        return _converted(value.value)
    if isinstance(value, int) and not isinstance(value, bool):
        if abs(value) >= _TOO_LARGE:
            raise unencodable("a number is over 1.8e308")
        return orjson.Fragment(int.__repr__(value))
    if is_model(value):
        return _converted(dump_model(value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _converted(_public_fields(value))
    if isinstance(value, dict):
        converted = dict(zip(map(key_as_text, value), map(_converted, value.values()), strict=True))
        if len(converted) < len(value):
            raise unencodable('two keys of a dict are the same key in JSON, as 1 and "1" are; keep one')
        return converted
    if isinstance(value, list) or type(value) is tuple:
        return list(map(_converted, value))
    return value


def key_as_text(key: object) -> str:
    """Convert a dict key to a JSON object key. Raise ``InvalidEventError`` if it can't be converted."""
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, float) and not math.isfinite(key):
        raise unencodable(_NOT_FINITE)
    if isinstance(key, int) and abs(key) >= _TOO_LARGE:
        raise unencodable("a number is over 1.8e308")
    if key is None or isinstance(key, int | float):
        return json.dumps(key)
    kind = type(key).__name__
    raise unencodable(f"not JSON: Dict key must be str or a number; convert the key of type {kind}")


def _has_non_finite(value: object) -> bool:
    if isinstance(value, float):
        return not math.isfinite(value)
    if isinstance(value, Enum):
        return _has_non_finite(value.value)
    if isinstance(value, (dict, list, tuple)):
        for each in value.values() if isinstance(value, dict) else value:
            if type(each) not in _NEVER_FLOAT and _has_non_finite(each):
                return True
        return False
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        # Look only at what is sent, because reading a row's other attributes would load them.
        return _has_non_finite(_public_fields(value))
    return False

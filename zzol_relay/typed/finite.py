"""Detect NaN and infinity in client input. JSON has neither, but Pydantic parses them from strings like ``"NaN"``."""

from __future__ import annotations

import cmath
import dataclasses
import json
import re
import string
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from decimal import Decimal
from typing import Any

import orjson

from zzol_relay.base.events.pydantic_models import is_model

FieldRefs = Collection[tuple[type, str]]
"""A collection of ``(class, field name)`` pairs."""
EXTRAS = "__pydantic_extra__"
"""The placeholder field name for the extra keys of a model with ``extra="allow"``."""

_NON_ASCII = bytes(range(128, 256))
_FOLD = bytes.maketrans(
    f"{string.ascii_uppercase}{string.digits}".encode() + _NON_ASCII,
    string.ascii_lowercase.encode() + b"0" * (len(string.digits) + len(_NON_ASCII)),
)
"""Lowercases letters and maps digits to 0. Non-ASCII bytes count as digits, since Python parses any Unicode digit."""
_SEPARATORS = f"{string.punctuation} ".encode().replace(b"\\", b"")
_HINTS = (b"nan", b"inf", b"e000", b"0" * 200, b"\\")
_NON_FINITE_SPELLING = re.compile(r"(nan|inf|infinity)j?(?![a-z])|\de\d{3}|\d{200}|\\u", re.IGNORECASE)
_OVERFLOW_THRESHOLD = 1e200
"""Numbers this large may overflow to infinity if a validator multiplies them."""
_SEPARATOR = re.compile(r"[\W_]+")
_BETWEEN_STRINGS = "é"
"""The delimiter for searching many strings at once. It matches neither ``_SEPARATOR`` nor ``_NON_FINITE_SPELLING``."""
_STRING = re.compile(rb'("(?:[^"\\]++|\\.)*+")')
_SCALARS = (str, int, float, complex, Decimal)
_MISSPELL = str.maketrans("nNeE", "mMdD")
"""Breaks spellings like "nan", "inf" and "1e999" while keeping names alphabetic and UUIDs hexadecimal."""


def require_finite(value: Any) -> Any:
    """Reject NaN and infinity. This function is used as a Pydantic validator."""
    if has_non_finite(value):
        from pydantic_core import PydanticKnownError

        raise PydanticKnownError("finite_number")
    return value


def has_non_finite(value: object, except_in: FieldRefs = ()) -> bool:
    """Return whether ``value`` contains NaN or infinity, ignoring defaults and the fields in ``except_in``.

    A ``Decimal`` also counts if converting it to a float would give infinity.
    """
    return any(map(_is_non_finite, _values_in(value, except_in)))


def has_non_finite_hint(text: bytes) -> bool:
    """A cheap prefilter. If it returns False, so does ``may_parse_as_non_finite``."""
    folded = text.translate(_FOLD, _SEPARATORS)
    return any(hint in folded for hint in _HINTS)


def may_parse_as_non_finite(text: bytes) -> bool:
    """Return whether any value in the JSON could be parsed as NaN or infinity.

    If none could, any non-finite number in the validated model came from the application rather than the client.
    """
    # Parse objects as lists of pairs, so that a duplicate key can't hide a value.
    values = set(_values_in(json.loads(text, object_pairs_hook=list)))
    strings = {each for each in values if isinstance(each, str)}
    if any(isinstance(each, int | float) and abs(each) >= _OVERFLOW_THRESHOLD for each in values - strings):
        return True
    return _may_be_non_finite(_BETWEEN_STRINGS.join(strings))


def misspelled(text: bytes) -> bytes:
    """Return the JSON with ``_MISSPELL`` applied to every string that could be parsed as NaN or infinity."""
    parts = _STRING.split(text)
    strings = {each: orjson.loads(each) for each in set(parts[1::2])}
    suspects = {each: value for each, value in strings.items() if _may_be_non_finite(value)}
    changed = {each: orjson.dumps(value.translate(_MISSPELL)) for each, value in suspects.items()}
    return b"".join(map(changed.get, parts, parts))


def non_finite_in(value: object) -> list[tuple[int, str]]:
    """Return ``(position, text)`` for each non-finite number, where the position is its index among all scalars."""
    return [(position, str(each)) for position, each in enumerate(_values_in(value)) if _is_non_finite(each)]


def _may_be_non_finite(text: str) -> bool:
    # Also search without separators, because a validator may strip them (from "1,000", for example).
    return bool(_NON_FINITE_SPELLING.search(text) or _NON_FINITE_SPELLING.search(_SEPARATOR.sub("", text)))


def _is_non_finite(value: object) -> bool:
    if isinstance(value, Decimal):
        return not value.is_finite() or not cmath.isfinite(value)
    return isinstance(value, float | complex) and not cmath.isfinite(value)


def _values_in(root: object, except_in: FieldRefs = ()) -> Iterator[object]:
    stack: list[Any] = [root]
    # Guard against cycles: a validator may have linked a child to its parent.
    seen: set[int] = set()
    while stack:
        value = stack.pop()
        if isinstance(value, _SCALARS):
            yield value
        elif id(value) not in seen:
            seen.add(id(value))
            stack += _parts_of(value, except_in)


def _parts_of(value: Any, except_in: FieldRefs) -> list[object]:
    if isinstance(value, list | tuple | set | frozenset | deque):
        return list(value)
    if isinstance(value, Mapping):
        return [*value, *value.values()]
    return [each for name, each in _given_fields(value).items() if (type(value), name) not in except_in]


def _given_fields(value: Any) -> dict[str, object]:
    if is_model(value):
        set_fields = {name: each for name, each in value.__dict__.items() if name in value.model_fields_set}
        return set_fields | {EXTRAS: value.model_extra}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        pairs = [(field, getattr(value, field.name, None)) for field in dataclasses.fields(value)]
        return {field.name: each for field, each in pairs if each is not field.default}
    if hasattr(type(value), "get_secret_value"):
        return {"secret": value.get_secret_value()}
    return {}

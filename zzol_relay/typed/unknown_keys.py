"""Remove the keys that a reader's model forbids: fields added by a newer release, and its own computed fields."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec

Location = Sequence[int | str]

# Keep the digits of decimal numbers, because a Decimal field reads them exactly.
_decode = msgspec.json.Decoder(float_hook=lambda digits: msgspec.Raw(digits.encode())).decode


def without_keys(text: bytes, locations: Iterable[Location], kept: Collection[object]) -> bytes:
    """Remove the key at each of the locations that Pydantic has reported, unless its name is in ``kept``."""
    data = _decode(text)
    found = [(_value_at(data, path), key) for *path, key in locations if key not in kept]
    for owner, key in found:
        if isinstance(owner, dict):
            owner.pop(key, None)
    return msgspec.json.encode(data)


def _value_at(data: Any, path: Location) -> Any:
    """Follow the path, skipping the labels of union members."""
    tagged = None
    for part in path:
        is_index = isinstance(data, list) and isinstance(part, int) and part < len(data)
        is_key = isinstance(data, dict) and isinstance(data.get(part), dict | list)
        # In {"kind": "text", "text": {...}}, the first "text" of the path is the tag of a discriminated union.
        if is_key and data is not tagged and part in data.values():
            tagged = data
        elif is_index or is_key:
            data = data[part]
    return data

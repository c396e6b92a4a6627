"""Encode the application's values for clients outside of events: snapshots, replies, direct sends and presence.

These accept more than event data does, such as sets and naive datetimes, because a reply is encoded after its
transaction has committed. They leave out the same fields as events do.
"""

from __future__ import annotations

import copy
import dataclasses
from enum import Enum
from typing import Any

import msgspec

from zzol_relay.base.events.data import encode_like_event_data

_ENCODER = msgspec.json.Encoder(enc_hook=encode_like_event_data)


def encode_for_client(value: object, encoder: msgspec.json.Encoder = _ENCODER) -> bytes:
    """Encode ``value`` without the dataclass fields whose names start with an underscore."""
    text = encoder.encode(value)
    # msgspec has no option to skip these fields. Most data has none, so the slow copy is rarely needed.
    return encoder.encode(_public(value)) if b'"_' in text else text


def _public(value: Any) -> Any:
    if isinstance(value, Enum):
        return _public(value.value)
    if isinstance(value, dict):
        return {key: _public(each) for key, each in value.items()}
    if isinstance(value, set | frozenset) and all(isinstance(each, str | int | float) for each in value):
        # Keep the set, so that an encoder can still sort it.
        return value
    if isinstance(value, list | tuple | set | frozenset):
        return list(map(_public, value))
    if isinstance(value, msgspec.Struct):
        struct = copy.copy(value)
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(struct, name, _public(getattr(value, name)))
        return struct
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else getattr(value, "__attrs_attrs__", None)
    if fields is None:
        return value
    values = {each.name: getattr(value, each.name, msgspec.UNSET) for each in fields if not each.name.startswith("_")}
    return {name: _public(each) for name, each in values.items() if each is not msgspec.UNSET}

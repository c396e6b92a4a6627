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
import orjson

from zzol_relay.base.events.data import encode_like_event_data
from zzol_relay.base.events.pydantic_models import dump_dataclass, is_pydantic_dataclass

_ENCODER = msgspec.json.Encoder(enc_hook=encode_like_event_data)


def encode_for_client(value: object, encoder: msgspec.json.Encoder = _ENCODER) -> bytes:
    """Encode ``value`` without the dataclass fields that are excluded, or whose names start with an underscore."""
    # msgspec has no option to skip these fields. Most data is plain JSON, so the slow copy is rarely needed.
    try:
        orjson.dumps(value, option=orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_NON_STR_KEYS)
    except orjson.JSONEncodeError:
        value = _public(value)
    return encoder.encode(value)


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
    if is_pydantic_dataclass(value):
        return dump_dataclass(value, strict=False)
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else getattr(value, "__attrs_attrs__", None)
    if fields is None:
        return value
    values = {each.name: getattr(value, each.name, msgspec.UNSET) for each in fields if not each.name.startswith("_")}
    return {name: _public(each) for name, each in values.items() if each is not msgspec.UNSET}

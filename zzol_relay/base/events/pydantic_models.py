"""Support for Pydantic models in event payloads.

This module never imports Pydantic, because any application that has a model has already imported it. The JSON encoders
call this module only for types that they don't recognize, so it adds no overhead for other payloads.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections import deque
from datetime import datetime
from typing import Any

from zzol_relay.base.events.unencodable import unencodable

COLLECTIONS = (list, tuple, set, frozenset, deque)


def is_model(value: object) -> bool:
    module = sys.modules.get("pydantic.main")
    # BaseModel may not exist yet if another thread is still importing Pydantic.
    return isinstance(value, getattr(module, "BaseModel", ()))


def is_model_class(value: object) -> bool:
    module = sys.modules.get("pydantic.main")
    return isinstance(value, type) and issubclass(value, getattr(module, "BaseModel", ()))


def is_pydantic_dataclass(value: object) -> bool:
    return hasattr(type(value), "__pydantic_serializer__") and dataclasses.is_dataclass(value)


def dump_dataclass(value: Any, *, strict: bool = True) -> object:
    """Dump a Pydantic dataclass like a model, so that its serializers and excluded fields apply.

    With ``strict``, reject naive datetimes and non-finite floats.
    """
    dump = type(value).__pydantic_serializer__.to_python
    try:
        written = dump(value, mode="json", warnings=False)
        if strict:
            check_dump(dump(value, warnings=False), written)
    except (ValueError, TypeError) as error:
        raise unencodable(f"the dataclass {type(value).__name__} is not JSON: {error}") from None
    if not isinstance(written, dict):
        return written
    return {name: each for name, each in written.items() if not name.startswith("_")}


def encode_model(value: object) -> object:
    """Serialize a model, as msgspec's ``enc_hook``. Raise ``TypeError`` for any other value, as msgspec would."""
    if not is_model(value):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return dump_model(value)


def dump_model(model: Any) -> object:
    """Return ``model_dump(mode="json")``, but raise ``InvalidEventError`` if it would silently lose information."""
    try:
        # Disable Pydantic's warnings, which would leak field values into logs.
        written = model.model_dump(mode="json", warnings=False)
    except (ValueError, TypeError) as error:
        raise unencodable(f"the model {type(model).__name__} is not JSON: {error}") from None
    try:
        original = model.model_dump(warnings=False)
    except (ValueError, TypeError):
        # A set of models can only be dumped in JSON mode, because the dumped dicts aren't hashable.
        original = written
    check_dump(original, written)
    if "sqlmodel" in sys.modules:
        _check_loaded(model)
    return written


def names_set_in(model: Any) -> set[str]:
    """Return the names and aliases of explicitly set fields, including those inside a ``RootModel``'s root value."""
    names: set[str] = set(model.model_fields_set)
    for by_alias in (False, True):
        written = model.model_dump(
            mode="json", by_alias=by_alias, exclude_unset=True, warnings=False, fallback=lambda value: None
        )
        if isinstance(written, dict):
            names.update(written)
    return names


def check_dump(original: Any, written: object) -> None:
    """Reject naive datetimes and non-finite floats, as in plain data, unless a custom serializer converted them."""
    if isinstance(written, dict):
        has_same_shape = isinstance(original, dict) and len(original) == len(written)
        for pair in zip((original if has_same_shape else written).values(), written.values(), strict=True):
            check_dump(*pair)
    elif isinstance(written, list):
        has_same_shape = isinstance(original, COLLECTIONS) and len(original) == len(written)
        for pair in zip(original if has_same_shape else written, written, strict=True):
            check_dump(*pair)
    elif isinstance(written, str):
        if isinstance(original, datetime) and original.utcoffset() is None and written == original.isoformat():
            raise unencodable(f"the datetime {written} has no time zone")
    elif isinstance(number := original if written is None else written, float) and not math.isfinite(number):
        raise unencodable("NaN and infinities are not JSON")


def _check_loaded(value: Any) -> None:
    """Reject a model that has expired SQLAlchemy columns.

    Pydantic omits expired columns, so a SQLModel row would be serialized as ``{}`` after a commit. The columns aren't
    reloaded here, because the query could block an event loop.
    """
    if is_model(value):
        own = vars(value)
        names = [name for name, field in type(value).model_fields.items() if not field.exclude]
        if "_sa_instance_state" in own and (missing := [name for name in names if name not in own]):
            what = f"{type(value).__name__} has no value for {', '.join(missing)}"
            raise unencodable(f"{what}; after a commit or a flush, call session.refresh() on it first")
        value = [own.get(name) for name in names]
    if isinstance(value, (dict, *COLLECTIONS)):
        for each in value.values() if isinstance(value, dict) else value:
            _check_loaded(each)

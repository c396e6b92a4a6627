"""Pydantic models as data. Pydantic is never imported here: an application that has a model has imported it.

The encoders come here only with a value that they do not know, so other data costs nothing.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from datetime import datetime
from typing import Any

from zzol_relay.base.errors import InvalidEventError

_COLLECTIONS = (list, tuple, set, frozenset, deque)


def is_model(value: object) -> bool:
    module = sys.modules.get("pydantic.main")
    # Another thread may be in the middle of importing it.
    return isinstance(value, getattr(module, "BaseModel", ()))


def is_model_class(value: object) -> bool:
    module = sys.modules.get("pydantic.main")
    return isinstance(value, type) and issubclass(value, getattr(module, "BaseModel", ()))


def encode_model(value: object) -> object:
    """The ``enc_hook`` for msgspec. For other values than models, it raises ``TypeError`` as msgspec would."""
    if not is_model(value):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return dump_model(value)


def dump_model(model: Any, **options: Any) -> object:
    """What ``model_dump(mode="json")`` gives. Raises ``InvalidEventError`` where that would lose something silently."""
    try:
        # Pydantic's warnings quote the values, and end up in logs.
        written = model.model_dump(mode="json", warnings=False, **options)
    except (ValueError, TypeError) as error:
        raise InvalidEventError("data", f"the model {type(model).__name__} is not JSON: {error}") from None
    try:
        original = model.model_dump(warnings=False, **options)
    except (ValueError, TypeError):
        # A set of models has only the JSON form.
        original = written
    _check(original, written)
    # A caller that chooses the columns checks that they are loaded.
    if "sqlmodel" in sys.modules and "include" not in options:
        _check_loaded(model)
    return written


def names_set_in(model: Any) -> set[str]:
    """The names and the aliases of the fields that were given a value. Those of a ``RootModel`` are inside its root."""
    names: set[str] = set(model.model_fields_set)
    for by_alias in (False, True):
        written = model.model_dump(
            mode="json", by_alias=by_alias, exclude_unset=True, warnings=False, fallback=lambda value: None
        )
        if isinstance(written, dict):
            names.update(written)
    return names


def _check(original: Any, written: object) -> None:
    """Refuse what is refused outside of models, unless a serializer of the model has made something else of it."""
    if isinstance(written, dict):
        has_same_shape = isinstance(original, dict) and len(original) == len(written)
        for pair in zip((original if has_same_shape else written).values(), written.values(), strict=True):
            _check(*pair)
    elif isinstance(written, list):
        has_same_shape = isinstance(original, _COLLECTIONS) and len(original) == len(written)
        for pair in zip(original if has_same_shape else written, written, strict=True):
            _check(*pair)
    elif isinstance(written, str):
        if isinstance(original, datetime) and original.utcoffset() is None and written == original.isoformat():
            raise InvalidEventError("data", f"the datetime {written} has no time zone")
    elif isinstance(number := original if written is None else written, float) and not math.isfinite(number):
        raise InvalidEventError("data", "NaN and infinities are not JSON")


def _check_loaded(value: Any) -> None:
    """Refuse a model with expired columns.

    Pydantic leaves out the columns that SQLAlchemy has expired. After a commit, a row of SQLModel would be ``{}``.

    They are not loaded here, because that would block an event loop.
    """
    if is_model(value):
        own = vars(value)
        names = [name for name, field in type(value).model_fields.items() if not field.exclude]
        if "_sa_instance_state" in own and (missing := [name for name in names if name not in own]):
            what = f"{type(value).__name__} has no value for {', '.join(missing)}"
            raise InvalidEventError("data", f"{what}; after a commit or a flush, call session.refresh() on it first")
        value = [own.get(name) for name in names]
    if isinstance(value, (dict, *_COLLECTIONS)):
        for each in value.values() if isinstance(value, dict) else value:
            _check_loaded(each)

"""Describes a ``ValidationError`` of Pydantic without its input. Pydantic is optional, so this never imports it."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from typing import Any

_NOT_SCHEMAS = ("default", "metadata")
"""Keys of a core schema whose values are the application's own objects."""


def invalid_fields(error: BaseException) -> list[str]:
    """The distinct paths and types of the errors, such as ``lines.*.price (missing)``. Empty for other exceptions.

    A part of a path is ``*`` unless the model declares that name, because the key of a dict is input.
    """
    core = sys.modules.get("pydantic_core")
    described = []
    try:
        if core is None or not isinstance(error, core.ValidationError):
            return []
        names = set(_field_names(_schema_of(error)))
        for each in error.errors():
            path = ".".join(part if part in names else "*" for part in each["loc"])
            described.append(f"{path} ({each['type']})" if path else each["type"])
    except Exception:
        # The core schema is not a stable API, and the failure must be stored in any case.
        return []
    return list(dict.fromkeys(described))


def _schema_of(error: BaseException) -> object:
    """The core schema that has refused the input, or None.

    The error has only the model's title. But the model, its instance or its ``TypeAdapter`` is the first argument of
    the function that has called the validator.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or not frames[-1].f_code.co_varnames:
        return None
    caller = frames[-1]
    model = caller.f_locals.get(caller.f_code.co_varnames[0])
    return getattr(model, "__pydantic_core_schema__", None) or getattr(model, "core_schema", None)


def _field_names(schema: object) -> Iterator[str]:
    """The names and aliases of all fields, also those of nested models."""
    left: list[Any] = [schema]
    seen = set()
    while left:
        node = left.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        match node:
            case {"type": "model-fields" | "typed-dict", "fields": dict() as fields}:
                yield from fields
                left += fields.values()
            case {"type": "model-field" | "typed-dict-field" | "dataclass-field"}:
                yield from _strings([node.get("name"), node.get("validation_alias")])
                left.append(node["schema"])
            case dict():
                left += (value for key, value in node.items() if key not in _NOT_SCHEMAS)
            case list() | tuple():
                left += node


def _strings(alias: object) -> Iterator[str]:
    """An alias is a name, a path, or a list of paths."""
    if isinstance(alias, str):
        yield alias
    elif isinstance(alias, list):
        for part in alias:
            yield from _strings(part)

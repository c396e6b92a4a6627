"""Refuses models with which the check of an event would pass, although its readers get something else."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.pydantic_models import is_model_class

Schema = dict[str, Any]
"""A part of a core schema of Pydantic."""


class Field(NamedTuple):
    """A field of a model, a dataclass or a ``TypedDict``, which is its ``owner``."""

    owner: str
    name: str
    alias: str
    """Its alias for writing, or else its name."""
    writes_alias: bool
    names_read: list[object]
    excluded: bool


def fields_in(core_schema: object) -> list[Field]:
    """All fields in a schema of Pydantic, also those inside other fields."""
    return [
        field_of(part, name, each) for part in _classes_in(core_schema) for name, each in fields_by_name(part).items()
    ]


def check_validates(core_schema: object, where: str) -> None:
    for part in _classes_in(core_schema):
        model = part["cls"]
        if is_model_class(model) and model.model_config.get("table"):
            raise ConfigurationError(
                f"{where}: {model.__name__} is a table of SQLModel, which checks no data;"
                " use a model without table=True"
            )


def check_aliases(fields: Sequence[Field], where: str) -> None:
    """Each field must have one name in JSON.

    By default, ``top: int = Field(0, alias="topScore")`` is written as ``top`` and read as ``topScore``. The event
    would fit, and every consumer would get 0.
    """
    for field in fields:
        if field.excluded:
            continue
        if field.alias != field.name and not field.writes_alias:
            raise ConfigurationError(
                f"{where}: {field.owner}.{field.name} has the alias {field.alias!r}, but is written as {field.name!r};"
                " set serialize_by_alias=True in its config"
            )
        if field.alias not in field.names_read:
            raise ConfigurationError(
                f"{where}: {field.owner}.{field.name} is written as {field.alias!r}, but is not read by that name;"
                " give it one alias for both"
            )


def _classes_in(core_schema: object) -> Iterator[Schema]:
    left: list[Any] = [core_schema]
    while left:
        part = left.pop()
        if isinstance(part, dict):
            if part.get("type") in ("model", "dataclass", "typed-dict") and isinstance(part.get("cls"), type):
                yield part
            left += part.values()
        elif isinstance(part, list | tuple):
            left += part


def fields_part_of(part: Schema) -> Schema | None:
    """The part of a class's schema that has its fields. None if it has none."""
    if part.get("root_model"):
        return None
    # Validators may stand between a class and its fields.
    while part["type"] not in ("model-fields", "dataclass-args", "typed-dict"):
        if "schema" not in part:
            return None
        part = part["schema"]
    return part


def fields_by_name(part: Schema) -> dict[str, Schema]:
    fields = (fields_part_of(part) or {}).get("fields", {})
    return fields if isinstance(fields, dict) else {each["name"]: each for each in fields}


def field_of(owner: Schema, name: str, field: Schema) -> Field:
    config = owner.get("config", {})
    return Field(
        owner=owner.get("cls", dict).__name__,
        name=name,
        alias=field.get("serialization_alias") or name,
        writes_alias=bool(config.get("serialize_by_alias")),
        names_read=_names_read(config, name, field.get("validation_alias")),
        excluded=bool(field.get("serialization_exclude")),
    )


def paths_of(alias: str | list[Any]) -> list[list[Any]]:
    """``alias`` is a name, a path such as ``["scores", 0]``, or a list of paths."""
    path_or_paths: list[Any] = [alias] if isinstance(alias, str) else alias
    return path_or_paths if isinstance(path_or_paths[0], list) else [path_or_paths]


def _names_read(config: Schema, name: str, alias: str | list[Any] | None) -> list[object]:
    if alias is None or config.get("validate_by_alias") is False:
        return [name]
    names: list[object] = [path[0] for path in paths_of(alias) if len(path) == 1]
    if config.get("validate_by_name"):
        names.append(name)
    return names

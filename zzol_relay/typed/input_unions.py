"""Limit the cost of validating unions in client input.

Pydantic fully validates each union member in turn. If two members contain the union recursively, every level of nesting
doubles the work, and a 300-byte input can block a hub for minutes. A member is therefore selected by its *tag* (a
discriminator field) whenever that gives the same result, and ``input_schema`` refuses such a union without tags.
"""

from __future__ import annotations

from collections.abc import Callable
from types import NoneType
from typing import NamedTuple

from zzol_relay.typed.core_schema import SCALAR_KINDS, Schema, validation_paths

_HIDDEN = "\0"
"""The prefix of the labels that this module adds to error paths."""

_NEVER_OBJECTS = (*SCALAR_KINDS, "list")
_NO_STRINGS = (NoneType, bool, int, float, list, dict)
_ALL = f"{_HIDDEN}all"
_NONE = f"{_HIDDEN}none"


class Tags(NamedTuple):
    """The ``Literal`` field that tells the models of a union apart."""

    key: str
    members: dict[str, int]
    """Maps each tag value to the index of its model in the union."""
    names: dict[int, str]
    has_default: bool


class _TagField(NamedTuple):
    values: list[str]
    has_default: bool


def tags_of(members: list[Schema], resolve: Callable[[Schema], Schema]) -> Tags | None:
    """Find a field whose value rules out all but one union member. Return None if there is no such field."""
    models: dict[int, Schema] = {}
    for position, member in enumerate(map(resolve, members)):
        while member["type"] == "function-after":
            member = resolve(member["schema"])
        if member["type"] not in _NEVER_OBJECTS:
            models[position] = member
    if len(models) < 2:
        return None
    fields = {position: _tag_fields(model) for position, model in models.items()}
    for key in next(iter(fields.values())):
        if any(key not in each for each in fields.values()):
            continue
        pairs = [(value, position) for position, each in fields.items() for value in each[key].values]
        is_unique = len(dict(pairs)) == len(pairs)
        if is_unique:
            names = {position: model["cls"].__name__ for position, model in models.items()}
            return Tags(key, dict(pairs), names, any(each[key].has_default for each in fields.values()))
    return None


def chosen_by_tag(tags: Tags, members: dict[int, Schema], union: Schema) -> Schema:
    """Build a tagged union that falls back to ``union`` if the tag is inconclusive.

    This happens, for example, when the input omits a tag that has a default.
    """
    labels = {position: f"{_HIDDEN}{position}{_HIDDEN}{name}" for position, name in tags.names.items()}
    by_tag = {value: labels[position] for value, position in tags.members.items()}
    without_tag = _ALL if tags.has_default else _NONE

    def choose(value: object) -> str:
        if type(value) is not dict:
            return _ALL
        if tags.key not in value:
            return without_tag
        tag = value[tags.key]
        if type(tag) is str:
            return by_tag.get(tag, _NONE)
        return _NONE if type(tag) in _NO_STRINGS else _ALL

    tag_field = {"type": "typed-dict-field", "schema": {"type": "literal", "expected": list(tags.members)}}
    refusal = {"type": "typed-dict", "fields": {tags.key: tag_field}}
    choices = {labels[position]: member for position, member in members.items()}
    return {"type": "tagged-union", "discriminator": choose, "choices": {**choices, _ALL: union, _NONE: refusal}}


def shown_path(path: tuple[int | str, ...]) -> tuple[int | str, ...]:
    """Strip this module's internal labels from an error path, keeping the name of the selected model."""
    parts = [each for each in path if each not in (_ALL, _NONE)]
    return tuple(each.rpartition(_HIDDEN)[2] if isinstance(each, str) else each for each in parts)


def _tag_fields(model: Schema) -> dict[str, _TagField]:
    """Return a model's candidate tags by JSON key. There are none if application code could alter the input first."""
    is_plain = model["type"] == "model" and not model.get("custom_init") and model["schema"]["type"] == "model-fields"
    if not is_plain:
        return {}
    found = {}
    for name, field in model["schema"]["fields"].items():
        paths = validation_paths(name, field, model.get("config", {}))
        has_one_key = len(paths) == 1 and len(paths[0]) == 1
        schema = field["schema"]
        has_default = schema["type"] == "default" and "on_error" not in schema
        if has_default:
            schema = schema["schema"]
        if has_one_key and schema["type"] == "literal" and all(isinstance(each, str) for each in schema["expected"]):
            found[paths[0][0]] = _TagField(schema["expected"], has_default)
    return found

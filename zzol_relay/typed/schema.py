"""The declarations of a relay as one JSON Schema, from which other tools make types."""

from __future__ import annotations

import re
from typing import Any, Literal

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.declarations import EventTypes

Schema = dict[str, Any]
_Use = tuple[DataType, Literal["serialization", "validation"]]
"""Events are described as their models write them, and inputs as their models read them."""


def json_schema(event_types: EventTypes) -> Schema:
    """An object with a property for each stream. That of ``room`` has a ``RoomEvent`` and a ``RoomInput``."""
    streams = sorted({*event_types.events, *event_types.inputs})
    if not streams:
        raise ConfigurationError("this relay has no declared types; call relay.declare(), or give its hub inputs")
    events = {stream: _events_of(event_types, stream) for stream in streams}
    uses: list[_Use] = []
    for stream in streams:
        uses += [(each, "serialization") for of_type in events[stream].values() for each in of_type]
        uses += [(each, "validation") for each in event_types.inputs.get(stream, ())]
    described, definitions = _describe(uses)

    def event(type_: str, data_types: list[DataType]) -> Schema:
        data = _any_of([described[each, "serialization"] for each in data_types])
        return _object({"type": {"const": type_}, "data": data})

    def stream_schema(stream: str) -> Schema:
        parts = {
            "event": [event(type_, data_types) for type_, data_types in events[stream].items()],
            "input": [described[each, "validation"] for each in event_types.inputs.get(stream, ())],
        }
        return _object({part: {"title": _title(stream, part), "anyOf": of} for part, of in parts.items() if of})

    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Streams",
        **_object({stream: stream_schema(stream) for stream in streams}),
        **definitions,
    }
    for part in _objects_in(schema):
        _write_tuple_as_draft_7(part)
        _require_tag(part, schema.get("$defs", {}))
    return schema


def _events_of(event_types: EventTypes, stream: str) -> dict[str, list[DataType]]:
    declared = {type_: [each] for type_, each in event_types.events.get(stream, {}).items()}
    return declared | event_types.forwarded.get(stream, {})


def _describe(uses: list[_Use]) -> tuple[dict[_Use, Schema], Schema]:
    """The schema of each use, and the ``$defs`` that they share."""
    from pydantic import PydanticUserError, TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        ignored_warning_kinds = GenerateJsonSchema.ignored_warning_kinds | {"skipped-discriminator"}

        def field_title_should_be_set(self, schema: object) -> bool:
            """Other tools make a named type of all that has a title: ``type Points = number``."""
            return False

        def tagged_union_schema(self, schema: Any) -> Schema:
            union = super().tagged_union_schema(schema)
            paths = schema["discriminator"]
            if isinstance(paths, list):
                # In a recursive union, Pydantic does not name a tag that has an alias. The alias is the last path.
                union.setdefault("discriminator", {"propertyName": paths[-1][0]})
            return union

    inputs = [(data_type, mode, data_type.adapter) for data_type, mode in uses]
    try:
        return TypeAdapter.json_schemas(inputs, schema_generator=Generator)
    except PydanticUserError as error:
        raise ConfigurationError(f"a model has no JSON Schema: {error.message}") from None


def _objects_in(part: object) -> list[Schema]:
    if isinstance(part, dict):
        return [part, *_objects_in(list(part.values()))]
    if isinstance(part, list):
        return [found for each in part for found in _objects_in(each)]
    return []


def _require_tag(part: Schema, definitions: Schema) -> None:
    """Mark a union's tag as required. It is read before the model is known, so its default does not help.

    The union requires it, and not the model: elsewhere, the same model may do without its tag.
    """
    if not _is_tagged_union(part):
        return
    tag = part["discriminator"]["propertyName"]
    for position, member in enumerate(part["oneOf"]):
        model = definitions.get(member.get("$ref", "").removeprefix("#/$defs/"), member)
        if tag not in model.get("required", ()):
            # Draft 7 ignores what stands beside a $ref. Generators require only a property that they know.
            any_tag = {"type": ["string", "number", "boolean", "null"]}
            part["oneOf"][position] = {"allOf": [member, _object({tag: any_tag})]}


def _is_tagged_union(part: Schema) -> bool:
    """Whether it is a discriminated union. A default or ``json_schema_extra`` may have the same keys."""
    members, discriminator = part.get("oneOf"), part.get("discriminator")
    has_members = isinstance(members, list) and all(isinstance(each, dict) for each in members)
    return has_members and isinstance(discriminator, dict) and "propertyName" in discriminator


def _write_tuple_as_draft_7(part: Schema) -> None:
    """Replace the ``prefixItems`` of draft 2020-12, which many generators turn into ``[unknown, unknown]``."""
    if part.get("type") == "array" and "prefixItems" in part:
        if "items" in part:
            part["additionalItems"] = part["items"]
        part["items"] = part.pop("prefixItems")


def _object(properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _any_of(schemas: list[Schema]) -> Schema:
    return schemas[0] if len(schemas) == 1 else {"anyOf": schemas}


def _title(stream: str, part: str) -> str:
    """``CardTableEvent`` for the events of ``card-table``."""
    words = re.split(r"[._-]", f"{stream}.{part}")
    return "".join(word[:1].upper() + word[1:] for word in words)

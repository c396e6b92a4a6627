"""Export a relay's declarations as a single JSON Schema, from which code generators can produce types."""

from __future__ import annotations

import re
from typing import Any, Literal

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.typed.core_schema import Schema, alias_paths
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.declarations import EventTypes

_TAG = "x-zzol-tag"
"""Marks a discriminated union with the key of its tag, until all definitions are known."""
_Use = tuple[DataType, Literal["serialization", "validation"]]
"""Events are described as their models write them, and inputs as their models read them."""


def json_schema(event_types: EventTypes) -> Schema:
    """Return an object schema with one property per stream.

    For example, the property for a stream named ``room`` defines the types ``RoomEvent`` and ``RoomInput``.
    """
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
        schemas = [described[each, "serialization"] for each in data_types]
        data = schemas[0] if len(schemas) == 1 else {"anyOf": schemas}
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
        if _TAG in part:
            _require_tag(part, part.pop(_TAG), schema.get("$defs", {}))
    return schema


def _events_of(event_types: EventTypes, stream: str) -> dict[str, list[DataType]]:
    declared = {type_: [each] for type_, each in event_types.events.get(stream, {}).items()}
    return declared | event_types.forwarded.get(stream, {})


def _describe(uses: list[_Use]) -> tuple[dict[_Use, Schema], Schema]:
    """Return the schema for each ``(data type, mode)`` pair, and the ``$defs`` that they share."""
    from pydantic import PydanticUserError, TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        ignored_warning_kinds = GenerateJsonSchema.ignored_warning_kinds | {"skipped-discriminator"}

        def field_title_should_be_set(self, schema: object) -> bool:
            """Omit field titles, because code generators turn each into a named type, like ``type Points = number``."""
            return False

        def tagged_union_schema(self, schema: Any) -> Schema:
            union = super().tagged_union_schema(schema)
            if not callable(schema["discriminator"]):
                # If the tag has an alias, that is the last path.
                union[_TAG] = alias_paths(schema["discriminator"])[-1][0]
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


def _require_tag(part: Schema, tag: str, definitions: Schema) -> None:
    """Mark a union's tag as required. The tag is read before the model is chosen, so its default never applies.

    The requirement goes on the union rather than the model, because the model may be used elsewhere without its tag.
    """
    for position, member in enumerate(part["oneOf"]):
        model = definitions.get(member.get("$ref", "").removeprefix("#/$defs/"), member)
        if tag not in model.get("required", ()):
            # Use allOf because draft 7 ignores keywords next to a $ref. Declare the property too, because code
            # generators apply "required" only to properties they know about.
            any_tag = {"type": ["string", "number", "boolean", "null"]}
            part["oneOf"][position] = {"allOf": [member, _object({tag: any_tag})]}


def _write_tuple_as_draft_7(part: Schema) -> None:
    """Replace the ``prefixItems`` of draft 2020-12, which many generators turn into ``[unknown, unknown]``."""
    if part.get("type") == "array" and "prefixItems" in part:
        if "items" in part:
            part["additionalItems"] = part["items"]
        part["items"] = part.pop("prefixItems")


def _object(properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _title(stream: str, part: str) -> str:
    """Return a type name, such as ``CardTableEvent`` for the events of the ``card-table`` stream."""
    words = re.split(r"[._-]", f"{stream}.{part}")
    return "".join(word[:1].upper() + word[1:] for word in words)

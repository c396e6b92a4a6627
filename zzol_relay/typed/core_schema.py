"""Accessors for the children, references, fields and serializers of Pydantic core schema nodes.

The core schema is a tree of dicts, each with a ``type`` key. Because it isn't a stable API, the modules that walk it
share these accessors. Each walker chooses which children to follow, since validation and serialization use different
ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

Schema = dict[str, Any]
"""A node of a core schema."""

CLASS_KINDS = ("model", "dataclass", "typed-dict")
FIELDS_KINDS = ("model-fields", "dataclass-args", "typed-dict")
SCALAR_KINDS = ("none", "bool", "int", "float", "str")

_WRAPPED_KEYS = ("json_schema", "lax_schema", "schema")
"""The keys under which a wrapper node, such as a validator or a default, stores its inner schema."""
CHILD_KEYS = (
    *_WRAPPED_KEYS,
    "python_schema",
    "items_schema",
    "values_schema",
    "choices",
    "steps",
    "fields",
    "arguments_schema",
    "keys_schema",
    "extras_schema",
    "extras_keys_schema",
    "strict_schema",
    "var_args_schema",
    "var_kwargs_schema",
    "return_schema",
)
"""The keys that hold child nodes used in validation. Data under other keys, such as a default, may look like nodes."""


# Children


def is_node(value: object) -> bool:
    return isinstance(value, dict) and isinstance(value.get("type"), str)


def walk(
    start: Schema,
    definitions: Mapping[str, Schema],
    skip: Callable[[Schema], bool] | None = None,
    *,
    dumps: bool = True,
) -> Iterator[Schema]:
    """Yield ``start`` and the nodes below it, except subtrees that match ``skip``. ``dumps`` adds serialization."""
    stack: list[Any] = [start]
    seen: set[int] = set()
    while stack:
        value = stack.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if is_node(value):
            if skip is None or not skip(value):
                yield value
                stack += [*map(value.get, CHILD_KEYS), definitions.get(value.get("schema_ref", ""))]
                if dumps:
                    stack += [value.get("computed_fields"), serializer_of(value).get("schema")]
        elif isinstance(value, dict):
            # This dict maps names to fields, or tags to union members.
            stack += value.values()
        elif isinstance(value, list | tuple):
            stack += value


def union_members(union: Schema) -> list[Schema]:
    """Return the members of a plain or tagged union, without their labels or tags."""
    choices = union["choices"]
    if isinstance(choices, dict):
        return list(choices.values())
    return [each[0] if isinstance(each, tuple) else each for each in choices]


def wrapped_by(node: Schema) -> list[Schema]:
    """Return the members of a union, or the node inside a wrapper such as a validator, a default or a class."""
    match node["type"]:
        case "union" | "tagged-union":
            return [each for each in union_members(node) if isinstance(each, dict)]
        case "chain":
            return [node["steps"][-1]]
        case "any" | "function-plain" if "schema" in serializer_of(node):
            # With SkipValidation or a PlainValidator, only the serialization schema has the type.
            return [node["serialization"]["schema"]]
        case "call":
            return [node["arguments_schema"]]
    return [node[key] for key in _WRAPPED_KEYS if key in node]


def items_of(array: Schema) -> list[Schema]:
    """Return the node for each position of an array. The last one applies to all remaining items."""
    # The schema of a NamedTuple depends on the version of Pydantic.
    if array["type"] in ("named-tuple", "arguments"):
        return [each["schema"] for each in array.get("fields") or array.get("arguments_schema", ())]
    items = array.get("items_schema", [])
    return items if isinstance(items, list) else [items]


# References


def definitions_of(node: Schema) -> dict[str, Schema]:
    """Return the node's definitions, keyed by reference name."""
    return {each["ref"]: each for each in node.get("definitions", ())}


# Fields


def fields_node_of(node: Schema) -> Schema | None:
    """Return the node that holds a class's fields, or None if there is no such node."""
    if node.get("root_model"):
        return None
    # Skip any validator nodes between the class and its fields.
    while node["type"] not in FIELDS_KINDS:
        if "schema" not in node:
            return None
        node = node["schema"]
    return node


def fields_by_name(node: Schema) -> dict[str, Schema]:
    fields = (fields_node_of(node) or {}).get("fields", {})
    return fields if isinstance(fields, dict) else {each["name"]: each for each in fields}


def validation_paths(name: str, field: Schema, config: Schema) -> list[list[Any]]:
    """Return the input paths from which a field may be read."""
    alias = field.get("validation_alias")
    if alias is None or config.get("validate_by_alias") is False:
        return [[name]]
    paths = alias_paths(alias)
    return [*paths, [name]] if config.get("validate_by_name") and [name] not in paths else paths


def alias_paths(alias: str | list[Any]) -> list[list[Any]]:
    """Normalize an alias (a name, a path such as ``["scores", 0]``, or a list of paths) to a list of paths."""
    if isinstance(alias, str):
        return [[alias]]
    return alias if isinstance(alias[0], list) else [alias]


def is_required(field: Schema) -> bool:
    has_default = field["schema"]["type"] == "default"
    return not has_default and field.get("required") is not False and field.get("init") is not False


def extra_behavior(fields_node: Schema, config: Schema) -> str:
    """Return how a class treats unknown keys: ``ignore``, ``forbid`` or ``allow``."""
    return fields_node.get("extra_behavior") or config.get("extra_fields_behavior") or "ignore"


# Serializers


def serializer_of(node: Schema) -> Schema:
    """Return the node's serialization schema, or an empty dict if it has none."""
    serializer: Schema = node.get("serialization", {})
    return serializer


def has_custom_serializer(node: Schema) -> bool:
    """Return whether application code serializes this node.

    Pydantic's own serializer functions, such as the one for ``Sequence``, don't count because they preserve structure.
    """
    function = serializer_of(node).get("function")
    return function is not None and not is_from_library(getattr(function, "func", function))


def is_from_library(function: object) -> bool:
    """Return whether the function belongs to Pydantic or SQLModel, and not to the application."""
    module = getattr(function, "__module__", None) or ""
    return module.startswith(("pydantic.", "sqlmodel."))

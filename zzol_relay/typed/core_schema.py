"""Reads Pydantic's core schema: the children, references, fields and serializers of its nodes.

The core schema is a tree of dicts, each with a ``type``. It is not a stable API, so the modules that walk it share
these accessors. Each walker chooses which children it follows, because validation and serialization use different ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

Schema = dict[str, Any]
"""A node of a core schema."""

CLASS_KINDS = ("model", "dataclass", "typed-dict")
FIELDS_KINDS = ("model-fields", "dataclass-args", "typed-dict")
SCALAR_KINDS = ("none", "bool", "int", "float", "str")

WRAPPED_KEYS = ("json_schema", "lax_schema", "schema")
"""Where a wrapper, such as a validator or a default, has the schema of its value."""
_VALUE_KEYS = (
    *WRAPPED_KEYS,
    "python_schema",
    "items_schema",
    "values_schema",
    "choices",
    "steps",
    "fields",
    "arguments_schema",
)
CHILD_KEYS = (
    *_VALUE_KEYS,
    "keys_schema",
    "extras_schema",
    "extras_keys_schema",
    "strict_schema",
    "var_args_schema",
    "var_kwargs_schema",
    "return_schema",
)
"""The keys that hold the nodes for validation. Other keys may hold data that looks like a node, such as a default."""


# Children


def is_node(value: object) -> bool:
    return isinstance(value, dict) and isinstance(value.get("type"), str)


def validation_nodes(start: Schema, definitions: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield ``start`` and each node that its validation may use."""

    def children(node: Schema) -> list[object]:
        return [*map(node.get, CHILD_KEYS), resolve(node, definitions)]

    return _walk(start, children, skip=lambda node: False)


def value_nodes(start: Schema, definitions: Mapping[str, Schema], skip: Callable[[Schema], bool]) -> Iterator[Schema]:
    """Yield ``start`` and the nodes of the values in it, including those that only a serializer knows.

    A node for which ``skip`` is true is left out with its children. So is a reference's target that is not defined yet.
    """

    def children(node: Schema) -> list[object]:
        target = definitions.get(node.get("schema_ref", ""))
        return [*map(node.get, _VALUE_KEYS), target, serializer_of(node).get("schema")]

    return _walk(start, children, skip)


def _walk(
    start: Schema, children: Callable[[Schema], Iterable[object]], skip: Callable[[Schema], bool]
) -> Iterator[Schema]:
    stack: list[Any] = [start]
    seen: set[int] = set()
    while stack:
        value = stack.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if is_node(value):
            if not skip(value):
                yield value
                stack += children(value)
        elif isinstance(value, dict):
            # Fields by their names, or the members of a union by their tags.
            stack += value.values()
        elif isinstance(value, list | tuple):
            stack += value


def class_nodes(core_schema: object) -> Iterator[Schema]:
    """Yield the node of each class. It searches under every key, so it also finds those in unknown kinds of nodes."""
    stack: list[Any] = [core_schema]
    while stack:
        value = stack.pop()
        if isinstance(value, dict):
            if value.get("type") in CLASS_KINDS and isinstance(value.get("cls"), type):
                yield value
            stack += value.values()
        elif isinstance(value, list | tuple):
            stack += value


def union_members(union: Schema) -> list[Schema]:
    """The members of a plain or tagged union, without their labels or tags."""
    choices = union["choices"]
    if isinstance(choices, dict):
        return list(choices.values())
    return [each[0] if isinstance(each, tuple) else each for each in choices]


# References


def definitions_of(node: Schema) -> dict[str, Schema]:
    """The nodes that this one defines, by the name that references use."""
    return {each["ref"]: each for each in node.get("definitions", ())}


def resolve(node: Schema, definitions: Mapping[str, Schema]) -> Schema:
    """The target of a reference, or else the node itself."""
    return definitions[node["schema_ref"]] if node["type"] == "definition-ref" else node


# Fields


class Field(NamedTuple):
    """A field of a model, a dataclass or a ``TypedDict``, which is its ``owner``."""

    owner: str
    name: str
    alias: str
    """Its serialization alias, or else its name."""
    writes_alias: bool
    names_read: list[object]
    excluded: bool


def fields_in(core_schema: object) -> list[Field]:
    """The fields of all classes, at any depth."""
    return [
        field_of(node, name, each) for node in class_nodes(core_schema) for name, each in fields_by_name(node).items()
    ]


def fields_node_of(node: Schema) -> Schema | None:
    """The node that has the fields of a class. None if there is none."""
    if node.get("root_model"):
        return None
    # Validators may stand between a class and its fields.
    while node["type"] not in FIELDS_KINDS:
        if "schema" not in node:
            return None
        node = node["schema"]
    return node


def fields_by_name(node: Schema) -> dict[str, Schema]:
    fields = (fields_node_of(node) or {}).get("fields", {})
    return fields if isinstance(fields, dict) else {each["name"]: each for each in fields}


def field_of(owner: Schema, name: str, field: Schema) -> Field:
    paths = validation_paths(name, field, owner.get("config", {}))
    return Field(
        owner=owner.get("cls", dict).__name__,
        name=name,
        alias=field.get("serialization_alias") or name,
        writes_alias=writes_aliases(owner),
        names_read=[path[0] for path in paths if len(path) == 1],
        excluded=bool(field.get("serialization_exclude")),
    )


def validation_paths(name: str, field: Schema, config: Schema) -> list[list[Any]]:
    """The paths in the input from which a field may be read."""
    alias = field.get("validation_alias")
    if alias is None or config.get("validate_by_alias") is False:
        return [[name]]
    paths = alias_paths(alias)
    return [*paths, [name]] if config.get("validate_by_name") and [name] not in paths else paths


def alias_paths(alias: str | list[Any]) -> list[list[Any]]:
    """An alias as a list of paths. It is given as a name, a path such as ``["scores", 0]``, or a list of paths."""
    if isinstance(alias, str):
        return [[alias]]
    return alias if isinstance(alias[0], list) else [alias]


def extra_behavior(fields_node: Schema, config: Schema) -> str:
    """What happens to unknown keys: ``ignore``, ``forbid`` or ``allow``."""
    return fields_node.get("extra_behavior") or config.get("extra_fields_behavior") or "ignore"


# Serializers


def serializer_of(node: Schema) -> Schema:
    """The node's serialization schema. Empty if it has none."""
    serializer: Schema = node.get("serialization", {})
    return serializer


def writes_aliases(node: Schema) -> bool:
    return bool(node.get("config", {}).get("serialize_by_alias"))


def has_custom_serializer(node: Schema) -> bool:
    """Whether the application serializes this node. Pydantic's own functions, as for a ``Sequence``, keep the form."""
    function = serializer_of(node).get("function")
    return function is not None and not _is_from_pydantic(getattr(function, "func", function))


def may_have_custom_serializer(node: Schema) -> bool:
    """Like ``has_custom_serializer``, but it does not unwrap a ``partial``, so one of Pydantic's own counts too."""
    serializer = serializer_of(node)
    is_function = serializer.get("type") in ("function-plain", "function-wrap")
    return is_function and not _is_from_pydantic(serializer["function"])


def _is_from_pydantic(function: object) -> bool:
    module = getattr(function, "__module__", None) or ""
    return module.startswith("pydantic.")

"""Build a copy of a model's core schema that is hardened for untrusted input, leaving the model unchanged.

The copy accepts only finite numbers unless the model sets ``allow_inf_nan=True``. It also stops at the first invalid
item in a collection, and replaces unions with the cheaper versions from ``input_unions``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.typed.core_schema import CHILD_KEYS, Schema, definitions_of, is_node, union_members, walk
from zzol_relay.typed.finite import EXTRAS, FieldRefs, require_finite
from zzol_relay.typed.input_unions import chosen_by_tag, tags_of
from zzol_relay.typed.shapes import Shape, Shapes

if TYPE_CHECKING:
    from pydantic_core import SchemaValidator

_COLLECTIONS = ("list", "tuple", "set", "frozenset", "deque", "dict", "frozendict", "ordered-dict", "counter")
_CLASSES = ("model", "dataclass")
_ARRAY_OR_OBJECT = ("function-before", "function-wrap", "function-plain", "call", "named-tuple")


class _Context(NamedTuple):
    """The context that a schema node inherits from its ancestors."""

    config: int = 0
    """The ``id()`` of the config that applies to this node."""
    keeps_all_errors: bool = False
    """True inside an application's wrap validator, which may need the full error list to drop every invalid item."""
    allows_non_finite: bool = False
    """The applicable config's ``allow_inf_nan`` setting."""


class InputSchema:
    def __init__(self, shapes: Shapes, where: str) -> None:
        self._where = where
        self._shapes = shapes
        self._definitions = definitions_of(shapes.core_schema)
        self.root: Schema = shapes.core_schema["schema"] if self._definitions else shapes.core_schema
        self._nodes = list(self._reachable(self.root))
        references = [each for each in self._nodes if each["type"] == "definition-ref"]
        self.is_recursive = any(self._contains(self.resolve(each), each) for each in references)
        self._finite = True
        self._copied: dict[tuple[str, _Context], str] = {}

    @property
    def runs_code(self) -> bool:
        """Whether numbers can come from application code or validated defaults, and not just from the input."""
        return any(_runs_code(each) or _validates_defaults(each) for each in self._nodes)

    @property
    def allowing_non_finite(self) -> FieldRefs:
        """The fields that allow NaN and infinity, either directly or through their config."""
        return {
            (record.cls, name)
            for record in self._shapes.records
            for name, field in (record.fields | {EXTRAS: record.extras_node}).items()
            if self._allows_non_finite(field, record.node)
        }

    def _allows_non_finite(self, field: Schema, owner: Schema) -> bool:
        nodes = list(self._reachable(field))
        # Don't exempt a field that contains another class, because that class's own settings apply.
        if any(each["type"] in _CLASSES for each in nodes):
            return False
        own = [each["allow_inf_nan"] for each in nodes if "allow_inf_nan" in each]
        return any(own or [each.get("config", {}).get("allow_inf_nan") for each in (owner, *nodes)])

    def resolve(self, node: Schema) -> Schema:
        """Return the node's target if it is a reference, or else the node itself."""
        return self._definitions[node["schema_ref"]] if node["type"] == "definition-ref" else node

    def validator(self, *, finite: bool) -> SchemaValidator:
        from pydantic_core import SchemaValidator

        self._finite = finite
        self._copied = {}
        # Keep the original definitions: kinds of node that this module doesn't know may still refer to them.
        originals = list(self._definitions.values())
        schema = {"type": "definitions", "schema": self._copy(self.root, _Context()), "definitions": originals}
        # Temporarily mark the classes as incomplete. Otherwise Pydantic would reuse their prebuilt validators and
        # ignore the copied schema, and version 2.12 has no option to prevent that.
        classes = {each["cls"] for each in self._nodes if isinstance(each.get("cls"), type)}
        complete = [each for each in classes if vars(each).get("__pydantic_complete__")]
        try:
            for each in complete:
                type.__setattr__(each, "__pydantic_complete__", False)
            # Pydantic reads some settings, like cache_strings, only at the top level.
            return SchemaValidator(schema, self.resolve(self.root).get("config"))
        finally:
            for each in complete:
                type.__setattr__(each, "__pydantic_complete__", True)

    def _copy(self, node: Schema, context: _Context) -> Schema:
        kind = node["type"]
        if kind == "definition-ref":
            return self._copy_definition(node["schema_ref"], context)
        if "config" in node:
            config = node["config"]
            context = context._replace(config=id(config), allows_non_finite=bool(config.get("allow_inf_nan")))
        if kind == "function-wrap" and _runs_code(node):
            context = context._replace(keeps_all_errors=True)
        copy = {key: self._copy_all(value, context) if key in CHILD_KEYS else value for key, value in node.items()}
        copy.pop("ref", None)
        if kind in _COLLECTIONS and not context.keeps_all_errors:
            copy["fail_fast"] = True
        if kind == "union":
            return self._cheap_union(node, copy, context)
        allows_non_finite = node.get("allow_inf_nan", context.allows_non_finite)
        return self._only_finite(node, copy) if self._finite and not allows_non_finite else copy

    def _copy_all(self, value: Any, context: _Context) -> Any:
        if is_node(value):
            return self._copy(value, context)
        if isinstance(value, dict):
            return {key: self._copy_all(each, context) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return type(value)(self._copy_all(each, context) for each in value)
        return value

    def _copy_definition(self, ref: str, context: _Context) -> Schema:
        """Copy a definition once per context, placing the copy where it is first used.

        The placement matters because a type alias inherits the config of the enclosing model.
        """
        definition = self._definitions[ref]
        if "config" in definition:
            context = context._replace(config=0, allows_non_finite=False)
        is_first_use = (ref, context) not in self._copied
        name = self._copied.setdefault((ref, context), f"{ref}:{len(self._copied)}")
        reference = {"type": "definition-ref", "schema_ref": name}
        if not is_first_use:
            return reference
        copy = {**self._copy(definition, context), "ref": name}
        return {"type": "definitions", "schema": reference, "definitions": [copy]}

    def _only_finite(self, node: Schema, copy: Schema) -> Schema:
        kind = node["type"]
        if kind in ("float", "decimal"):
            copy["allow_inf_nan"] = False
        # Inside a Json[] field, Pydantic accepts an unquoted NaN and parses 1e999 as infinity.
        is_open_json = kind == "json" and ("schema" not in node or any(map(_is_open, self._reachable(node))))
        if is_open_json or kind in ("complex", "decimal"):
            function = {"type": "no-info", "function": require_finite}
            return {"type": "function-after", "function": function, "schema": copy}
        return copy

    def _cheap_union(self, node: Schema, copy: Schema, context: _Context) -> Schema:
        members = union_members(node)
        tags = tags_of(members, self.resolve)
        recursive = [self._accepted_by(each) for each in members if self._contains(each, node)]
        arrays = sum(bool(each.arrays) or each.is_any for each in recursive)
        objects = sum(each.takes_any_keys or any(not record.is_root for record in each.records) for each in recursive)
        if arrays > 1 or (objects > 1 and (tags is None or tags.has_default)):
            advice = "give each member a Tag, and choose one with a function in Discriminator(...)"
            if all(each.takes_only_records for each in recursive):
                advice = "give each model a Literal field, and name it in Field(discriminator=...)"
            raise ConfigurationError(
                f"{self._where}: several members of a union contain that union, so each level of nesting would double"
                f" the work; {advice}"
            )
        # Application validators normally run for every union member, as they would outside the hub. If the application
        # could notice the difference, dispatch by tag only when trying every member would take exponential time.
        has_validators = any(map(_runs_code, self._reachable(node)))
        is_observed = context.keeps_all_errors or "custom_error_type" in node or has_validators
        if tags is None or (is_observed and objects < 2):
            return copy
        return chosen_by_tag(tags, {each: self._copy(members[each], context) for each in tags.names}, copy)

    def _accepted_by(self, member: Schema) -> Shape:
        shape = self._shapes.of([member]).of_input
        kind = self.resolve(member)["type"]
        is_wrapped_model = kind == "function-wrap" and shape.takes_only_records
        return self._shapes.of([{"type": "any"}]) if kind in _ARRAY_OR_OBJECT and not is_wrapped_model else shape

    def _contains(self, outer: Schema, inner: Schema) -> bool:
        return any(each is inner for each in self._reachable(outer))

    def _reachable(self, start: Schema) -> Iterator[Schema]:
        return walk(start, self._definitions, dumps=False)


def _is_open(node: Schema) -> bool:
    """Return whether the node lets through values that no schema describes."""
    allows_extras = node.get("config", {}).get("extra_fields_behavior") == "allow"
    return node["type"] == "any" or allows_extras or _runs_code(node)


def _runs_code(node: Schema) -> bool:
    """Return whether the node calls application code. Pydantic's own validators, as for ``deque``, don't count."""
    if node["type"].startswith("function-"):
        module = getattr(node["function"]["function"], "__module__", None) or ""
        return module.partition(".")[0] != "pydantic"
    return bool(node.get("custom_init") or node.get("post_init"))


def _validates_defaults(node: Schema) -> bool:
    return bool(node.get("validate_default") or node.get("config", {}).get("validate_default"))

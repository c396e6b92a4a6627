"""Shapes tell which classes a declared type expects at each position in its data."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import Any

from zzol_relay.base.events.pydantic_models import is_model, is_model_class
from zzol_relay.typed.core_schema import (
    CLASS_KINDS,
    SCALAR_KINDS,
    Schema,
    definitions_of,
    extra_behavior,
    fields_by_name,
    fields_node_of,
    has_custom_serializer,
    is_from_library,
    is_required,
    items_of,
    serializer_of,
    validation_paths,
    walk,
    wrapped_by,
)
from zzol_relay.typed.input_unions import tags_of

_ANY: Schema = {"type": "any"}
_ARRAYS = ("list", "deque", "tuple", "set", "frozenset", "generator", "named-tuple", "arguments")
_MAPPINGS = ("dict", "frozendict", "ordered-dict", "counter")
_INTEGERS = {"int": int, "bool": bool}
_ATOMS = frozenset().union(
    SCALAR_KINDS,
    ("bytes", "complex", "decimal", "fraction", "date", "time", "datetime", "timedelta", "literal", "enum", "uuid"),
    ("url", "multi-host-url", "missing-sentinel", "ellipsis", "is-instance", "is-subclass", "callable"),
)
"""The node types without nested values. A node type that this module doesn't know is treated like ``Any``."""


class Record:
    """A declared class with fields: a model, a dataclass or a ``TypedDict``."""

    def __init__(self, node: Schema, shapes: Shapes) -> None:
        self.node = node
        self.cls: Any = node.get("cls", dict)
        self.is_root = bool(node.get("root_model"))
        self.is_typed_dict = node["type"] == "typed-dict"
        self.shapes = shapes
        config = node.get("config", {})
        body = fields_node_of(node) or {}
        self.fields = {"root": {"schema": node["schema"]}} if self.is_root else fields_by_name(node)
        self.computed = {each["property_name"]: each for each in body.get("computed_fields", ())}
        self.extras_node = body.get("extras_schema", _ANY)
        self.allows_extra = extra_behavior(body, config) == "allow"
        self.paths = {name: validation_paths(name, field, config) for name, field in self.fields.items()}
        self.keys = {name: [path[0] for path in paths if len(path) == 1] for name, paths in self.paths.items()}
        """The keys from which each field is read."""
        self.long_paths = [(name, path[0]) for name, paths in self.paths.items() for path in paths if len(path) > 1]
        self.sent = {
            name: field.get("serialization_alias") or name
            for name, field in self.fields.items()
            if not field.get("serialization_exclude")
        }
        """The alias, or else the name, of each field that isn't excluded."""
        self.computed_keys = {*self.computed, *(each.get("alias") for each in self.computed.values())}
        self.reserved = {*self.fields, *self.computed_keys}.difference(*self.keys.values())
        """The names of fields that aren't read under that name. As extra keys, they would bypass the field's rules."""

    @cached_property
    def field_shapes(self) -> dict[str, Shape]:
        return {name: self._field_shape(name) for name in self.fields}

    @cached_property
    def nested(self) -> dict[str, Shape]:
        """The shape of each field that may hold objects."""
        return {name: shape for name, shape in self.field_shapes.items() if not shape.is_plain}

    @cached_property
    def serialized(self) -> set[str]:
        """The fields that the application's own serializers write."""
        return {name for name in self.sent if any(map(has_custom_serializer, self.nodes_of(name)))}

    @cached_property
    def validated(self) -> set[str]:
        """The fields that have validator functions."""
        return {name for name in self.sent if any(map(_runs_validator, self.nodes_of(name)))}

    def holds_default(self, instance: Any, name: str) -> bool:
        """Return whether a field still has its default. Pydantic validates that only when a consumer reads it."""
        schema = self.fields[name]["schema"]
        value = getattr(instance, name, None)
        is_unset = is_model(instance) and name not in instance.model_fields_set
        if "default" not in schema:
            return is_unset
        # Pydantic copies a mutable default, and a dataclass doesn't know which of its fields were set.
        return value is schema["default"] or ((is_unset or not is_model(instance)) and bool(value == schema["default"]))

    @cached_property
    def omissible(self) -> dict[str, Any]:
        """If this model is a partial update, the constant default of each field that isn't a tag."""
        if self.is_root or not is_model_class(self.cls) or any(map(is_required, self.fields.values())):
            return {}
        schemas = {name: self.fields[name]["schema"] for name in self.sent if not self.field_shapes[name].is_tag}
        return {name: schema["default"] for name, schema in schemas.items() if "default" in schema}

    def nodes_of(self, name: str) -> Iterator[Schema]:
        """Yield the nodes of a field, except those of the classes in it."""
        return walk(self.fields[name], self.shapes.definitions, skip=lambda node: node["type"] in CLASS_KINDS)

    @cached_property
    def nested_computed(self) -> dict[str, Shape]:
        shapes = {name: self.shapes.of([each["return_schema"]]) for name, each in self.computed.items()}
        return {name: shape for name, shape in shapes.items() if not shape.is_plain}

    @cached_property
    def extras(self) -> Shape:
        return self.shapes.of([self.extras_node])

    @cached_property
    def reads_raw_input(self) -> bool:
        """Whether the class has code that runs before its fields are validated, and so may read undeclared keys."""
        decorators = getattr(self.cls, "__pydantic_decorators__", None)
        validators = [*decorators.model_validators.values(), *decorators.root_validators.values()] if decorators else []
        has_own_init = bool(self.node.get("custom_init")) and not is_from_library(self.cls.__init__)
        return has_own_init or any(each.info.mode != "after" for each in validators)

    def _field_shape(self, name: str) -> Shape:
        shape = self.shapes.of([self.fields[name]["schema"]])
        if shape.records or not is_model_class(self.cls):
            return shape
        # The schema loses a field's class if both its validator and its serializer are replaced.
        annotation = self.cls.model_fields[name].annotation
        if is_model_class(annotation) and not _is_base_model(annotation):
            return self.shapes.of([annotation.__pydantic_core_schema__])
        return shape


class Shape:
    """One position in the data. ``forms`` has a node for each union member, without validators and defaults."""

    def __init__(self, forms: list[Schema], shapes: Shapes) -> None:
        self.forms = forms
        self._shapes = shapes
        self.records = [shapes.record(each) for each in forms if each["type"] in CLASS_KINDS]
        self.by_class = {each.cls: each for each in self.records if not each.is_typed_dict}
        self.typed_dicts = [each for each in self.records if each.is_typed_dict]
        self.arrays = [items_of(each) or [_ANY] for each in forms if each["type"] in _ARRAYS]
        self._mappings = [each for each in forms if each["type"] in _MAPPINGS]
        self.is_any = any(each is _ANY for each in forms)
        self.takes_any_keys = self.is_any or bool(self._mappings)
        self.takes_only_records = bool(self.records) and all(each["type"] in (*CLASS_KINDS, "none") for each in forms)
        self.is_positional = any(len(each) > 1 for each in self.arrays)
        self.is_tag = len(forms) == 1 and len(forms[0].get("expected", ())) == 1

    @cached_property
    def is_ambiguous(self) -> bool:
        """Whether this is a union whose members may have the same JSON."""
        members = [each for each in self.forms if each["type"] != "none"]
        if len(members) < 2 or self.is_any or all(each["type"] in SCALAR_KINDS for each in members):
            return False
        tags = tags_of(members, lambda node: node)
        return tags is None or any(tags.key not in each.sent.values() for each in self.records)

    @cached_property
    def has_ambiguous_keys(self) -> bool:
        """Whether a mapping's keys are a union. Any such union is ambiguous, because every key in JSON is a string."""
        is_nullable = any(each.get("keys_schema", _ANY)["type"] == "nullable" for each in self._mappings)
        return (len(self.keys.forms) > 1 or is_nullable) and not self.keys.is_any

    @cached_property
    def has_ambiguous_union(self) -> bool:
        return self._has(lambda shape: shape.is_ambiguous or shape.has_ambiguous_keys)

    @cached_property
    def classes(self) -> set[Any]:
        """The classes that the members declare, as far as they are integers, enums, literals or records."""
        literals = {type(value) for each in self.forms for value in each.get("expected", ())}
        return literals | {_INTEGERS.get(each["type"], each.get("cls")) for each in self.forms}

    @cached_property
    def has_partial_update(self) -> bool:
        return self._has(lambda shape: any(each.omissible for each in shape.records))

    @cached_property
    def is_plain(self) -> bool:
        """Whether no class and no ``Any`` occurs at or below this position, as in ``dict[str, list[int]]``."""
        return not self._has(lambda shape: bool(shape.records) or shape.is_any)

    def _has(self, matches: Callable[[Shape], bool]) -> bool:
        """Return whether this shape, or any below it, matches."""
        seen = set()
        pending = [self]
        while pending:
            shape = pending.pop()
            if matches(shape):
                return True
            if shape not in seen:
                seen.add(shape)
                pending += [shape.items, shape.keys, shape.values]
                pending += [each for record in shape.records for each in record.field_shapes.values()]
        return False

    @cached_property
    def of_input(self) -> Shape:
        """This shape before validation, when a ``RootModel`` may still be given as its bare value."""
        roots = [each.node["schema"] for each in self.records if each.is_root]
        return self if (unwrapped := self._shapes.of(self.forms + roots)) is self else unwrapped.of_input

    @cached_property
    def items(self) -> Shape:
        return self._child(item for each in self.arrays for item in each)

    def item(self, index: int) -> Shape:
        if not self.is_positional:
            return self.items
        return self._child(items[min(index, len(items) - 1)] for items in self.arrays)

    @cached_property
    def keys(self) -> Shape:
        return self._child(each.get("keys_schema", _ANY) for each in self._mappings)

    @cached_property
    def values(self) -> Shape:
        return self._child(each.get("values_schema", _ANY) for each in self._mappings)

    def value(self, key: Any) -> Shape:
        """Return the shape of a mapping's value. A validated ``TypedDict`` has its fields' names as keys."""
        for each in self.typed_dicts:
            if key in each.fields:
                return each.field_shapes[key]
        return next((each.extras for each in self.typed_dicts if each.allows_extra), self.values)

    @cached_property
    def nested(self) -> dict[str, Shape]:
        """The shape under each input key whose field may hold objects, in any of the records."""
        forms: dict[str, list[Schema]] = {}
        for record in self.records:
            for name, shape in record.nested.items():
                for key in record.keys[name]:
                    forms.setdefault(key, list(self.values.forms)).extend(shape.forms)
        return {key: self._shapes.of(each) for key, each in forms.items()}

    @cached_property
    def raw_keys(self) -> set[str]:
        """The input keys whose values a validator of the application gets before Pydantic does."""
        return {
            key
            for record in self.records
            for name, keys in record.keys.items()
            if record.reads_raw_input or any(map(_gets_raw_input, record.nodes_of(name)))
            for key in keys
        }

    @cached_property
    def reserved(self) -> set[str]:
        read = {key for record in self.records for keys in record.keys.values() for key in keys}
        return {key for record in self.records if record.allows_extra for key in record.reserved} - read

    def record_of(self, value: object) -> Record | None:
        """Return the nearest declared class that ``value`` is an instance of."""
        return next((self.by_class[cls] for cls in type(value).__mro__ if cls in self.by_class), None)

    def _child(self, nodes: Iterable[Schema]) -> Shape:
        return self._shapes.of([*nodes, _ANY] if self.is_any else nodes)


class Shapes:
    """The shapes of one type, built on demand because a type can be recursive. ``root`` is the top-level shape."""

    def __init__(self, core_schema: Any) -> None:
        self.core_schema: Schema = core_schema
        self.definitions = definitions_of(core_schema)
        self._shapes: dict[frozenset[int], Shape] = {}
        self._records: dict[int, Record] = {}
        self.root = self.of([core_schema])
        nodes = list(walk(core_schema, self.definitions))
        self.kinds = {each["type"] for each in nodes}
        self.records = [self.record(each) for each in nodes if each["type"] in CLASS_KINDS]
        self.may_change_input = any(map(_gets_raw_input, nodes)) or any(each.reads_raw_input for each in self.records)
        """Whether application code gets values before Pydantic has copied them."""
        outermost = walk(core_schema, self.definitions, skip=lambda node: node["type"] in CLASS_KINDS)
        self.reads_raw_root = any(map(_gets_raw_input, outermost))

    def of(self, nodes: Iterable[Schema]) -> Shape:
        forms = {id(form): form for form in self._forms(nodes)}
        key = frozenset(forms)
        return self._shapes.get(key) or self._shapes.setdefault(key, Shape(list(forms.values()), self))

    def record(self, node: Schema) -> Record:
        return self._records.get(id(node)) or self._records.setdefault(id(node), Record(node, self))

    def _forms(self, nodes: Iterable[Schema]) -> Iterator[Schema]:
        pending = list(nodes)
        seen = set()
        while pending:
            node = pending.pop(0)
            if id(node) in seen:
                continue
            seen.add(id(node))
            if inner := self._inside(node):
                pending[:0] = inner
            else:
                yield node

    def _inside(self, node: Schema) -> list[Schema]:
        """Return the nodes that ``node`` stands for, or nothing if it describes a value itself."""
        kind = node["type"]
        if node is _ANY or kind in (*_ATOMS, *_ARRAYS, *_MAPPINGS):
            return []
        if kind in CLASS_KINDS:
            return [_ANY] if _is_base_model(node.get("cls")) else []
        self.definitions |= definitions_of(node)
        if kind == "definition-ref":
            return [self.definitions.get(node["schema_ref"], _ANY)]
        # A custom type both reads and writes its own values.
        is_custom_type = kind == "function-plain" and "function" in serializer_of(node)
        return wrapped_by(node) or ([] if is_custom_type else [_ANY])


def _runs_validator(node: Schema) -> bool:
    return node["type"].startswith("function-") and not is_from_library(node["function"]["function"])


def _gets_raw_input(node: Schema) -> bool:
    return node["type"] != "function-after" and _runs_validator(node)


def _is_base_model(cls: object) -> bool:
    """``BaseModel`` itself declares no fields, so it is treated like ``Any``."""
    return cls is sys.modules["pydantic.main"].BaseModel

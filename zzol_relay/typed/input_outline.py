"""Reject a large input whose outline (its keys and container types) is wrong, before Pydantic sees it.

Invalid input is expensive for Pydantic: it copies an object into the error for every missing field, and creates an
error for every unknown key. An input with 150 nested levels that each lack a field would be copied 150 times.

This check copies nothing and runs no application code. It rejects only input that Pydantic is certain to reject, and
lets through anything it can't evaluate.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator
from typing import Any, NamedTuple

from zzol_relay.base.events.data import decode_data, is_deeper_than
from zzol_relay.typed.core_schema import (
    FIELDS_KINDS,
    SCALAR_KINDS,
    Schema,
    alias_paths,
    extra_behavior,
    fields_by_name,
    is_required,
    union_members,
    validation_paths,
)
from zzol_relay.typed.input_schema import InputSchema

_MAX_UNCHECKED_BYTES = 512
"""Inputs up to this size skip the check, because they are cheap to copy."""
_MAX_UNCHECKED_VALUES = 24
"""Pydantic validates a collection up to this size faster than this check does."""
_MAX_UNCHECKED_DEPTH = 16
"""Collection items are checked only in inputs nested deeper than this.

In shallower inputs, checking every item would cost more on valid input than it saves on invalid input.
"""
_MAX_PROBLEMS = 3
"""The maximum number of problems reported to the client."""


class Problem(NamedTuple):
    path: tuple[int | str, ...]
    message: str


class _Subcheck(NamedTuple):
    schema: Schema
    value: Any
    config: Schema


_Check = Generator[_Subcheck, list[Problem], list[Problem]]
"""A check that yields subchecks and receives their problems. Recursive calls would exceed Python's recursion limit."""


def outline_problems(schema: InputSchema, text: bytes) -> list[Problem]:
    if len(text) <= _MAX_UNCHECKED_BYTES:
        return []
    try:
        value = decode_data(text)
    except ValueError:
        return []
    outline = _Outline(schema, opens_collections=schema.is_recursive and is_deeper_than(text, _MAX_UNCHECKED_DEPTH))
    return outline.run(_Subcheck(schema.resolve(schema.root), value, {}))


class _Outline:
    def __init__(self, schema: InputSchema, *, opens_collections: bool) -> None:
        self._schema = schema
        self._opens_collections = opens_collections

    def run(self, first: _Subcheck) -> list[Problem]:
        """Run a check and its subchecks. Results are memoized, because union members may repeat the same subcheck."""
        results: dict[tuple[int, int], list[Problem]] = {}
        open_checks = [((0, 0), self._check(*first))]
        result: Any = None
        while open_checks:
            key, check = open_checks[-1]
            try:
                subcheck = check.send(result)
            except StopIteration as end:
                result = results[key] = end.value[:_MAX_PROBLEMS]
                open_checks.pop()
                continue
            schema = self._schema.resolve(subcheck.schema)
            key = (id(schema), id(subcheck.value))
            result = results.get(key)
            if result is None:
                # Store a placeholder to prevent an infinite loop, since a type alias may be a member of itself.
                results[key] = []
                open_checks.append((key, self._check(schema, subcheck.value, subcheck.config)))
        return list(result)

    def _check(self, schema: Schema, value: Any, config: Schema) -> _Check:
        while _is_transparent_wrapper(schema, value):
            config = schema.get("config", config)
            schema = self._schema.resolve(schema["schema"])
        kind = schema["type"]
        if kind in FIELDS_KINDS:
            return (yield from self._check_fields(schema, value, schema.get("config", config)))
        if kind == "union" and "custom_error_type" not in schema:
            return (yield from self._check_union(schema, value, config))
        if kind == "tagged-union":
            return (yield from _check_tagged(schema, value, config))
        if kind in ("list", "set", "frozenset", "tuple", "dict"):
            return (yield from self._check_collection(schema, value, config))
        return _scalar_problems(schema, value)

    def _check_fields(self, schema: Schema, value: Any, config: Schema) -> _Check:
        if not isinstance(value, dict):
            return [Problem((), "Input should be an object")]
        problems: list[Problem] = []
        known: set[object] = set()
        for name, field in fields_by_name(schema).items():
            paths = validation_paths(name, field, config)
            known.update(path[0] for path in paths)
            found = [path for path in paths if path[0] in value]
            if not found and is_required(field):
                problems.append(Problem(tuple(paths[0]), "Field required"))
            elif len(found) == 1 and len(found[0]) == 1 and field.get("init", True):
                key = found[0][0]
                if not _is_small_collection(value[key]):
                    problems += _inside(key, (yield _Subcheck(field["schema"], value[key], config)))
        if extra_behavior(schema, config) == "forbid":
            unknown = itertools.islice((key for key in value if key not in known), _MAX_PROBLEMS)
            problems += [Problem((key,), "Extra inputs are not permitted") for key in unknown]
        return problems

    def _check_union(self, schema: Schema, value: Any, config: Schema) -> _Check:
        of_members: list[list[Problem]] = []
        for choice in union_members(schema):
            member = self._schema.resolve(choice)
            problems = yield _Subcheck(member, value, config)
            if not problems:
                return []
            name = member["cls"].__name__ if "cls" in member else member["type"]
            of_members.append(_inside(name, problems))
        # Report the member with the matching tag first, because that is the one the client meant.
        of_members.sort(key=_has_wrong_tag)
        return list(itertools.chain.from_iterable(of_members))

    def _check_collection(self, schema: Schema, value: Any, config: Schema) -> _Check:
        is_dict = schema["type"] == "dict"
        if not isinstance(value, dict if is_dict else list):
            return [Problem((), "Input should be an object" if is_dict else "Input should be a valid array")]
        if not self._opens_collections:
            return []
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if not isinstance(item, (dict, list)) or _is_small_collection(item):
                continue
            item_schema = _item_schema(schema, key)
            if item_schema is not None and (problems := (yield _Subcheck(item_schema, item, config))):
                return _inside(key, problems)
        return []


def _is_small_collection(value: object) -> bool:
    if not isinstance(value, (dict, list)):
        return False
    values: list[object] = [value]
    # The list grows during the loop.
    for each in values:
        if isinstance(each, (dict, list)):
            if len(values) + len(each) > _MAX_UNCHECKED_VALUES:
                return False
            values += each.values() if isinstance(each, dict) else each
    return True


def _is_transparent_wrapper(schema: Schema, value: object) -> bool:
    """Return whether the node is a wrapper that passes ``value`` to its inner schema and propagates any errors."""
    if schema["type"] == "nullable":
        return value is not None
    if schema["type"] == "default":
        return schema.get("on_error") in (None, "raise")
    return schema["type"] in ("model", "dataclass", "function-after") and not schema.get("custom_init")


def _check_tagged(schema: Schema, value: Any, config: Schema) -> _Check:
    discriminator = schema["discriminator"]
    if callable(discriminator) or not isinstance(value, dict):
        return []
    paths = alias_paths(discriminator)
    tags = [value[path[0]] for path in paths if path[0] in value]
    is_plain = all(len(path) == 1 for path in paths) and len(tags) == 1 and isinstance(tags[0], str | int)
    if not is_plain or isinstance(tags[0], bool) or tags[0] not in schema["choices"]:
        return []
    return _inside(tags[0], (yield _Subcheck(schema["choices"][tags[0]], value, config)))


def _scalar_problems(schema: Schema, value: object) -> list[Problem]:
    kind = schema["type"]
    if kind in SCALAR_KINDS and isinstance(value, dict | list):
        return [Problem((), f"Input should be a valid {kind}")]
    is_tag = kind == "literal" and all(type(each) is str for each in schema["expected"])
    if is_tag and value not in schema["expected"]:
        return [Problem((), f"Input should be {' or '.join(map(repr, schema['expected']))}")]
    return []


def _has_wrong_tag(problems: list[Problem]) -> bool:
    return any(len(each.path) == 2 and each.message.startswith("Input should be '") for each in problems)


def _item_schema(collection: Schema, position: Any) -> Schema | None:
    if collection["type"] != "tuple":
        return collection.get("items_schema") or collection.get("values_schema")
    items: list[Schema] = collection["items_schema"]
    if "variadic_item_index" in collection:
        return items[0] if len(items) == 1 else None
    return items[position] if position < len(items) else None


def _inside(key: int | str, problems: list[Problem]) -> list[Problem]:
    return [Problem((key, *each.path), each.message) for each in problems]

"""Finds the values of a row whose validators are not idempotent: they change or refuse their own result.

A handler validates an event again. If a validator multiplies by 100, and its result is sent, the handler gets 10,000
times the value. This module compares plain JSON values that no serializer has touched, with secrets in clear and with
the excluded fields. So only a validator can cause a difference.
"""

from __future__ import annotations

import copy
import functools
import operator
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from typing import Any

Path = tuple[str | int, ...]
Validate = Callable[[Any], Any]
"""Returns the plain values that the model makes of plain values, or None if it refuses them."""
_MAX_SEPARATE_KEYS = 50
"""The keys of a dict may be the fields of a TypedDict. Those of a larger one are treated like the indexes of a list."""


class Fields(dict[str, Any]):
    """The plain values of an object. Unlike with a dict, a missing key is no difference."""

    excluded: set[str]


def unstable_values(given: Any, validated: Any, validate: Validate) -> dict[Path, Any]:
    """The values of ``validated`` that differ from ``given``, and that a second validation would not keep."""
    changes = list(_differences(given, validated))
    if not changes:
        return {}

    def validate_with(paths: list[Path]) -> Any:
        return validate(_with_values(given, validated, paths))

    accepted = changes
    again = validate_with(changes)
    if again is None:
        accepted = []
        for paths in _by_field(changes, validated):
            if validate_with(accepted + paths) is not None:
                accepted += paths
        again = validate_with(accepted)
    if again is None:
        # The model refuses the input itself in this form, so no validator is known to be the cause.
        return {}
    stable = [path for path in accepted if _is_same_at(path, validated, again)]
    unstable = set(changes).difference(stable)
    # A list of scalars is one field. After a shuffle, a mix of old and new items would have duplicates.
    unstable_lists = {path[:-1] for path in unstable if isinstance(path[-1], int)}
    unstable.update(path for path in changes if path[:-1] in unstable_lists)
    if lists := {outer for path in unstable if (outer := _outermost_list(path))}:
        # If a validator has also reordered a list, an item would get the value of another. Then the list is one value.
        mixed = validate_with(stable)
        repeated = validate_with([])
        deterministic = [path for path in lists if _has_same_items_at(path, validated, repeated)]
        reordered = {path for path in deterministic if not _is_same_at(path, validated, mixed)}
        unstable = reordered | {path for path in unstable if _outermost_list(path) not in reordered}
    return {path: _at(validated, path) for path in unstable}


def reveals(written: Any, value: Any) -> bool:
    """Whether the written JSON has all of a plain value, so that neither a serializer nor a secret type masks it."""
    if isinstance(value, dict) and isinstance(written, dict):
        keys = value.keys() - value.excluded if isinstance(value, Fields) else value.keys()
        return all(key in written and reveals(written[key], value[key]) for key in keys)
    if isinstance(value, list) and isinstance(written, list):
        if len(value) != len(written):
            return False
        # The plain values of a set are sorted.
        return all(map(reveals, written, value)) or sorted(written, key=repr) == value
    return bool(written == value or _parsed(written) == _parsed(value))


def has_same_items(one: Any, other: Any) -> bool:
    return isinstance(one, list) and isinstance(other, list) and sorted(one, key=repr) == sorted(other, key=repr)


def _parsed(value: Any) -> Any:
    """Numbers and times have several spellings in JSON."""
    with suppress(ArithmeticError):
        return Decimal(str(value))
    with suppress(ValueError):
        return datetime.fromisoformat(str(value))
    return value


def _differences(before: Any, after: Any, path: Path = ()) -> Iterator[Path]:
    if before == after:
        return
    are_dicts = isinstance(before, dict) and isinstance(after, dict)
    if are_dicts and (isinstance(after, Fields) or not path or before.keys() == after.keys()):
        for key in filter(after.__contains__, before):
            yield from _differences(before[key], after[key], (*path, key))
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for index, item in enumerate(before):
            yield from _differences(item, after[index], (*path, index))
    elif path:
        yield path


def _by_field(paths: list[Path], values: Any) -> list[list[Path]]:
    """Group the same field of all items of a list, so that a long list takes no more validations than a short one."""
    groups = defaultdict(list)
    for path in paths:
        field = tuple(part for index, part in enumerate(path) if _has_fields(_at(values, path[:index])))
        groups[field].append(path)
    return list(groups.values())


def _has_fields(value: Any) -> bool:
    return isinstance(value, Fields) or (isinstance(value, dict) and len(value) <= _MAX_SEPARATE_KEYS)


def _outermost_list(path: Path) -> Path:
    return next((path[:index] for index, part in enumerate(path) if isinstance(part, int)), ())


def _with_values(target: Any, source: Any, paths: list[Path]) -> Any:
    result = copy.deepcopy(target)
    for path in paths:
        _at(result, path[:-1])[path[-1]] = _at(source, path)
    return result


def _is_same_at(path: Path, one: Any, other: Any) -> bool:
    try:
        return not any(_differences(_at(one, path), _at(other, path), path))
    except (LookupError, TypeError):
        return False


def _has_same_items_at(path: Path, one: Any, other: Any) -> bool:
    with suppress(LookupError, TypeError):
        return _is_same_at(path, one, other) or has_same_items(_at(one, path), _at(other, path))
    return False


def _at(values: Any, path: Path) -> Any:
    return functools.reduce(operator.getitem, path, values)

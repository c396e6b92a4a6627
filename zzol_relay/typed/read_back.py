"""Find a value that consumers would read differently than clients do.

Clients use an event's JSON as it is, while a consumer validates it again. They disagree if a validator or serializer
changes its own result, as one that hashes or multiplies does.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from zzol_relay.typed.row_masks import own_record


class Dump(NamedTuple):
    """Decoded JSON, with the Python value that it was dumped from. ``source`` is None if that is unknown."""

    json: Any
    source: Any


def changed_field(first: Dump, second: Dump, where: str) -> str | None:
    """Return the name of a field whose value differs, ignoring computed fields and the order of sets."""
    if first.json == second.json or (first.source is not None and first.source == second.source):
        return None
    record = own_record(first.source.__class__)
    if record is not None and record.is_root:
        first, second = (Dump(each.json, getattr(each.source, "root", None)) for each in (first, second))
        return changed_field(first, second, where)
    if isinstance(first.source, set | frozenset):
        return None if _unordered(first.json) == _unordered(second.json) else where
    if type(first.json) is not type(second.json) or not isinstance(first.json, dict | list):
        return where
    if record is not None and isinstance(first.json, dict):
        computed = {key for name, each in record.computed.items() for key in (name, each.get("alias"))}
        names = {key: name for name, key in record.sent.items()}
        # A field that exclude_if has left out is read as its default, as an excluded field is.
        for key in sorted(first.json.keys() - computed):
            field = f"{record.cls.__name__}.{names[key]}" if key in names else where
            if changed := changed_field(_field(first, key, names), _field(second, key, names), field):
                return changed
        return None
    firsts, seconds = _children(first), _children(second)
    if firsts.keys() != seconds.keys():
        return where
    changes = (changed_field(each, seconds[key], where) for key, each in firsts.items())
    return next(filter(None, changes), None)


def _field(dump: Dump, key: str, names: Mapping[str, str]) -> Dump:
    return Dump(dump.json.get(key), getattr(dump.source, names[key], None) if key in names else None)


def _children(dump: Dump) -> dict[Any, Dump]:
    parts = dump.json if isinstance(dump.json, dict) else dict(enumerate(dump.json))
    sources = dump.source.values() if isinstance(dump.source, Mapping) else dump.source
    # A serializer may have changed the structure.
    if not hasattr(sources, "__iter__") or not hasattr(sources, "__len__") or len(sources) != len(parts):
        sources = [None] * len(parts)
    return {key: Dump(parts[key], source) for key, source in zip(parts, sources, strict=True)}


def _unordered(json: Any) -> Any:
    if isinstance(json, list):
        return sorted(map(_unordered, json), key=repr)
    return {key: _unordered(each) for key, each in json.items()} if isinstance(json, dict) else json

"""Warn when a ``per_user`` rule doesn't seem to match the field it is meant to protect.

The rule names a top-level field that maps user IDs to private data. If the name is wrong, every client receives
everyone's data. This module checks the configured name, and samples each stream's first events and snapshots. It
reports each problem to operators as a ``Suspicion``, but never changes what clients receive.

Keys in the data may be user IDs, so a warning only quotes a key if it is a variant of the configured name.

See ``docs/reference/hub-reference.md`` for where the warnings appear, and for the checks on declared event types.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator
from typing import Any

import zzol_relay.hub.per_user as per_user
from zzol_relay.base.config.parsing.field_names import Likeness, likeness, name_problem
from zzol_relay.base.deployment.sql.heartbeat import Suspicion
from zzol_relay.base.log import get_logger
from zzol_relay.hub.rules import Rulebook
from zzol_relay.hub.wire.protocol import as_json

_log = get_logger("zzol_relay.hub")

_MAX_TYPES = 100
_SAMPLES_PER_TYPE = 10
# Limit the search for a misplaced field, because it runs on the event loop. At worst, a warning is missed.
_MAX_BYTES = 1024 * 1024
_MAX_VALUES = 1000
_MAX_ITEMS = 20
_MAX_DEPTH = 8
_MAX_NAME = 100

ADVICE = "Set per_user to the exact name of one field, and write that field only at the top level of the data."


def empty_name_warning(stream: str) -> str:
    """Return the warning for an empty field name, which can only come from the ``serve`` configuration file."""
    return f"per_user of {stream!r} is empty, so the stream has no such rule, and every client gets all data"


def field_name_warning(stream: str, field: str) -> str | None:
    """Return a warning if the field name looks like a mistake, or None. Used for streams without declared types."""
    flaw = name_problem(field)
    if flaw is None:
        return None
    return (
        f"per_user={field!r} of {stream!r} {flaw}. Unless the data has exactly this key,"
        " every client gets every user's data"
    )


class PerUserValidator:
    """Collects a hub's warnings by sampling the first events of up to ``_MAX_TYPES`` event types per stream."""

    def __init__(self, rules: Rulebook) -> None:
        self._fields = {stream: each.per_user for stream, each in rules.by_stream.items() if each.per_user is not None}
        self._samples_left: dict[str, dict[str | None, int]] = {
            stream: {None: _SAMPLES_PER_TYPE} for stream in self._fields
        }
        """Keyed by stream, then by event type. Snapshots are counted under None."""
        self._suspicions: dict[str, Suspicion] = {}
        self._unconfirmed_names: set[str] = set()

    def suspicions(self) -> tuple[Suspicion, ...]:
        """Return the current warnings, at most two per stream. This method is thread-safe."""
        return tuple(self._suspicions.copy().values())

    def warn_of_name(self, stream: str, warning: str, *, until_seen: bool = True) -> None:
        """Warn about the rule's field name. With ``until_seen``, the warning clears once a sample has the field."""
        if until_seen:
            self._unconfirmed_names.add(stream)
        _warn(stream, warning)
        self._suspect(f"per-user:{stream}", warning, ADVICE)

    def sample_event(self, stream: str, event_type: str, data: bytes, *, had_field: bool) -> None:
        """Sample an event's rendered JSON. ``had_field`` means that the private field was removed before rendering."""
        if self._should_sample(stream, event_type):
            self._inspect(stream, event_type, data, had_field)

    def sample_snapshot(self, channel: str, data: Any) -> None:
        if not self._fields:
            return
        stream = channel.partition(":")[0]
        if stream not in self._fields or not self._should_sample(stream, None):
            return
        try:
            json = as_json(data)
        except Exception:
            # The code that sends the snapshot will report this error.
            return
        self._inspect(stream, None, json, had_field=False)

    def _should_sample(self, stream: str, event_type: str | None) -> bool:
        samples_left = self._samples_left[stream]
        left = samples_left.get(event_type)
        if left is None and len(samples_left) <= _MAX_TYPES:
            left = _SAMPLES_PER_TYPE
        if not left:
            return False
        samples_left[event_type] = left - 1
        return True

    def _inspect(self, stream: str, event_type: str | None, json: bytes, had_field: bool) -> None:
        if len(json) > _MAX_BYTES:
            return
        field = self._fields[stream]
        what = "a snapshot" if event_type is None else f"an event {event_type[:_MAX_NAME]!r}"
        if per_user.is_double_encoded(json, field):
            # Don't log here: ``per_user`` logs this problem itself, even after sampling has ended.
            problem = f"{what} of {stream!r} is JSON inside a string, so clients get null"
            self._suspect(f"per-user-data:{stream}", problem, per_user.STRING_ADVICE)
            return
        data = _decoded(json.decode())
        has_field = had_field or (isinstance(data, dict) and field in data)
        if has_field and stream in self._unconfirmed_names:
            self._suspicions.pop(f"per-user:{stream}", None)
        found = _exposed_field(data, field, has_field)
        if found is None:
            return
        self._samples_left[stream][event_type] = 0
        problem = f"{what} of {stream!r} has {found}. per_user={field!r} does not hide that, so every client gets it"
        _warn(stream, problem)
        self._suspect(f"per-user-data:{stream}", problem, ADVICE)

    def _suspect(self, name: str, problem: str, advice: str) -> None:
        self._suspicions.setdefault(name, Suspicion(name, problem, advice))


def _warn(stream: str, problem: str) -> None:
    _log.warning(
        "the per_user rule may not hide its field, so every client could get private data",
        extra={"stream": stream, "problem": problem, "fix": ADVICE},
    )


def _exposed_field(data: object, field: str, has_field: bool) -> str | None:
    """Describe the first key that seems to hold private data but isn't filtered by the rule, or return None."""
    for depth, key, value in itertools.islice(_values_in(data, field), _MAX_VALUES):
        if key is None or len(key) > _MAX_NAME or not isinstance(value, dict | list):
            continue
        if has_field and key != field:
            continue
        similarity = Likeness.SAME_WORD if key == field else likeness(field, key)
        # A list can't be keyed by user ID, so it is only suspicious if it has the configured name and the top-level
        # field is missing.
        is_suspicious = (
            similarity > Likeness.NONE
            if isinstance(value, dict)
            else similarity is Likeness.SAME_WORD and not has_field
        )
        if is_suspicious:
            name = f"the field {key!r}" if similarity >= Likeness.SINGULAR_OR_PLURAL else "a field with a similar name"
            return f"{name} below the top level" if depth > 1 else name
    return None


def _values_in(data: object, field: str) -> Iterator[tuple[int, str | None, object]]:
    """Yield ``(depth, key, value)`` for the nested values breadth-first, skipping the top-level private field."""
    left = deque([(1, data)])
    while left:
        depth, parent = left.popleft()
        for key, value in _children_of(parent):
            if depth == 1 and key == field:
                continue
            yield depth, key, value
            if depth < _MAX_DEPTH:
                left.append((depth + 1, value))


def _children_of(value: object) -> Iterator[tuple[str | None, object]]:
    if isinstance(value, dict):
        yield from value.items()
    elif isinstance(value, list):
        # List items usually share a structure, so checking the first few is enough.
        yield from ((None, each) for each in value[:_MAX_ITEMS])
    elif isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        yield None, _decoded(value)


def _decoded(text: str) -> object:
    try:
        return per_user.decode_leniently(text)
    except (ValueError, RecursionError):
        return None

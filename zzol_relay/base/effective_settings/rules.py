"""Resolve the settings that protect events when a deployment's processes are configured differently.

Each process either sets a value *explicitly* or leaves it unset, and reports its explicit values in its heartbeat. A
value is *stored* in the database once its process has run for ten minutes. For example, this is how ``retention``,
which defaults to one day, is resolved:

    this process    other running processes    stored     effective in this process
    unset           30 days                    -          30 days
    unset           -                          30 days    30 days
    unset           1 hour                     1 hour     1 day
    1 hour          30 days                    -          30 days
    1 hour          -                          30 days    1 hour

An *increase* is a value that protects more data than the stored or default value. Until it's stored, an increase is
*pending*. It stays in effect for ten minutes after the last process that set it stops, unless a running process sets a
different value. The uptimes of back-to-back processes are added together, so short-lived processes can also get an
increase stored.

This module does no I/O. ``sync.py`` keeps each process up to date.

``operations/compared_settings.py`` lists the settings that are compared between processes but not resolved. See
``docs/reference/deployment-settings.md`` for the rules on short-lived processes and restores.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import msgspec

from zzol_relay.base.config.settings import (
    DEFAULT_STREAM_RETENTION,
    MAX_RETENTION_SECONDS,
    UNSET_DEFAULTS,
    Settings,
    Stream,
)

Value = float | bool | str
Values = Mapping[str, Value]
"""Values keyed by setting name. Per-stream settings have keys like ``streams.room.retention``."""

RETENTIONS = ("retention", "inbox_retention", "checkpoint_retention", "audit_retention")
SETTINGS = (*RETENTIONS, "on_dead_letter")
STORE_AFTER_SECONDS = 600.0
"""How long a process must run before its values are stored. This keeps short scripts from changing them."""

_PENDING_TTL_SECONDS = 600.0
_MAX_GAP_SECONDS = 10.0
"""The longest gap between two processes that still counts as continuous uptime.

This is enough for a supervisor to restart a process, but well below cron's one-minute interval.
"""


class ProcessSettings(NamedTuple):
    """One process's explicit settings.

    ``seconds`` is the time since the process started, and ``age`` is the number of seconds since its last heartbeat.
    """

    process: str
    values: Values
    seconds: float = 0.0
    age: float = 0.0


class Pending(msgspec.Struct, frozen=True):
    """An increase that hasn't become the stored value yet. These fields are persisted, so keep them compatible.

    ``seconds`` is how long running processes have continuously set the value. That period ended ``age`` seconds ago.
    """

    key: str
    value: Value
    seconds: float = 0.0
    age: float = 0.0

    @property
    def is_expired(self) -> bool:
        return self.age >= _PENDING_TTL_SECONDS

    def renewed_by(self, process: ProcessSettings) -> Pending:
        """Return a copy extended by the uptime of a process that sets this value. A gap restarts the count."""
        gap = self.age - process.seconds
        began = process.seconds
        if gap <= _MAX_GAP_SECONDS:
            began = max(began, self.age + self.seconds)
        age = min(self.age, process.age)
        return Pending(self.key, self.value, seconds=began - age, age=age)


class Trimming(NamedTuple):
    """A stream's trimming settings. ``retention`` is how many seconds Redis keeps entries, or 0 for forever."""

    retention: float
    groups: bool

    @property
    def retention_ms(self) -> int:
        return round(self.retention * 1000)

    @property
    def trim_ms(self) -> int:
        """The age in milliseconds at which publishers trim entries, or 0 if they don't trim."""
        return 0 if self.groups else self.retention_ms


def key_of(stream: str, setting: str) -> str:
    return f"streams.{stream}.{setting}"


def names_key(stream: str) -> str:
    """Return the key of all the names that a stream's ``per_user`` field has had. Releases before 2.2 ignore it."""
    return key_of(stream, "per_user_names")


def encoded_names(names: Iterable[str]) -> str:
    """Return the value of ``names_key``. It is JSON in a string, because stored values are scalars."""
    return msgspec.json.encode(sorted(names)).decode()


def is_unset(key: str, value: object) -> bool:
    return value is UNSET_DEFAULTS.get(key, DEFAULT_STREAM_RETENTION)


def explicit_values(settings: Settings, streams: Iterable[Stream]) -> dict[str, Value]:
    """Return the explicitly set values. ``groups`` is always included, to show which processes declare each stream."""
    named = {name: getattr(settings, name) for name in SETTINGS}
    for stream in streams:
        named[key_of(stream.name, "retention")] = stream.retention
        named[key_of(stream.name, "groups")] = stream.groups
        named[key_of(stream.name, "keep")] = stream.keep
        named[key_of(stream.name, "durable")] = stream.durable
    given = {key: value for key, value in named.items() if value is not None and not is_unset(key, value)}
    return {key: _for_json(value) for key, value in given.items()}


def _for_json(value: Value) -> Value:
    """Convert a value to a JSON-serializable built-in type.

    NumPy and YAML parsers use their own float subclasses, which the encoder rejects.
    """
    if isinstance(value, bool | str):
        return value
    return MAX_RETENTION_SECONDS if value == math.inf else float(value)


def protection(key: str, value: object) -> float | None:
    """Score a value by how much data it protects (higher is safer). Return None if this release can't rank it."""
    of_stream = key.rpartition(".")[2] if key.startswith("streams.") else ""
    if key == "on_dead_letter":
        return {"skip": 0.0, "block": 1.0}.get(str(value))
    if of_stream in ("groups", "durable"):
        return float(value) if isinstance(value, bool) else None
    is_retention = key in RETENTIONS or of_stream in ("retention", "keep")
    if is_retention and isinstance(value, int | float) and not isinstance(value, bool):
        is_for_ever = of_stream == "retention" and value == 0
        return math.inf if is_for_ever else value
    return None


def safest(key: str, values: Iterable[Any]) -> Any:
    """Return the value that protects the most data, or None if none can be ranked. The first value wins a tie."""
    known = [value for value in values if protection(key, value) is not None]
    return max(known, key=lambda value: protection(key, value) or 0.0, default=None)


@dataclasses.dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """A snapshot of the deployment's settings. If it's empty, each process uses its own configuration."""

    running: Sequence[ProcessSettings] = ()
    departed: Sequence[ProcessSettings] = ()
    """Processes that recently disappeared and may be restarting. Their values can only make a setting safer."""
    stored: Values = dataclasses.field(default_factory=dict)
    pending: Sequence[Pending] = ()

    def value(self, key: str, own: Any, *, cautious: bool = False) -> Any:
        """Return the effective value for a process whose configured value is ``own``.

        Stored and pending values normally count only if the process leaves the setting unset. With ``cautious=True``,
        they also override an explicit ``own`` that is less safe.
        """
        remembered = (self.stored.get(key), self.pending_value(key)) if cautious or is_unset(key, own) else ()
        return safest(key, (own, *remembered, *_values_of(key, self.running), *_values_of(key, self.departed)))

    def is_explicit(self, key: str) -> bool:
        """Return whether any running process sets ``key``. ``groups=False`` doesn't count, since it's the default."""
        return any(value is not False for value in _values_of(key, self.running))

    def is_settled(self, key: str, value: Value) -> bool:
        """Return whether a process has set this value for ten minutes, and no process sets a safer one."""
        is_established = any(
            process.values.get(key) == value and process.seconds >= STORE_AFTER_SECONDS for process in self.running
        )
        return is_established and bool(self.value(key, value) == value)

    def pending_value(self, key: str) -> Any:
        """Return the safest pending increase, or None if there is none or any running process sets ``key``."""
        if not self.pending or self.is_explicit(key):
            return None
        return safest(key, (each.value for each in self.pending if each.key == key))

    def is_increase(self, key: str, value: Value) -> bool:
        """Return whether ``value`` is safer than the stored value, or than the default if nothing is stored."""
        if key.endswith(".groups"):
            # True counts even if it's already stored, because any process that declares the stream overrides the stored
            # ``groups`` value.
            return value is True
        if key.endswith((".keep", ".durable")):
            # An increase is written to ``relay_stream`` at once, and stays there until a lower value is settled.
            return False
        baseline = safest(key, [self.stored.get(key)])
        if baseline is None:
            baseline = UNSET_DEFAULTS.get(key, DEFAULT_STREAM_RETENTION)
        return bool(value != baseline and safest(key, [baseline, value]) == value)

    def renewed_pending(self) -> list[Pending]:
        """Return the pending increases, updated with the running processes' values and uptimes."""
        pending = {(each.key, each.value): each for each in self.pending}
        # Go from oldest to newest, because an older process may bridge the gap before a newer one started.
        for process in sorted(self.running, key=lambda process: process.seconds, reverse=True):
            for key, value in process.values.items():
                before = pending.get((key, value), Pending(key, value, age=process.age))
                pending[key, value] = before.renewed_by(process)
        return [each for each in pending.values() if self.is_increase(each.key, each.value)]

    def on_dead_letter(self, settings: Settings) -> Literal["skip", "block"]:
        return "block" if self.value("on_dead_letter", settings.on_dead_letter) == "block" else "skip"

    def applied(self, settings: Settings, *, cautious: bool = False) -> Settings:
        """Return ``settings`` with the effective values applied."""
        effective = {name: self.value(name, getattr(settings, name), cautious=cautious) for name in SETTINGS}
        changed = {name: value for name, value in effective.items() if value != getattr(settings, name)}
        return msgspec.structs.replace(settings, **changed) if changed else settings

    def retention_of(self, stream: Stream) -> float:
        """Return the retention period to use when this process trims the stream itself."""
        key = key_of(stream.name, "retention")
        retention: float = safest(key, [self.value(key, stream.retention), self._stored_retention(stream.name)])
        return retention

    def _stored_retention(self, stream: str) -> Any:
        """Return the period that applies until a shorter one is stored, or None if the stream is new."""
        key = key_of(stream, "retention")
        default = DEFAULT_STREAM_RETENTION if key_of(stream, "groups") in self.stored else None
        return safest(key, [self.stored.get(key, default)])

    def trimming_of(self, stream: str) -> Trimming | None:
        """Return a stream's deployment-wide trimming settings, or None if the deployment doesn't know the stream."""
        retention_key = key_of(stream, "retention")
        groups_key = key_of(stream, "groups")
        declarers = [process for process in self.running if groups_key in process.values]
        groups = safest(groups_key, _values_of(groups_key, declarers) or [self.stored.get(groups_key)])
        if groups is None:
            return None
        named = safest(retention_key, _values_of(retention_key, declarers))
        stored = self._stored_retention(stream)
        # A shorter period applies only once it's stored, so that a short-lived script can't trim the stream. That also
        # holds for a new stream if any process relies on the default.
        retention = safest(retention_key, [named, stored])
        one_leaves_it_out = any(retention_key not in process.values for process in declarers)
        is_confirmed = named is not None and named == stored
        if retention is None or (one_leaves_it_out and not is_confirmed):
            retention = safest(retention_key, [DEFAULT_STREAM_RETENTION, retention])
        return Trimming(
            retention=safest(retention_key, [retention, *self._values_of_absent(retention_key)]),
            groups=safest(groups_key, [groups, *self._values_of_absent(groups_key)]),
        )

    def to_store(self) -> dict[str, Value]:
        """Return the values that are due to be stored and differ from the stored ones."""
        due: dict[str, Value] = {}
        for process in self.running:
            if process.seconds >= STORE_AFTER_SECONDS:
                due |= {key: value for key, value in process.values.items() if self._is_due(key, value)}
        for each in self.renewed_pending():
            is_named = each.value in _values_of(each.key, self.running)
            if is_named and each.seconds >= STORE_AFTER_SECONDS and self._is_due(each.key, each.value):
                due[each.key] = each.value
        keys = {*self.stored, *(key for process in self.running for key in process.values)}
        for stream in (
            key.removeprefix("streams.").removesuffix(".per_user") for key in keys if key.endswith(".per_user")
        ):
            # Store a name at once, because even a short-lived hub's events are private.
            names = encoded_names(self.stored_private_fields(stream) | self.private_fields_in_use(stream))
            if names != self.stored.get(names_key(stream)):
                due[names_key(stream)] = names
        return due

    def stored_private_fields(self, stream: str) -> set[str]:
        """Return the stored name of the stream's ``per_user`` field, and its former names."""
        names: set[str] = set()
        with suppress(msgspec.DecodeError):
            names = msgspec.json.decode(str(self.stored.get(names_key(stream), "[]")), type=set[str])
        current = self.stored.get(key_of(stream, "per_user"))
        return names | {str(current)} if current else names

    def private_fields_in_use(self, stream: str) -> set[str]:
        return set(map(str, _values_of(key_of(stream, "per_user"), self.running)))

    def _values_of_absent(self, key: str) -> list[Value]:
        """Return the values set by processes that have stopped but may be restarting."""
        departed = _values_of(key, self.departed)
        pending = self.pending_value(key)
        return departed if pending is None else [*departed, pending]

    def _is_due(self, key: str, value: Value) -> bool:
        if value == self.stored.get(key):
            return False
        requested = [*_values_of(key, self.running), *self._values_of_absent(key)]
        if protection(key, value) is None:
            # This setting's values can't be ranked, so all processes that set it must agree.
            return all(each == value for each in requested)
        return bool(safest(key, requested) == value)


def _values_of(key: str, processes: Iterable[ProcessSettings]) -> list[Value]:
    return [process.values[key] for process in processes if key in process.values]

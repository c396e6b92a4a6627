"""Resolves the settings that protect events when the processes of a deployment are configured differently.

A process sets such a setting explicitly, or leaves it unset. Its heartbeat reports the explicit values. The database
stores a value once its process has run for ten minutes. With ``retention``, whose default is a day:

    this process    others that run    stored     effective in this process
    left out        30 days            -          30 days
    left out        -                  30 days    30 days
    left out        1 hour             1 hour     1 day
    1 hour          30 days            -          30 days
    1 hour          -                  30 days    1 hour

An increase that is not stored yet is *pending*. It outlives its last process by ten minutes, unless a running process
sets another value. Processes that follow each other without a gap add up their time, so short-lived ones store it too.

Nothing here does I/O. ``sync.py`` keeps a process up to date.

``operations/compared_settings.py`` lists the settings that are only compared. ``docs/reference/deployment-settings.md``
has the rules for short-lived processes and restores.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from zzol_relay.base.config.settings import DEFAULT_STREAM_RETENTION, LEFT_OUT, Settings, Stream

Value = float | bool | str
Values = Mapping[str, Value]
"""By key: the name of a setting, or ``streams.room.retention`` for that of a stream."""

RETENTIONS = ("retention", "inbox_retention", "checkpoint_retention", "audit_retention")
SETTINGS = (*RETENTIONS, "on_dead_letter")
STORE_AFTER_SECONDS = 600.0
"""Seconds that a process must have run before its values are stored. A script ends sooner."""

_PENDING_TTL_SECONDS = 600.0
_MAX_GAP_SECONDS = 10.0
"""Enough for a supervisor to replace a process, and much less than the minute between two runs of cron."""
_MAX_RETENTION_SECONDS = 1000 * 365 * 24 * 3600.0
"""JSON has no infinity."""


class ProcessSettings(NamedTuple):
    """The explicit settings of one process.

    It started ``seconds`` ago, and its last heartbeat is ``age`` seconds old.
    """

    process: str
    values: Values
    seconds: float = 0.0
    age: float = 0.0
    is_guess: bool = False
    """The values are inferred, because the process does not report them. They never become pending."""


class Pending(msgspec.Struct, frozen=True):
    """An increase that is not stored yet. The fields are a stored format.

    Processes have set the value for ``seconds`` without a gap, until ``age`` seconds ago.
    """

    key: str
    value: Value
    seconds: float = 0.0
    age: float = 0.0

    @property
    def is_expired(self) -> bool:
        return self.age >= _PENDING_TTL_SECONDS

    def renewed_by(self, process: ProcessSettings) -> Pending:
        """Add the uptime of a process that sets this value. After a gap, the count begins again."""
        gap = self.age - process.seconds
        began = process.seconds
        if gap <= _MAX_GAP_SECONDS:
            began = max(began, self.age + self.seconds)
        age = min(self.age, process.age)
        return Pending(self.key, self.value, seconds=began - age, age=age)


class Trimming(NamedTuple):
    """How long Redis keeps the entries of a stream, in seconds. 0 is for ever."""

    retention: float
    groups: bool

    @property
    def retention_ms(self) -> int:
        return round(self.retention * 1000)

    @property
    def trim_ms(self) -> int:
        """The age in milliseconds beyond which adding an entry trims older ones. 0: publishers do not trim."""
        return 0 if self.groups else self.retention_ms


def key_of(stream: str, setting: str) -> str:
    return f"streams.{stream}.{setting}"


def is_left_out(key: str, value: object) -> bool:
    return value is LEFT_OUT.get(key, DEFAULT_STREAM_RETENTION)


def explicit_values(settings: Settings, streams: Iterable[Stream]) -> dict[str, Value]:
    """The values that were set explicitly. ``groups`` is always included, to show which processes declare a stream."""
    named = {name: getattr(settings, name) for name in SETTINGS}
    for stream in streams:
        named[key_of(stream.name, "retention")] = stream.retention
        named[key_of(stream.name, "groups")] = stream.groups
    given = {key: value for key, value in named.items() if not is_left_out(key, value)}
    return {key: _for_json(value) for key, value in given.items()}


def _for_json(value: Value) -> Value:
    """Convert to a built-in type.

    NumPy and readers of YAML have their own subclasses of float, which cannot be encoded.
    """
    if isinstance(value, bool | str):
        return value
    return _MAX_RETENTION_SECONDS if value == math.inf else float(value)


def protection(key: str, value: object) -> float | None:
    """Rank a value: the less data it loses, the higher. None if this release does not know the key or the value."""
    of_stream = key.rpartition(".")[2] if key.startswith("streams.") else ""
    if key == "on_dead_letter":
        return {"skip": 0.0, "block": 1.0}.get(str(value))
    if of_stream == "groups":
        return float(value) if isinstance(value, bool) else None
    is_retention = key in RETENTIONS or of_stream == "retention"
    if is_retention and isinstance(value, int | float) and not isinstance(value, bool):
        is_for_ever = of_stream == "retention" and value == 0
        return math.inf if is_for_ever else value
    return None


def safest(key: str, values: Iterable[Any]) -> Any:
    """The value that loses the least data, or None. The first one wins a tie."""
    known = [value for value in values if protection(key, value) is not None]
    return max(known, key=lambda value: protection(key, value) or 0.0, default=None)


@dataclasses.dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """A snapshot of the deployment's settings. An empty one leaves each process with its own."""

    running: Sequence[ProcessSettings] = ()
    missed: Sequence[ProcessSettings] = ()
    """Processes that have just disappeared, and may be restarting. Their values can only increase the protection."""
    stored: Values = dataclasses.field(default_factory=dict)
    pending: Sequence[Pending] = ()

    def value(self, key: str, own: Any, *, cautious: bool = False) -> Any:
        """The effective value in a process that is configured with ``own``.

        With ``cautious``, a safer stored value also overrides an explicit ``own``.
        """
        remembered = (self.stored.get(key), self.pending_value(key)) if cautious or is_left_out(key, own) else ()
        return safest(key, (own, *remembered, *_values_of(key, self.running), *_values_of(key, self.missed)))

    def is_explicit(self, key: str) -> bool:
        """Whether a running process sets it. ``groups=False`` does not count, because it is also the default."""
        return any(value is not False for value in _values_of(key, self.running))

    def pending_value(self, key: str) -> Any:
        """The pending increase that applies although its processes have stopped, or None."""
        if not self.pending or self.is_explicit(key):
            return None
        return safest(key, (each.value for each in self.pending if each.key == key))

    def is_increase(self, key: str, value: Value) -> bool:
        """Whether it protects more than the stored value, or else than the default."""
        if key.endswith(".groups"):
            # Also if it is stored: any process that declares the stream overrides a stored ``groups``.
            return value is True
        baseline = safest(key, [self.stored.get(key)])
        if baseline is None:
            baseline = LEFT_OUT.get(key, DEFAULT_STREAM_RETENTION)
        return bool(value != baseline and safest(key, [baseline, value]) == value)

    def renewed_pending(self) -> list[Pending]:
        """The pending increases, brought up to date with the running processes."""
        pending = {(each.key, each.value): each for each in self.pending}
        reported = [process for process in self.running if not process.is_guess]
        # Oldest first, because an older process may close the gap before a younger one.
        for process in sorted(reported, key=lambda process: process.seconds, reverse=True):
            for key, value in process.values.items():
                before = pending.get((key, value), Pending(key, value, age=process.age))
                pending[key, value] = before.renewed_by(process)
        return [each for each in pending.values() if self.is_increase(each.key, each.value)]

    def on_dead_letter(self, settings: Settings) -> Literal["skip", "block"]:
        return "block" if self.value("on_dead_letter", settings.on_dead_letter) == "block" else "skip"

    def applied(self, settings: Settings, *, cautious: bool = False) -> Settings:
        """``settings`` with the effective values."""
        effective = {name: self.value(name, getattr(settings, name), cautious=cautious) for name in SETTINGS}
        changed = {name: value for name, value in effective.items() if value != getattr(settings, name)}
        return msgspec.structs.replace(settings, **changed) if changed else settings

    def retention_of(self, stream: Stream) -> float:
        """The effective retention for the trimming that this process does by itself."""
        retention: float = self.value(key_of(stream.name, "retention"), stream.retention)
        return retention

    def trimming_of(self, stream: str) -> Trimming | None:
        """The trimming that all processes share. None if the deployment knows nothing of the stream."""
        retention_key = key_of(stream, "retention")
        groups_key = key_of(stream, "groups")
        declarers = [process for process in self.running if groups_key in process.values]
        groups = safest(groups_key, _values_of(groups_key, declarers) or [self.stored.get(groups_key)])
        if groups is None:
            return None
        named = safest(retention_key, _values_of(retention_key, declarers))
        stored = safest(retention_key, [self.stored.get(retention_key)])
        retention = stored if named is None else named
        # A retention below another process's default applies only once it is stored. So a script cannot shorten it.
        one_leaves_it_out = any(retention_key not in process.values for process in declarers)
        is_confirmed = named is not None and named == stored
        if retention is None or (one_leaves_it_out and not is_confirmed):
            retention = safest(retention_key, [DEFAULT_STREAM_RETENTION, named, stored])
        return Trimming(
            retention=safest(retention_key, [retention, *self._values_of_absent(retention_key)]),
            groups=safest(groups_key, [groups, *self._values_of_absent(groups_key)]),
        )

    def to_store(self) -> dict[str, Value]:
        """The values that are due to be stored, and are not yet."""
        due: dict[str, Value] = {}
        for process in self.running:
            if process.seconds >= STORE_AFTER_SECONDS:
                due |= {key: value for key, value in process.values.items() if self._is_due(key, value)}
        for each in self.renewed_pending():
            is_named = each.value in _values_of(each.key, self.running)
            if is_named and each.seconds >= STORE_AFTER_SECONDS and self._is_due(each.key, each.value):
                due[each.key] = each.value
        return due

    def _values_of_absent(self, key: str) -> list[Value]:
        """The values of processes that may be restarting."""
        missed = _values_of(key, self.missed)
        pending = self.pending_value(key)
        return missed if pending is None else [*missed, pending]

    def _is_due(self, key: str, value: Value) -> bool:
        if value == self.stored.get(key):
            return False
        requested = [*_values_of(key, self.running), *self._values_of_absent(key)]
        if protection(key, value) is None:
            # Its values have no order, so all processes must have the same.
            return all(each == value for each in requested)
        return bool(safest(key, requested) == value)


def _values_of(key: str, processes: Iterable[ProcessSettings]) -> list[Value]:
    return [process.values[key] for process in processes if key in process.values]

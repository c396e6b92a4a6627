"""What a process reports about itself in the column ``counters`` of ``relay_instance``, beside its counts.

Other releases read and write this too, so only add to it. Each default applies to a release without that field.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Any

import msgspec


class Standing(StrEnum):
    """The role of a process's Redis in the deployment."""

    CURRENT = "current"
    NEXT = "next"
    """This Redis has never been the deployment's current one."""
    RETIRED = "retired"
    """The deployment has left it. It can become the current one again, by the same rules as ``NEXT``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Failing:
    """An event that a consumer will try again after ``attempts`` failures in a row. ``error`` is the last one.

    ``event_id`` is the id of the stream entry if the entry has no event id.
    """

    event_id: str
    attempts: int
    error: str


class HeldChannels(msgspec.Struct, frozen=True):
    """The channels of a consumer that another transaction has locked, the longest one for ``seconds``."""

    count: int = 0
    examples: Sequence[str] = ()
    seconds: float = 0.0


class SlowCalls(msgspec.Struct, frozen=True):
    """The ``count`` of a handler's calls that have been running for a long time. The rest describes the oldest."""

    count: int = 0
    seconds: float = 0.0
    event_id: str = ""
    location: str = ""


class Activity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The events that a consumer has ``handled``, and its ``failed`` attempts, in the last ``window`` seconds."""

    window: float = 0.0
    handled: int = 0
    failed: int = 0
    buckets: Sequence[tuple[int, int]] = ()
    """The durations of the handler's calls, as pairs of an index into ``AGE_BOUNDS`` and a count."""
    seconds: float = 0.0
    """The sum of those durations."""


class ReportedHealth(msgspec.Struct, frozen=True):
    """The process's ``Health``, as its heartbeat stores it."""

    live: bool = True
    ready: bool = True
    reasons: Sequence[str] = ()
    loops: Mapping[str, float] = {}
    problems: Sequence[str] = ()


class DeclaredConsumer(msgspec.Struct, frozen=True):
    stream: str = ""
    on_dead_letter: str = ""


class Declared(msgspec.Struct, frozen=True):
    """What the process's code declares. ``streams`` has the number of each one's shards."""

    streams: Mapping[str, int] = {}
    on_dead_letter: str = ""
    consumers: Mapping[str, DeclaredConsumer] = {}


class ReportedMisfits(msgspec.Struct, frozen=True):
    """The validation errors of a projection's state."""

    set_aside: int = 0
    refused: int = 0
    key: str = ""
    error: str = ""


class Suspicion(msgspec.Struct, frozen=True):
    """A probable mistake that only this process can see. ``status`` shows it as a warning with this ``name``."""

    name: str = ""
    problem: str = ""
    advice: str = ""


# Programs get both from ``Instance.heartbeat``, and pickles refer to a class by name. So the classes keep theirs.
RedisRole = Standing
ReportedValidationErrors = ReportedMisfits


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True):
    health: ReportedHealth = ReportedHealth()
    ages: Mapping[str, Sequence[int]] = {}
    """See ``Counters.publish_ages``."""
    direct_totals: Sequence[tuple[int, int]] = ()
    """See ``Counters.direct_totals``."""
    declared: Declared = Declared()
    named: Mapping[str, float | bool | str] | None = None
    """The explicit settings: see ``base/effective_settings``. None for a release that does not report them."""
    settings: Mapping[str, float | bool | str] = {}
    """The settings that are compared between processes, by ``operations/compared_settings.py``."""
    per_user: Mapping[str, Sequence[str]] = {}
    """By stream, that rule of each running hub. '' for a hub without it."""
    interval: float = 0.0
    """Its ``heartbeat_interval``."""
    failing: Mapping[str, Failing] = {}
    """By consumer, the event that has failed most often."""
    held: Mapping[str, HeldChannels] = {}
    """By consumer."""
    full: Mapping[str, int] = {}
    """By consumer, the number of channels that wait, if they leave no room to read more."""
    slow: Mapping[str, SlowCalls] = {}
    """By consumer."""
    activity: Mapping[str, Activity] | None = None
    """By consumer, without idle ones. None for a release that does not measure its handlers."""
    misfits: Mapping[str, ReportedValidationErrors] = {}
    """By projection."""
    suspicions: Sequence[Suspicion] = ()
    overloaded: bool = False
    broken_shards: Mapping[str, str] = {}
    """The error of each shard that refuses writes."""
    respects_pauses: bool = False
    repairs_losses: bool = False
    follows_layouts: bool = False
    layouts: Mapping[str, int] = {}
    """The number of shards that the process uses for each stream."""
    reads: Mapping[str, Mapping[str, str]] = {}
    """For each stream whose shards are being changed, how far the subscriptions have read each shard."""
    redis: str | None = None
    """The id of the process's Redis. '' while it has none."""
    redis_standing: RedisRole = RedisRole.CURRENT
    setback_waits: str = ""
    """Why the worker cannot handle a lossy failover of the database (a "setback") yet."""
    redis_url: str = ""
    """The URL of the process's Redis, for operators, without the password."""
    ignoring: Sequence[str] = ()
    """The consumers that ignore most entries of a busy stream."""

    @classmethod
    def read(cls, stored: Mapping[str, Any]) -> Heartbeat:
        """Decode a stored heartbeat. A field that another release has written in another form gets its default."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(stored, cls)
        readable = {}
        for name, value in stored.items():
            with suppress(msgspec.ValidationError):
                msgspec.convert({name: value}, cls)
                readable[name] = value
        return msgspec.convert(readable, cls)

    def stored_with(self, counts: Mapping[str, int]) -> dict[str, Any]:
        return {**counts, **msgspec.to_builtins(self, enc_hook=_as_builtin)}


def _as_builtin(value: object) -> float | str:
    """Convert a subclass of ``float`` or ``str``, such as a number from NumPy or a text from tomlkit."""
    return float(value) if isinstance(value, int | float) else str(value)

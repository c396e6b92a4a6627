"""The status that a process reports alongside its counters, in the ``counters`` column of ``relay_instance``.

Other releases read and write this format too, so fields may only be added. A field's default is used for heartbeats
from releases that don't have that field.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Any

import msgspec


class RedisRole(StrEnum):
    """The role that a process's Redis server has in the deployment."""

    CURRENT = "current"
    NEXT = "next"
    """This Redis has never been the deployment's current one."""
    RETIRED = "retired"
    """The deployment has moved away from this Redis. It can become current again under the same rules as ``NEXT``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Failing:
    """An event that a consumer failed to handle and will retry.

    Attributes:
        event_id: The event ID, or the entry ID if the entry has no event ID.
        attempts: The number of consecutive failed attempts.
        error: The most recent error.
    """

    event_id: str
    attempts: int
    error: str


class HeldChannels(msgspec.Struct, frozen=True):
    """A consumer's channels that are locked by another transaction. ``seconds`` is the longest wait among them."""

    count: int = 0
    examples: Sequence[str] = ()
    seconds: float = 0.0


class SlowCalls(msgspec.Struct, frozen=True):
    """A handler's long-running calls. ``count`` is how many there are, and the other fields describe the oldest."""

    count: int = 0
    seconds: float = 0.0
    event_id: str = ""
    location: str = ""
    exceeded_timeout: float = 0.0
    """The timeout of a task's ``def`` function, if the call has exceeded it."""


class Activity(msgspec.Struct, frozen=True, omit_defaults=True):
    """A consumer's number of ``handled`` events and ``failed`` attempts in the last ``window`` seconds."""

    window: float = 0.0
    handled: int = 0
    failed: int = 0
    buckets: Sequence[tuple[int, int]] = ()
    """A histogram of handler call durations, as (index into ``AGE_BOUNDS``, count) pairs."""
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
    kind: str = ""
    """``consumer``, ``task`` or ``webhook``."""
    refunds_calls: bool = False


class Declared(msgspec.Struct, frozen=True):
    """The declarations in the process's code. ``streams`` maps stream names to shard counts."""

    streams: Mapping[str, int] = {}
    on_dead_letter: str = ""
    consumers: Mapping[str, DeclaredConsumer] = {}


class ReportedValidationErrors(msgspec.Struct, frozen=True):
    """The validation errors of a projection's state."""

    set_aside: int = 0
    refused: int = 0
    key: str = ""
    error: str = ""


class Suspicion(msgspec.Struct, frozen=True):
    """A likely mistake that only this process can detect. ``status`` reports it as a warning called ``name``."""

    name: str = ""
    problem: str = ""
    advice: str = ""


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True):
    health: ReportedHealth = ReportedHealth()
    ages: Mapping[str, Sequence[int]] = {}
    age_seconds: float = 0.0
    """For both, see ``Counters.publish_ages``."""
    direct_totals: Sequence[tuple[int, int]] = ()
    """See ``Counters.direct_totals``."""
    declared: Declared = Declared()
    named: Mapping[str, float | bool | str] = {}
    """The explicitly configured settings (see ``base/effective_settings``)."""
    settings: Mapping[str, float | bool | str] = {}
    """The settings that ``operations/compared_settings.py`` compares between processes."""
    per_user: Mapping[str, Sequence[str]] = {}
    """For each stream, the ``per_user`` fields of the running hubs. '' stands for a hub without a ``per_user`` rule."""
    interval: float = 0.0
    """The process's ``heartbeat_interval``."""
    failing: Mapping[str, Failing] = {}
    """For each consumer, the event that has failed most often."""
    held: Mapping[str, HeldChannels] = {}
    """For each consumer, the channels locked by another transaction."""
    full: Mapping[str, int] = {}
    """For each consumer whose buffer is too full to read more entries, the number of waiting channels."""
    slow: Mapping[str, SlowCalls] = {}
    """For each consumer, the long-running handler calls."""
    activity: Mapping[str, Activity] = {}
    """The recent activity of each consumer that isn't idle."""
    validation_errors: Mapping[str, ReportedValidationErrors] = msgspec.field(default={}, name="misfits")
    """For each projection, the state validation errors. Release 2.0 reads them under the stored key."""
    suspicions: Sequence[Suspicion] = ()
    overloaded: bool = False
    broken_shards: Mapping[str, str] = {}
    """For each shard that rejects writes, the error message."""
    layouts: Mapping[str, int] = {}
    """The number of shards that the process uses for each stream."""
    reads: Mapping[str, Mapping[str, str]] = {}
    """For each stream being resharded, how far the subscriptions have read in each shard."""
    redis: str = ""
    """The ID of the Redis server that the process uses, or '' if there is no ID yet."""
    redis_standing: RedisRole = RedisRole.CURRENT
    setback_waits: str = ""
    """Why the worker cannot handle a lossy failover of the database (a "setback") yet."""
    stream_conflict: str = ""
    """Why another deployment keeps the process from using any stream (see ``app/admission.py``)."""
    redis_url: str = ""
    """The process's Redis URL with the password removed, for display to operators."""
    rate_limited: Mapping[str, str] = {}
    """The ``rate`` of each task or webhook whose calls are waiting for it."""
    throttled: Mapping[str, int] = {}
    """For each task that has nearly stopped its calls, how many successful ones in a row it couldn't record."""
    ignoring: Sequence[str] = ()
    """The consumers that ignore most entries of a busy stream."""
    recurring_digest: str = ""
    """The name of the process's stored list of recurring events (see ``outbox/recurring/sql/lists.py``)."""

    @classmethod
    def read(cls, stored: Mapping[str, Any]) -> Heartbeat:
        """Decode a stored heartbeat, using the default for any field that another release wrote incompatibly."""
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
    """Convert a ``float`` or ``str`` subclass, such as a NumPy number or a tomlkit string, to the built-in type."""
    return float(value) if isinstance(value, int | float) else str(value)

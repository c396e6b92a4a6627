"""Finds settings that differ between a deployment's processes, and computes their effective values.

``compared_settings.py`` lists the settings that must agree. ``diagnose`` reports each disagreement as a warning. This
module does no I/O.

A *named* value is one that a process sets explicitly. When named values conflict, the safest takes effect, such as the
longest retention period. ``per_user`` is the payload field that holds each user's private data.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from zzol_relay.base.config.settings import UNSET_DEFAULTS, Settings
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.effective_settings.rules import (
    RETENTIONS,
    SETTINGS,
    EffectiveSettings,
    ProcessSettings,
    Value,
    Values,
    key_of,
    protection,
    safest,
)
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.operations.compared_settings import MAY_DIFFER
from zzol_relay.operations.diagnosis import Finding
from zzol_relay.operations.formatting import first_five, format_duration, format_size

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample

_GROUP_LAG_WARNING_SECONDS = 300.0
"""An undeclared consumer group is reported when its lag exceeds this or the stream's retention period."""
_RESTART_GRACE_SECONDS = 30.0
"""The minimum lag for reporting an undeclared group, since the program that uses it may just be restarting."""
_DURATION_SUFFIXES = ("retention", "_delay", "_delay_max", "_window", "_ttl", "keep", "_lease", "_interval")


def _warning(name: str, problem: str, advice: str, link: str = "#instances") -> Finding:
    return Finding(name, "warning", problem, advice, link)


def disagreements(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = _running(sample.instances, settings)
    effective_settings = _resolver(running, sample.stored)
    yield from _different_values(running)
    yield from _different_per_user(running, effective_settings)
    yield from _contradictions(running, effective_settings)
    yield from _undeclared_groups(sample, running, effective_settings)


def deployment_settings(sample: Sample, settings: Settings) -> Settings:
    """Return ``settings`` with the workers' effective retention periods and ``on_dead_letter``, for reporting only."""
    return settings_among(sample.instances, sample.stored, settings)


def settings_among(instances: Iterable[Instance], stored: Values, settings: Settings) -> Settings:
    """Like ``deployment_settings``, but take the processes and stored values directly instead of from a sample."""
    running = _running(instances, settings)
    effective_settings = _resolver(running, stored)
    effective = copy.copy(settings)
    for name in SETTINGS:
        value = _least_safe_worker_value(name, running, effective_settings) or effective_settings.value(
            name, getattr(settings, name)
        )
        # Bypass validation, because the workers' value may be inconsistent with this process's other settings.
        msgspec.structs.force_setattr(effective, name, value)
    return effective


def _running(instances: Iterable[Instance], settings: Settings) -> list[Instance]:
    running = [each for each in instances if not each.is_silent(settings.heartbeat_interval)]
    return sorted(running, key=lambda each: each.name)


def _resolver(running: Iterable[Instance], stored: Values) -> EffectiveSettings:
    claims = [ProcessSettings(each.name, each.heartbeat.named) for each in running]
    return EffectiveSettings(running=claims, stored=stored)


def _least_safe_worker_value(name: str, running: Iterable[Instance], effective_settings: EffectiveSettings) -> Any:
    """Return the least safe value among the workers, since any of them may act on it, or None if it is unknown."""
    named = [each.heartbeat.named for each in running if "worker" in each.role]
    # The daily cleanup adopts a shorter retention period only once it has been stored in the database.
    values = [
        effective_settings.value(name, each.get(name, UNSET_DEFAULTS[name]), cautious=name in RETENTIONS)
        for each in named
    ]
    return min(values, key=lambda value: protection(name, value) or 0.0, default=None)


def _different_values(running: Sequence[Instance]) -> Iterator[Finding]:
    by_key: dict[str, dict[Value, list[str]]] = {}
    for each in running:
        for key, value in {**each.heartbeat.settings, **each.heartbeat.named}.items():
            by_key.setdefault(key, {}).setdefault(value, []).append(each.name)
    for key, by_value in sorted(by_key.items()):
        is_compared = key not in MAY_DIFFER and not key.endswith((".groups", ".per_user"))
        if len(by_value) < 2 or not is_compared:
            continue
        problem = f"Processes disagree about {key}: {_format_by_value(key, by_value)}."
        effective = safest(key, by_value)
        if effective is None:
            advice = "Each process uses its own value. Finish the rollout, or give these processes the same value."
        else:
            problem += f" The safest value applies: {_format_value(key, effective)}."
            advice = (
                "Finish the rollout, or set this value only in your application. Processes that don't set it adopt the"
                " application's value."
            )
        yield _warning(f"setting:{key}", problem, advice)


def _different_per_user(running: Sequence[Instance], effective_settings: EffectiveSettings) -> Iterator[Finding]:
    by_stream: dict[str, dict[Value, list[str]]] = {}
    for each in running:
        for stream, fields in each.heartbeat.per_user.items():
            for field in fields:
                by_stream.setdefault(stream, {}).setdefault(field, []).append(each.name)
    for stream, by_field in sorted(by_stream.items()):
        key = key_of(stream, "per_user")
        stored = effective_settings.stored.get(key)
        if stored:
            by_field.setdefault(str(stored), []).insert(0, "the database")
        if len(by_field) > 1:
            yield _warning(
                f"setting:{key}",
                f"Hubs disagree about the per_user field of stream {stream}: {_format_by_value(key, by_field)}.",
                "Hubs filter all of these fields. Correct the per_user rules and restart the hubs. To rename the"
                " field, see docs/clients/private-data.md. If you removed the rule on purpose, run"
                f" 'zzol-relay forget-per-user {stream}'.",
            )


def _contradictions(running: Sequence[Instance], effective_settings: EffectiveSettings) -> Iterator[Finding]:
    """Find settings that contradict each other across processes, which no process's own validation can detect."""

    def numbers(key: str) -> list[tuple[float, str]]:
        found = ((each.heartbeat.settings.get(key), each.name) for each in running)
        return sorted((value, name) for value, name in found if isinstance(value, float))

    windows = numbers("dedup_window")
    intervals = sorted((each.heartbeat.interval, each.name) for each in running)
    for name, other, values, harm in (
        ("inbox_retention", "heartbeat_interval", intervals, "a consumer may handle events again"),
        ("retention", "dedup_window", windows, "the cleanup may delete events too early"),
    ):
        effective = _least_safe_worker_value(name, running, effective_settings)
        if effective is not None and values and effective < values[-1][0]:
            seconds, process = values[-1]
            sources = [each.process for each in effective_settings.running if each.values.get(name) == effective]
            yield _warning(
                f"contradiction:{name}",
                f"{name} is {_format_value(name, effective)} in {first_five(sources) or 'the deployment'}, which is"
                f" shorter than {other} ({_format_value(other, seconds)} in {process}).",
                f"Make {name} much longer than {other}. Otherwise, {harm}.",
            )
    delays = numbers("poller_delay")
    leases = numbers("claim_lease")
    if windows and delays and leases:
        window, publisher = windows[0]
        delay, recorder = delays[-1]
        lease, poller = leases[-1]
        if window <= delay + lease:
            yield _warning(
                "contradiction:dedup_window",
                f"dedup_window is {window:g} s in {publisher}, which is not longer than the sum of poller_delay"
                f" ({delay:g} s in {recorder}) and claim_lease ({lease:g} s in {poller}).",
                "Make dedup_window longer than that sum. Otherwise, events may be published twice after a crash.",
            )


def _undeclared_groups(
    sample: Sample, running: Sequence[Instance], effective_settings: EffectiveSettings
) -> Iterator[Finding]:
    if sample.overview is None or sample.redis is None or sample.is_another_redis:
        return
    declared = {name for each in running for name in each.heartbeat.declared.consumers}
    lag_by_group: dict[str, float] = {}
    for shard in sample.redis.streams:
        trimming = effective_settings.trimming_of(logical_stream(shard.key))
        if trimming is None or not trimming.retention:
            continue
        max_lag = max(_RESTART_GRACE_SECONDS, min(trimming.retention, _GROUP_LAG_WARNING_SECONDS))
        for group in shard.groups:
            if group.behind > max_lag:
                lag_by_group[group.name] = max(group.behind, lag_by_group.get(group.name, 0.0))
    for name, behind in sorted(lag_by_group.items()):
        is_paused = any(pause.covers("consumer", name) for pause in sample.pauses)
        has_own_finding = name in sample.unattended or is_paused
        if name not in declared and not has_own_finding:
            yield _warning(
                f"group:{name}",
                f"Consumer group {name} is {format_duration(behind)} behind, and no running process declares it. Redis"
                " keeps every event that the group hasn't handled, so the stream keeps growing.",
                f"If another program uses this group, let it catch up. Otherwise, run 'XGROUP DESTROY KEY {name}' in"
                f" Redis for each of these keys: {first_five(list(sample.redis.shards_of(name)))}.",
                link="#streams",
            )


def _format_by_value(key: str, by_value: Mapping[Value, Sequence[str]]) -> str:
    """Format each value with the processes that use it, as in "3 in app:1, app:2; 10 in worker:1"."""
    return "; ".join(f"{_format_value(key, value)} in {first_five(names)}" for value, names in by_value.items())


def _format_value(key: str, value: Value) -> str:
    """Format a value without losing precision, so that two values never look the same."""
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, str):
        return f'"{value}"' if value else "none"
    if key.endswith(_DURATION_SUFFIXES):
        units = ((86400, "d"), (3600, "h"), (60, "min"))
        size, unit = next(((size, unit) for size, unit in units if value and value % size == 0), (1, "s"))
        return f"{value / size:.12g} {unit}"
    if key.endswith("_bytes") and value % (1 << 20) == 0 and value < 1 << 30:
        return format_size(int(value))
    return f"{value:.15g}"

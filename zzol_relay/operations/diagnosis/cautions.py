"""Warnings from ``zzol-relay check`` about a deployment that works now but wouldn't cope with a failure.

Each warning is returned as a ``Caution``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zzol_relay.base.config.retention import max_hold_seconds
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.base.requirements.server_requirements import Caution, Check
from zzol_relay.operations.diagnosis.disagreements import deployment_settings, settings_resolver
from zzol_relay.operations.formatting import first_five, format_duration
from zzol_relay.operations.sample import Sample


def missing_worker(sample: Sample, settings: Settings) -> list[Check]:
    """Warn if processes are running but none is a worker. Stay quiet if none is running, as before the first deploy."""
    running = _running(sample, settings)
    if not running or any("worker" in each.role for each in running):
        return []
    fix = "start 'zzol-relay worker'; without one, nothing is retried, repaired or cleaned up"
    return [Caution("workers", "warn", "none of the running processes is a worker", fix)]


def retention_mismatch(
    sample: Sample, settings: Settings, has_outbox_events: Callable[[Sequence[str]], bool]
) -> list[Check]:
    """Warn if Redis retains events for longer than the outbox or the inbox does.

    ``has_outbox_events`` returns whether the given shards receive recorded events. Streams with ``retention=0``
    (unlimited) are skipped: they are meant to outlast the outbox, and no ``keep`` value would be long enough.
    """
    worker_settings = deployment_settings(sample, settings)
    resolver = settings_resolver(sample, settings)
    running = _running(sample, settings)
    consumed = {consumer.stream for each in running for consumer in each.heartbeat.declared.consumers.values()}
    problems = []
    for stream, keys in sorted(_shards_by_stream(sample).items()):
        trimming = resolver.trimming_of(stream)
        if trimming is None:
            continue
        keep = sample.keeps.get(stream, 0.0)
        outbox_retention = max(worker_settings.retention, keep)
        inbox_retention = max_hold_seconds(worker_settings, keep)
        if trimming.retention > outbox_retention and has_outbox_events(keys):
            harm = (
                f"the outbox keeps them for only {format_duration(outbox_retention)}, so older events can't be resent"
                " if Redis loses them"
            )
        elif trimming.retention > inbox_retention and stream in consumed:
            harm = (
                f"the inbox remembers them for only {format_duration(inbox_retention)}, so a consumer could handle"
                " older events twice"
            )
        else:
            continue
        problems.append(f"Redis keeps events in stream {stream} for {format_duration(trimming.retention)}, but {harm}")
    if not problems:
        return []
    fix = "set each stream's keep to at least its retention, or shorten its retention"
    return [Caution("retention", "warn", first_five(problems, "; "), fix)]


def _running(sample: Sample, settings: Settings) -> list[Instance]:
    return [each for each in sample.instances if not each.is_silent(settings.heartbeat_interval)]


def _shards_by_stream(sample: Sample) -> dict[str, list[str]]:
    by_stream: dict[str, list[str]] = {}
    for shard in sample.redis.streams if sample.redis is not None else ():
        by_stream.setdefault(logical_stream(shard.key), []).append(shard.key)
    return by_stream

"""The checks in ``zzol-relay check`` that explain why events are delayed or misrouted.

A consumer is *unattended* if no process is running it.
"""

from __future__ import annotations

from contextlib import closing

from sqlalchemy import Engine

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.row_status import UNPUBLISHED
from zzol_relay.base.requirements.server_requirements import Caution, Check, not_checked
from zzol_relay.operations.diagnosis.report import diagnose
from zzol_relay.operations.formatting import first_five, format_names
from zzol_relay.operations.operator import DashboardTools, Operator
from zzol_relay.operations.redis.diagnostics import RedisState, early_shards, unknown_formats
from zzol_relay.operations.sample import Sample
from zzol_relay.operations.sampler import Sampler
from zzol_relay.outbox.redis.publisher import OutboxPublisher

DELIVERY_LINES = ("formats", "old shards", "stream keys", "shared streams", "settings", "waiting events")

_SCAN_ADVICE = "check again as a user who may run SCAN; if Redis has many keys, also raise redis_timeout"
_CAUSES = (
    "paused", "no-worker", "circuit", "health", "stalled", "blocked", "retries", "late", "setback", "redis-move",
    "redis-retired", "redis-split",
)  # fmt: skip
"""The findings that explain why events wait in the outbox."""
_CAUSES_IN_REDIS = ("no-consumer", "unconsumed")


def check_delivery(settings: Settings, engine: Engine | None = None) -> list[Check]:
    """Run the delivery checks, once both servers have responded. ``engine`` overrides ``settings.database_url``."""
    source = engine or settings.database_url
    with closing(OutboxPublisher(settings)) as publisher:
        operator = Operator(lambda: DashboardTools(source, settings, publisher, lambda: None), settings)
        with closing(operator):
            # In a deployment without consumers, the application's Redis user may lack permission to read
            # consumer groups.
            sample = Sampler(operator, groups=False).sample()
    if sample.overview is None or sample.redis is None:
        error = sample.schema_fault or sample.database_error or sample.redis_error
        *others, last = not_checked(DELIVERY_LINES, str(error))
        # No other check reports this error. Return one result as an ordinary warning, because the Django system check
        # downgrades NotChecked results to info messages.
        return [*others, Check(last.name, last.verdict, last.found, last.fix)]
    findings = diagnose(sample, settings)
    waiting = any(sample.overview.backlog.by_status.get(status.value) for status in UNPUBLISHED)

    def line(name: str, kinds: tuple[str, ...], if_well: str, *, fails: bool = False) -> Check:
        found = [each for each in findings if each.name.partition(":")[0] in kinds]
        if not found:
            return Check(name, "ok", if_well)
        problems = first_five([each.problem for each in found], " ")
        return Check(name, "fail" if fails else "warn", problems, found[0].advice)

    is_refused = any((each.name, each.level) == ("shared-streams", "critical") for each in findings)
    if_alone = "no other deployment of this service uses the same streams"
    shared = line("shared streams", ("shared-streams",), if_alone, fails=is_refused)
    if sample.neighbours_error is not None:
        (shared,) = not_checked([shared.name], sample.neighbours_error)

    causes = (*_CAUSES, *_CAUSES_IN_REDIS) if waiting else _CAUSES_IN_REDIS

    return [
        _formats(settings, sample.redis),
        *check_old_shards(settings, report_incomplete=True),
        line("stream keys", ("shard",), "no other program has taken the shards' Redis keys", fails=True),
        shared,
        line("settings", ("setting", "contradiction"), "the running processes agree on their settings"),
        line("waiting events", causes, _intended_waits(sample) or "nothing is holding up events"),
        # If events are waiting, the "waiting events" check already reports a missing worker.
        *([] if waiting else missing_worker(sample, settings)),
    ]


def missing_worker(sample: Sample, settings: Settings) -> list[Check]:
    """Warn if processes are running but none is a worker. Stay quiet if none is running, as before the first deploy."""
    running = [each for each in sample.instances if not each.is_silent(settings.heartbeat_interval)]
    if not running or any("worker" in each.role for each in running):
        return []
    fix = "start 'zzol-relay worker'; without one, nothing is retried, repaired or cleaned up"
    return [Caution("workers", "warn", "none of the running processes is a worker", fix)]


def _intended_waits(sample: Sample) -> str:
    """Describe the delays that don't warrant a warning: pauses, and consumers that may just be restarting."""
    waits = [str(pause) for pause in sample.pauses]
    if sample.unattended and not sample.is_another_redis:
        consumers = format_names(sorted(sample.unattended), "consumer")
        waits.append(f"events are waiting because no process is running {consumers}")
    return "; ".join(waits)


def _formats(settings: Settings, redis: RedisState) -> Check:
    of_shards = [each.unknown_format for each in redis.streams if each.unknown_format]
    search = unknown_formats(settings)
    unknown = list(dict.fromkeys(of_shards + search.found))
    if unknown:
        return Check("formats", "fail", first_five(unknown, ". "), "upgrade all processes, and don't delete these keys")
    if search.incomplete_reason:
        return not_checked(
            ["formats"], f"{search.incomplete_reason}; the shards in use have supported formats", _SCAN_ADVICE
        )[0]
    return Check("formats", "ok", "this release supports all stored formats")


def check_old_shards(settings: Settings, *, report_incomplete: bool = False) -> list[Check]:
    """Report unconverted shards from before release 0.1. With ``report_incomplete``, also report an incomplete scan."""
    search = early_shards(settings)
    if search.found:
        from zzol_relay.conversion import left_behind

        return [left_behind.check(settings, search.found)]
    if search.incomplete_reason and report_incomplete:
        return not_checked(["old shards"], search.incomplete_reason, _SCAN_ADVICE)
    return []

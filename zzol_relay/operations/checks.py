"""The lines of ``zzol-relay check`` that say why events wait, or go to the wrong place."""

from __future__ import annotations

from contextlib import closing

from sqlalchemy import Engine

from zzol_relay.core.delivery.lifecycle import UNPUBLISHED
from zzol_relay.core.early.lazy_adapters import load
from zzol_relay.core.servers.server_requirements import Check
from zzol_relay.operations.deployment_state import Sampler
from zzol_relay.operations.diagnosis import diagnose
from zzol_relay.operations.operator import DashboardTools, Operator
from zzol_relay.settings import Settings
from zzol_relay.streams.operations.diagnostics import early_shards, unknown_formats
from zzol_relay.streams.outbox.publisher import OutboxPublisher

__all__ = ["check_delivery", "check_old_shards"]

_CAUSES = (
    "paused", "no-worker", "circuit", "health", "stalled", "blocked", "retries", "late", "setback", "redis-move",
    "redis-retired",
)  # fmt: skip
"""The findings that explain why events wait in the outbox."""


def check_delivery(settings: Settings, engine: Engine | None = None) -> list[Check]:
    """Call it when both servers have answered. ``engine`` takes the place of ``settings.database_url``."""
    source = engine or settings.database_url
    with closing(OutboxPublisher(settings)) as publisher:
        operator = Operator(lambda: DashboardTools(source, settings, publisher, lambda: None), settings)
        with closing(operator):
            # A worker's user may not read consumer groups.
            sample = Sampler(operator, groups=False).look()
    if sample.overview is None or sample.redis is None:
        error = sample.schema_fault or sample.database_error or sample.redis_error
        return [Check("waiting events", "warn", f"not checked: {error}", "remove the cause, and check again")]
    findings = diagnose(sample, settings)
    waiting = any(sample.overview.backlog.by_status.get(status.value) for status in UNPUBLISHED)

    def line(name: str, kinds: tuple[str, ...], if_well: str, *, fails: bool = False) -> Check:
        found = [each for each in findings if each.name.partition(":")[0] in kinds]
        if not found:
            return Check(name, "ok", if_well)
        problems = " ".join(each.problem for each in found[:5])
        return Check(name, "fail" if fails else "warn", problems, found[0].advice)

    of_shards = [each.unknown_format for each in sample.redis.streams if each.unknown_format]
    formats = Check("formats", "ok", "none that this release does not know")
    unknown = list(dict.fromkeys(of_shards + unknown_formats(settings)))
    if unknown:
        formats = Check(
            "formats", "fail", ". ".join(unknown[:5]), "upgrade all processes, and do not delete these keys"
        )

    return [
        formats,
        *check_old_shards(settings),
        line("stream keys", ("shard",), "no other program uses them", fails=True),
        line("shared streams", ("shared-streams",), "no other deployment of this service uses them"),
        line("waiting events", _CAUSES if waiting else (), "nothing holds them up"),
    ]


def check_old_shards(settings: Settings) -> list[Check]:
    """One line if Redis has shards from before release 0.1 that were not converted, else none."""
    keys = early_shards(settings)
    return [load("conversion.left_behind.check")(settings, keys)] if keys else []  # compat

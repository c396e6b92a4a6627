"""The overview's table of consumers, from the heartbeats of the running processes."""

from __future__ import annotations

import dataclasses

from zzol_relay.base.deployment.sql.heartbeat import Activity
from zzol_relay.base.reporting.observers import AGE_BOUNDS
from zzol_relay.operations.sample import Sample
from zzol_relay.operations.statistics.trends import quantile


@dataclasses.dataclass(slots=True)
class ConsumerRow:
    """A consumer's activity over roughly the last minute."""

    name: str
    processes: int = 0
    slow_calls: int = 0
    is_paused: bool = False
    activities: list[Activity] = dataclasses.field(default_factory=list)

    @property
    def throughput(self) -> float | None:
        return sum(each.handled / max(1.0, each.window) for each in self.activities) if self.processes else None

    @property
    def failed(self) -> int | None:
        return sum(each.failed for each in self.activities) if self.processes else None

    @property
    def mean(self) -> float | None:
        calls = sum(self._buckets())
        return sum(each.seconds for each in self.activities) / calls if calls else None

    @property
    def p95(self) -> float | None:
        return quantile(self._buckets(), 0.95, sum(each.seconds for each in self.activities))

    def _buckets(self) -> list[int]:
        total = [0] * (len(AGE_BOUNDS) + 1)
        for activity in self.activities:
            for index, count in activity.buckets:
                total[min(index, len(AGE_BOUNDS))] += count
        return total


def consumer_rows(sample: Sample, heartbeat_interval: float) -> list[ConsumerRow]:
    """Return a row for each consumer that is running or has work left, sorted by name."""
    if sample.overview is None:
        return []
    backlog = sample.overview.backlog
    with_work = {*sample.unattended, *backlog.consumer_dead_letters, *backlog.consumer_replays}
    rows = {name: ConsumerRow(name) for name in with_work}
    for instance in sample.instances:
        if instance.is_silent(heartbeat_interval):
            continue
        heartbeat = instance.heartbeat
        for name in heartbeat.declared.consumers:
            row = rows.setdefault(name, ConsumerRow(name))
            row.processes += 1
            row.is_paused = any(pause.covers("consumer", name) for pause in sample.pauses)
            if name in heartbeat.slow:
                row.slow_calls += heartbeat.slow[name].count
            if name in heartbeat.activity:
                row.activities.append(heartbeat.activity[name])
    return [rows[name] for name in sorted(rows)]

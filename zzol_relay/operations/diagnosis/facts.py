"""What every check starts from: a sample, and the answers that several checks need from it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.failed_attempts import Wait, WaitingEvent
from zzol_relay.base.deployment.sql.heartbeat import Declared
from zzol_relay.operations.diagnosis.disagreements import deployment_settings
from zzol_relay.operations.redis.diagnostics import RedisState
from zzol_relay.operations.redis.rate_queues import RateQueue
from zzol_relay.operations.results import Backlog
from zzol_relay.operations.sql.statistics import Overview

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample

T = TypeVar("T")

LATE_WARNING_SECONDS = 30.0
LATE_CRITICAL_SECONDS = 300.0
CONSUMER_LAG_SECONDS = 60.0
_MEMORY_WARNING_RATIO = 0.9
MIN_REPORTED_FAILURES = 3
"""The number of failures that triggers a warning. One or two failures often resolve themselves."""


class Facts:
    """A sample, prepared for the checks. A server that couldn't be read looks empty, so its checks find nothing."""

    def __init__(self, sample: Sample, settings: Settings) -> None:
        self.sample = sample
        self.settings = deployment_settings(sample, settings)
        self.overview = sample.overview or Overview(Backlog({}, None, None), blocked=0, cleanup_age=None)
        self.backlog = self.overview.backlog
        self.redis = sample.redis or RedisState(version="", memory=0, limit=0, policy="", streams=())
        self.redis_is_nearly_full = 0 < _MEMORY_WARNING_RATIO * self.redis.limit < self.redis.memory
        self.running = [each for each in sample.instances if not each.is_silent(settings.heartbeat_interval)]
        self.heartbeats = [each.heartbeat for each in self.running]

    def is_paused(self, consumer: str) -> bool:
        return any(pause.covers("consumer", consumer) for pause in self.sample.pauses)

    def limiting_rate(self, consumer: str) -> RateQueue | None:
        """Return the consumer's backlog if its calls are currently waiting for its ``rate``."""
        is_limited = any(consumer in each.rate_limited for each in self.heartbeats)
        return self.sample.rate_queues.get(consumer) if is_limited else None

    def waiting(self, why: Wait) -> dict[str, list[WaitingEvent]]:
        """Group the waiting events by consumer. The event that has waited longest comes first."""
        found: dict[str, list[WaitingEvent]] = {}
        for event in sorted(self.overview.waiting, key=lambda event: (event.consumer, -event.seconds)):
            if event.why is why:
                found.setdefault(event.consumer, []).append(event)
        return found

    def outbox_blocks(self) -> bool:
        policies = self._in_effect(lambda declared: declared.on_dead_letter)
        return "block" in {self.settings.on_dead_letter, *policies}

    def consumer_blocks(self, name: str) -> bool:
        consumers = self._in_effect(lambda declared: declared.consumers.get(name))
        return any(consumer.on_dead_letter == "block" for consumer in consumers)

    def _in_effect(self, pick: Callable[[Declared], T | None]) -> list[T]:
        """Return what the running processes declare or, if none of them does, what the silent ones did."""
        running = [found for each in self.heartbeats if (found := pick(each.declared))]
        return running or [found for each in self.sample.instances if (found := pick(each.heartbeat.declared))]

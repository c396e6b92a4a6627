"""State shared by the components of a running consumer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.clock import Clock
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.own.outage_tracker import OutageTracker
from zzol_relay.base.reporting.history_counts import FailureTally
from zzol_relay.base.telemetry import Observer
from zzol_relay.consumers.calls.rate import RateLimit
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.monitoring.ignored_entries import IgnoredEntries
from zzol_relay.consumers.scheduling.lanes import Lanes


@dataclasses.dataclass(frozen=True, slots=True)
class ConsumerContext:
    """The configuration and shared objects of one ``ConsumerRunner``."""

    consumer: Consumer
    settings: Settings
    """The relay's settings, with the consumer's own ``max_attempts`` and retry delays."""
    observe: Observer
    lanes: Lanes
    """The consumer's per-channel queues."""
    holds_backoffs: Callable[[], bool] = lambda: False
    """Whether a test's clock, instead of real time, decides when a backoff ends."""
    resumes_backoffs: bool = True
    """Whether an entry that is taken over waits for the rest of its backoff.

    False under ``run_consumers``, where each restart is a retry requested by the test rather than a deploy.
    """
    started_at: float | None = None
    """The ``time.monotonic()`` value at the relay's start, where a new group with ``start="end"`` begins.

    None under ``run_consumers``, which publishes nothing until the groups exist.
    """
    neighbours: Callable[[], set[str]] = set
    """Returns the names of the stream's consumers that this process declares, whether or not it runs them."""
    outage_tracker: OutageTracker = dataclasses.field(default_factory=OutageTracker)
    """Tracks the relay's own database connections, which handlers don't use."""
    schemas: Mapping[str | None, str | None] | None = None
    """The ``schema_translate_map`` of the handlers' engine, which determines where their inbox is."""
    rate: RateLimit = dataclasses.field(default_factory=RateLimit)
    lease_ends: dict[str, float] = dataclasses.field(default_factory=dict)
    """For each shard, the ``time.monotonic()`` value until which this process is sure to hold the lease."""
    ignored: IgnoredEntries = dataclasses.field(default_factory=IgnoredEntries)
    supervisor: Supervisor = dataclasses.field(default_factory=Supervisor)
    failures: FailureTally = dataclasses.field(default_factory=FailureTally)
    clock: Callable[[], Clock] = Clock

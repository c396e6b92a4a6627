"""``Metrics`` observes a relay and exposes its metrics to Prometheus.

A subscription reader is *deaf* if Redis hasn't responded to it within ``subscription_timeout``.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC
from typing import TYPE_CHECKING, Any

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.app.forks import register_for_fork_reset
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import ConfigurationError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.histogram import Histogram
from zzol_relay.base.telemetry import TelemetryEvent
from zzol_relay.metrics.families import METRICS
from zzol_relay.metrics.samples import Labels, Samples
from zzol_relay.operations.redis.unconsumed import Unconsumed, read_unconsumed

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


_log = get_logger("zzol_relay.metrics")

_MULTIPROCESS_VARIABLES = ("PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir")
"""Either variable enables prometheus-client's multiprocess mode, which ignores custom collectors like this one."""

_REDIS_TIMEOUT_SECONDS = 2.0

Values = dict[tuple[str, Labels], float]
_Histograms = dict[tuple[str, Labels], tuple[list[tuple[str, float]], float]]


class Metrics:
    """A Prometheus collector for one relay::

        metrics = Metrics().attach(relay)  # before relay.start()

    ``registry`` defaults to prometheus-client's global registry. You can also pass a ``Metrics`` instance to the relay
    as an observer, but you then lose the metrics that are read directly from the relay, such as the backlog.

    Raises ``ConfigurationError`` if prometheus-client isn't installed or the registry already has a relay's metrics.
    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        try:
            from prometheus_client import REGISTRY
        except ImportError:
            raise ConfigurationError(
                "metrics need prometheus-client: run pip install '.[metrics]' in a clone of zzol-relay"
            ) from None
        self._samples = Samples()
        register_for_fork_reset(self._samples)
        self._relay: Relay | None = None
        self.registry = registry if registry is not None else REGISTRY
        try:
            self.registry.register(self)
        except ValueError:
            raise ConfigurationError(
                "this registry already has the metrics of a relay: give each Metrics its own registry"
                " (registry=CollectorRegistry()), or close() the earlier one"
            ) from None
        if registry is None and any(name in os.environ for name in _MULTIPROCESS_VARIABLES):
            _log.warning(
                "PROMETHEUS_MULTIPROC_DIR is set, and a multiprocess endpoint has none of the relay's metrics;"
                " scrape /metrics on each process's own port: see serve_probes() or --probe-port"
            )

    def attach(self, relay: Relay) -> Metrics:
        """Observe ``relay``, and read its backlog and subscription states on each scrape. Return this collector."""
        self._relay = relay
        relay.observe(self)
        return self

    def close(self) -> None:
        """Remove the metrics from the registry."""
        self.registry.unregister(self)

    def __call__(self, event: TelemetryEvent) -> None:
        with self._samples.lock:
            self._samples.count(event)

    def describe(self) -> Iterator[Any]:
        """Return the metrics without values. prometheus-client calls this when the collector is registered."""
        return families_of({}, {})

    def collect(self) -> Iterator[Any]:
        """Yield the metrics for one scrape, waiting at most two seconds each for the database and Redis."""
        read = self._read(self._relay) if self._relay is not None else {}
        with self._samples.lock:
            values = {**self._samples.values, **read}
            measured = self._samples.histograms | durations_of(self._relay)
            histograms = {key: (each.buckets(), each.sum) for key, each in measured.items()}
        yield from families_of(values, histograms)

    def _read(self, relay: Relay) -> Values:
        """Read the values that come directly from the relay rather than from telemetry events."""
        errors, subscriptions = relay.errors(), relay.subscriptions()
        values: Values = {
            ("zzol_live", ()): float(relay.health().live),
            ("zzol_observer_errors", ()): errors["observer"],
            ("zzol_hook_errors", ()): errors["hook"],
            ("zzol_subscription_deaf_readers", ()): sum(each.deaf for each in subscriptions),
        }
        for each in subscriptions:
            labels = (each.stream_key,)
            values["zzol_subscription_silent_seconds", labels] = each.silent_for
            values["zzol_subscription_lag_seconds", labels] = each.lag_ms / 1000
            if each.lag_entries is not None:
                values["zzol_subscription_lag_entries", labels] = each.lag_entries
            if each.position:
                read_at = int(each.position.partition("-")[0]) / 1000
                values["zzol_subscription_last_read_timestamp_seconds", labels] = read_at
        for name, failing in relay.failing().items():
            values["zzol_consumer_failing_attempts", (name,)] = failing.attempts
        for pause in relay.paused():
            values["zzol_paused", (pause.kind, pause.name)] = 1
        return {**values, **self._read_backlog(relay)}

    def _read_backlog(self, relay: Relay) -> Values:
        try:
            backlog = relay.gauges()
        except Exception as error:
            _log.warning("could not read the backlog", extra={"error": type(error).__name__})
            with self._samples.lock:
                self._samples.add("zzol_gauges_failures", 1)
            return {}
        if backlog is None:
            return {}
        values: Values = {
            ("zzol_outbox_backlog", (status.value,)): backlog.by_status.get(status.value, 0)
            for status in (*UNPUBLISHED, Status.DEAD_LETTER)
        }
        values["zzol_outbox_oldest_unpublished_age_seconds", ()] = backlog.oldest_unpublished_age or 0.0
        values["zzol_outbox_undone_events", ()] = backlog.undone_events
        values["zzol_scheduled_late_seconds", ()] = backlog.scheduled_late
        values["zzol_redis_lost_shards", ()] = len(backlog.data_loss.stream_keys) if backlog.data_loss else 0
        values["zzol_redis_repaired_events", ()] = backlog.repaired.events if backlog.repaired else 0
        values["zzol_redis_unverified_age_seconds", ()] = backlog.unverified_age
        beat_age = backlog.worker_beat_age
        values["zzol_worker_heartbeat_age_seconds", ()] = math.inf if beat_age is None else beat_age
        for consumer, count in backlog.consumer_dead_letters.items():
            values["zzol_consumer_dead_letters", (consumer,)] = count
        if backlog.last_published_at is not None:
            at = backlog.last_published_at.replace(tzinfo=UTC).timestamp()
            values["zzol_outbox_last_published_timestamp_seconds", ()] = at
        # Other metrics report an unavailable database or Redis.
        with suppress(TimeoutError, SQLAlchemyError, SchemaError):
            unconsumed = call_on_thread(lambda: _unconsumed(relay), name="zzol-relay-gauges")
            for stream, each in unconsumed.result(_REDIS_TIMEOUT_SECONDS).items():
                values["zzol_consumer_missing_seconds", (stream,)] = each.seconds
        return values


def _unconsumed(relay: Relay) -> dict[str, Unconsumed]:
    process = process_of(relay)
    settings = relay.settings
    running = [each.heartbeat for each in process.instances.all() if not each.is_silent(settings.heartbeat_interval)]
    return read_unconsumed(process.redis, settings.key_prefix, LayoutStore(process.database).all(), running)


def families_of(values: Values, histograms: _Histograms) -> Iterator[Any]:
    """Yield a prometheus-client metric family for each metric, populated with the given values."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

    families: dict[str, Any] = {}
    kinds = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
    for metric in METRICS:
        families[metric.name] = kinds[metric.kind](metric.name, metric.help, labels=metric.labels)
    for (name, labels), value in sorted(values.items()):
        families[name].add_metric(labels, value)
    for (name, labels), (buckets, total) in histograms.items():
        families[name].add_metric(labels, buckets, total)
    yield from families.values()


def durations_of(relay: Relay | None) -> dict[tuple[str, tuple[str, ...]], Histogram]:
    """Return the histograms by metric name and labels. The result is empty unless ``relay`` is a real ``Relay``.

    They are read directly from the relay, since a telemetry event per call would be too costly.
    """
    if not isinstance(relay, Relay):
        return {}
    process = process_of(relay)
    by_metric = {
        "zzol_consumer_handler_seconds": process.consumers.durations(),
        "zzol_hub_callback_seconds": process.realtime.callback_durations.copy(),
    }
    return {(metric, (label,)): each for metric, by_label in by_metric.items() for label, each in by_label.items()}

"""Compute metric values from telemetry events."""

from __future__ import annotations

import threading
import time

from zzol_relay.base import telemetry
from zzol_relay.base.reporting.histogram import Histogram
from zzol_relay.metrics.families import METRICS

Labels = tuple[str, ...]

_PATHS = ("after_commit", "poller")
_OUTCOMES = ("applied", "duplicates", "stale", "rejected", "unknown", "lost", "declined", "compensated")
_CLIENT_GAUGES = ("zzol_hub_connections", "zzol_hub_subscriptions")
_ONE, _NOW = "", "now"

METRICS_BY_EVENT: dict[type, dict[str, str]] = {
    telemetry.ScheduledRecorded: {"zzol_scheduled_recorded": "count"},
    telemetry.BinlogChanged: {"zzol_binlog_connected": "connected"},
    telemetry.Recorded: {"zzol_outbox_recorded": "event_ids", "zzol_outbox_commit_wait_seconds": "waited"},
    telemetry.Published: {
        "zzol_outbox_published": "event_ids",
        "zzol_outbox_commit_to_publish_seconds": "ages",
        "zzol_last_publish_timestamp_seconds": _NOW,
    },
    telemetry.DuplicatesSuppressed: {"zzol_outbox_duplicates_suppressed": "event_ids"},
    telemetry.Settled: {"zzol_outbox_settled": "event_ids"},
    telemetry.Deferred: {"zzol_outbox_deferred": "event_ids"},
    telemetry.Claimed: {"zzol_outbox_claimed": "event_ids", "zzol_outbox_retried": "retries"},
    telemetry.PublishFailed: {"zzol_outbox_failed": _ONE},
    telemetry.DeadLettered: {"zzol_outbox_dead_lettered": _ONE},
    telemetry.Recovered: {"zzol_outbox_recovered": "count"},
    telemetry.Restored: {"zzol_outbox_restored": "event_ids"},
    telemetry.ClaimLost: {"zzol_outbox_claims_lost": "count"},
    telemetry.CleanedUp: {"zzol_outbox_cleaned_up": "count"},
    telemetry.DeadlockRetried: {"zzol_outbox_deadlock_retries": _ONE},
    telemetry.CircuitChanged: {"zzol_circuit_open": "open", "zzol_circuit_openings": "open"},
    telemetry.DataLossDetected: {"zzol_redis_data_losses": _ONE},
    telemetry.ShardUnusable: {"zzol_redis_shards_unusable": _ONE},
    telemetry.DirectPublished: {
        "zzol_direct_published": "count",
        "zzol_direct_duplicates_suppressed": "duplicates",
        "zzol_last_publish_timestamp_seconds": _NOW,
    },
    telemetry.DirectFailed: {"zzol_direct_failed": "count", "zzol_direct_dropped": "dropped"},
    telemetry.DirectCircuitChanged: {"zzol_direct_circuit_openings": "open"},
    telemetry.HubSubscribed: {"zzol_hub_subscribed": _ONE},
    telemetry.HubClosed: {"zzol_hub_closed": _ONE},
    telemetry.HubDelivered: {"zzol_hub_entries": "entries", "zzol_hub_deliveries": "deliveries"},
    telemetry.HubRefused: {"zzol_hub_refused": _ONE},
    telemetry.HubRenderFailed: {"zzol_hub_render_errors": _ONE},
    telemetry.BackendCalled: {"zzol_backend_call_seconds": "seconds"},
    telemetry.BackendFailed: {"zzol_backend_failures": _ONE},
    telemetry.SubscriptionRead: {"zzol_subscription_entries": "count"},
    telemetry.EntriesMissed: {"zzol_subscription_missed": "count"},
    telemetry.ListenerFailed: {"zzol_subscription_listener_errors": _ONE},
    telemetry.RequestAnswered: {"zzol_request_seconds": "seconds"},
    telemetry.RequestFailed: {"zzol_requests_failed": _ONE},
    telemetry.LateAnswer: {"zzol_requests_late_answers": _ONE},
    telemetry.GuardFinished: {"zzol_guard_effects": _ONE},
    telemetry.ConsumerHandled: {"zzol_consumer_gaps": "gaps"},
    telemetry.ConsumerFailed: {"zzol_consumer_failed": _ONE},
    telemetry.ConsumerDeadLettered: {"zzol_consumer_failed": _ONE, "zzol_consumer_dead_lettered": _ONE},
    telemetry.ConsumerBehind: {
        "zzol_consumer_lag_entries": "lag",
        "zzol_consumer_pending_entries": "pending",
        "zzol_consumer_oldest_age_seconds": "oldest_age",
        "zzol_consumer_planned_wait_seconds": "planned_wait",
        "zzol_consumer_trimmed_after_seconds": "trimmed_after",
    },
    telemetry.EntriesTakenOver: {"zzol_consumer_taken_over": "count"},
    telemetry.GroupRestored: {"zzol_consumer_groups_restored": _ONE},
    telemetry.LoopSucceeded: {"zzol_loop_last_success_timestamp_seconds": _NOW},
    telemetry.LoopFailed: {"zzol_loop_failures": _ONE},
}
"""Maps each telemetry event class to ``{metric name: event field that supplies the value}``.

In place of a field, ``_ONE`` supplies 1 and ``_NOW`` the current time. Each label is read from the event field of the
same name.
"""


_HOT_PATH_EVENTS = {
    telemetry.DirectPublished,
    telemetry.SubscriptionRead,
    telemetry.HubDelivered,
    telemetry.LoopSucceeded,
}
"""A busy hub emits these constantly. They skip ``_count_changes``, so ``METRICS_BY_EVENT`` must cover them."""


class Samples:
    """Holds the current counter, gauge and histogram values, keyed by metric name and labels.

    Callers must hold ``lock``.
    """

    def __init__(self) -> None:
        self._reset()

    def after_fork(self) -> None:
        """Drop the parent's values and its lock, which one of its threads may have held."""
        # A daemon may resume its parent's event loop, and would then subtract the parent's clients as they leave.
        clients = {key: value for key, value in self.values.items() if key[0] in _CLIENT_GAUGES}
        self._reset()
        self.values.update(clients)

    def _reset(self) -> None:
        self.lock = threading.Lock()
        # Initialize counters to 0 where the label values are known, or rate() would miss the first increment.
        labels: dict[Labels, list[Labels]] = {(): [()], ("path",): [(path,) for path in _PATHS]}
        by_name = {metric.name: metric for metric in METRICS}
        self._counted = {
            kind: [(name, by_name[name].kind, by_name[name].labels, field) for name, field in fields.items()]
            for kind, fields in METRICS_BY_EVENT.items()
        }
        self.values: dict[tuple[str, Labels], float] = {
            (metric.name, known): 0.0
            for metric in METRICS
            if metric.kind == "counter"
            for known in labels.get(metric.labels, ())
        }
        self.values["zzol_circuit_open", ()] = self.values["zzol_direct_circuit_open", ()] = 0.0
        self.histograms = {
            (metric.name, known): Histogram()
            for metric in METRICS
            if metric.kind == "histogram"
            for known in labels.get(metric.labels, ())
        }

    def add(self, name: str, number: float, *labels: str) -> None:
        """Increase a counter, or change a gauge by ``number``."""
        key = (name, labels)
        self.values[key] = self.values.get(key, 0.0) + number

    def count(self, event: telemetry.TelemetryEvent) -> None:
        """Update every metric that the telemetry event affects."""
        values = self.values
        for name, kind, label_names, field in self._counted.get(type(event), ()):
            labels: Labels = ()
            for label in label_names:
                # DirectPublished has no path field, so its path label defaults to "direct".
                labels += (getattr(event, label, "direct"),)
            key = name, labels
            value = 1 if field == _ONE else time.time() if field == _NOW else getattr(event, field)
            if kind == "counter":
                values[key] = values.get(key, 0.0) + (len(value) if isinstance(value, tuple) else value)
            elif kind == "histogram":
                if key not in self.histograms:
                    self.histograms[key] = Histogram()
                for each in value if isinstance(value, tuple) else (value,):
                    self.histograms[key].add(each)
            elif value is None:
                values.pop(key, None)
            else:
                values[key] = float(value)
        if type(event) not in _HOT_PATH_EVENTS:
            self._count_changes(event)

    def _count_changes(self, event: telemetry.TelemetryEvent) -> None:
        match event:
            case telemetry.HubConnected():
                self.add("zzol_hub_connections", 1)
            case telemetry.HubClosed():
                self.add("zzol_hub_connections", -1)
            case telemetry.HubSubscribed():
                self.add("zzol_hub_subscriptions", 1, event.stream)
            case telemetry.HubUnsubscribed():
                self.add("zzol_hub_subscriptions", -1, event.stream)
            case telemetry.DirectCircuitChanged():
                # In Redis Cluster, each shard has its own circuit breaker, so the gauge counts how many are open.
                self.add("zzol_direct_circuit_open", 1 if event.open else -1)
            case telemetry.ConsumerHandled():
                for outcome in _OUTCOMES:
                    if number := getattr(event, outcome):
                        self.add("zzol_consumer_entries", number, event.consumer, outcome)

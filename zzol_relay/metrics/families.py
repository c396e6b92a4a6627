"""The names, types, labels and help texts of all metrics."""

from __future__ import annotations

import dataclasses
from typing import Literal

from zzol_relay.base.reporting.observers import AGE_BOUNDS

BUCKETS = AGE_BOUNDS
"""Upper bounds of the histogram buckets, in seconds."""


@dataclasses.dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one metric.

    Attributes:
        name: The base name. Counters are exposed with the suffix ``_total``, and histograms with ``_bucket``, ``_sum``
            and ``_count``.
        kind: The Prometheus metric type.
        help: The description exposed with the metric.
        labels: The label names.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


METRICS = (
    Metric("zzol_outbox_backlog", "gauge", "Outbox events by status. 100001 means more than 100000.", ("status",)),
    Metric("zzol_outbox_oldest_unpublished_age_seconds", "gauge", "Age of the oldest unpublished event, or 0 if none."),
    Metric("zzol_outbox_last_published_timestamp_seconds", "gauge", "When any process last published an event."),
    Metric("zzol_outbox_commit_to_publish_seconds", "histogram", "Time from recording to publishing.", ("path",)),
    Metric("zzol_outbox_commit_wait_seconds", "histogram", "How long commits waited for their events to be published."),
    Metric("zzol_outbox_recorded", "counter", "Events recorded and committed by this process."),
    Metric("zzol_scheduled_late_seconds", "gauge", "How overdue the earliest scheduled event is, or 0 if none is due."),
    Metric("zzol_scheduled_recorded", "counter", "Scheduled events that this process recorded when they were due."),
    Metric("zzol_outbox_published", "counter", "Events that Redis acknowledged.", ("path",)),
    Metric(
        "zzol_outbox_duplicates_suppressed", "counter", "Resent events that Redis skipped as duplicates.", ("path",)
    ),
    Metric("zzol_outbox_settled", "counter", "Events marked as PUBLISHED in the database.", ("path",)),
    Metric("zzol_outbox_deferred", "counter", "Events postponed without using up an attempt.", ("path", "reason")),
    Metric("zzol_outbox_claimed", "counter", "Events that this process's poller claimed."),
    Metric("zzol_outbox_retried", "counter", "Claimed events that had failed before."),
    Metric("zzol_outbox_failed", "counter", "Publish attempts that Redis rejected and that will be retried."),
    Metric("zzol_outbox_dead_lettered", "counter", "Events that became dead letters."),
    Metric("zzol_outbox_recovered", "counter", "Expired claims released by stale-lease recovery."),
    Metric("zzol_outbox_restored", "counter", "Events resent after Redis lost them."),
    Metric(
        "zzol_outbox_undone_events",
        "gauge",
        "Published events whose commits the database lost. Counted until they are discarded.",
    ),
    Metric("zzol_outbox_claims_lost", "counter", "Events taken over by another process.", ("path",)),
    Metric("zzol_outbox_cleaned_up", "counter", "Rows deleted after their retention period.", ("table",)),
    Metric(
        "zzol_outbox_deadlock_retries",
        "counter",
        "Transactions retried after a deadlock or lock wait timeout.",
        ("operation",),
    ),
    Metric("zzol_direct_published", "counter", "Direct events that Redis acknowledged."),
    Metric("zzol_direct_duplicates_suppressed", "counter", "Direct events with once=True skipped as duplicates."),
    Metric("zzol_direct_failed", "counter", "Direct events that were not acknowledged.", ("reason",)),
    Metric(
        "zzol_direct_dropped",
        "counter",
        "Events that publish_soon() queued but failed to publish. The caller is not notified.",
    ),
    Metric(
        "zzol_direct_circuit_open",
        "gauge",
        "Open circuit breakers for direct events. Above 0 while Redis or a cluster node is unreachable.",
    ),
    Metric("zzol_direct_circuit_openings", "counter", "Times a circuit breaker for direct events opened."),
    Metric("zzol_hub_connections", "gauge", "Open client connections, over WebSocket or HTTP."),
    Metric("zzol_hub_closed", "counter", "Closed client connections, by reason.", ("reason",)),
    Metric("zzol_hub_subscriptions", "gauge", "Active client subscriptions to channels.", ("stream",)),
    Metric("zzol_hub_subscribed", "counter", "Client subscriptions started, by recovery outcome.", ("stream", "how")),
    Metric("zzol_hub_entries", "counter", "Entries for channels with subscribers in this process.", ("stream",)),
    Metric("zzol_hub_deliveries", "counter", "Messages sent to clients.", ("stream",)),
    Metric("zzol_hub_refused", "counter", "Refused handshakes and commands.", ("reason",)),
    Metric("zzol_hub_render_errors", "counter", "Entries for which render() raised an error.", ("stream",)),
    Metric("zzol_hub_callback_seconds", "histogram", "Duration of hub callbacks.", ("callback",)),
    Metric("zzol_backend_call_seconds", "histogram", "Response time of backend calls.", ("call",)),
    Metric("zzol_backend_failures", "counter", "Backend calls that got no usable response.", ("call", "reason")),
    Metric("zzol_subscription_entries", "counter", "Entries that a subscription has read.", ("stream_key",)),
    Metric("zzol_subscription_last_read_timestamp_seconds", "gauge", "Time of the last entry read.", ("stream_key",)),
    Metric("zzol_subscription_lag_entries", "gauge", "Entries not yet read.", ("stream_key",)),
    Metric(
        "zzol_subscription_lag_seconds",
        "gauge",
        "Time between the last entry read and the newest entry in the shard.",
        ("stream_key",),
    ),
    Metric("zzol_subscription_silent_seconds", "gauge", "Time since Redis last responded.", ("stream_key",)),
    Metric(
        "zzol_subscription_deaf_readers",
        "gauge",
        "Readers that got no response from Redis within subscription_timeout.",
    ),
    Metric("zzol_subscription_missed", "counter", "Entries that were trimmed before they were read.", ("stream_key",)),
    Metric("zzol_subscription_listener_errors", "counter", "Calls in which a listener raised an error.", ("stream",)),
    Metric("zzol_request_seconds", "histogram", "Time from sending a request to receiving its reply."),
    Metric("zzol_requests_failed", "counter", "Requests that ended without a reply.", ("stream", "reason")),
    Metric("zzol_requests_late_answers", "counter", "Replies that arrived after their request had ended.", ("stream",)),
    Metric("zzol_guard_effects", "counter", "Guarded side effects, by outcome.", ("guard", "outcome")),
    Metric("zzol_consumer_entries", "counter", "Entries processed, by outcome.", ("consumer", "outcome")),
    Metric("zzol_consumer_handler_seconds", "histogram", "Duration of handler calls.", ("consumer",)),
    Metric("zzol_consumer_gaps", "counter", "Events handled although earlier events were missing.", ("consumer",)),
    Metric(
        "zzol_consumer_failed",
        "counter",
        "Failed attempts to handle an event, including the attempt that makes it a dead letter.",
        ("consumer",),
    ),
    Metric("zzol_consumer_failing_attempts", "gauge", "Consecutive failures on the same event.", ("consumer",)),
    Metric("zzol_consumer_dead_lettered", "counter", "Events that became consumer dead letters.", ("consumer",)),
    Metric("zzol_consumer_dead_letters", "gauge", "Dead letters waiting for an operator.", ("consumer",)),
    Metric("zzol_consumer_taken_over", "counter", "Entries taken over from processes that stopped.", ("consumer",)),
    Metric(
        "zzol_consumer_groups_restored",
        "counter",
        "Times a consumer group was restored after Redis lost it.",
        ("consumer",),
    ),
    Metric("zzol_consumer_trimmed_after_seconds", "gauge", "Age at which unread entries are deleted.", ("stream_key",)),
    Metric(
        "zzol_consumer_missing_seconds",
        "gauge",
        "Age of the oldest entry in a stream that has groups=True but no consumer group.",
        ("stream",),
    ),
    Metric("zzol_consumer_lag_entries", "gauge", "Entries not yet read.", ("consumer", "stream_key")),
    Metric(
        "zzol_consumer_pending_entries", "gauge", "Entries read but not yet acknowledged.", ("consumer", "stream_key")
    ),
    Metric(
        "zzol_consumer_oldest_age_seconds", "gauge", "Age of the oldest unfinished entry.", ("consumer", "stream_key")
    ),
    Metric(
        "zzol_consumer_planned_wait_seconds",
        "gauge",
        "The part of the oldest entry's age that the consumer's rate or own retry delays explain.",
        ("consumer", "stream_key"),
    ),
    Metric("zzol_last_publish_timestamp_seconds", "gauge", "When this process last published an event.", ("path",)),
    Metric("zzol_paused", "gauge", "1 for each pause in effect in this process.", ("kind", "name")),
    Metric("zzol_circuit_open", "gauge", "1 while the outbox's circuit breaker is open because Redis is unavailable."),
    Metric("zzol_circuit_openings", "counter", "Times the outbox's circuit breaker opened."),
    Metric("zzol_redis_data_losses", "counter", "Times this process detected that a shard had lost events."),
    Metric("zzol_redis_lost_shards", "gauge", "Shards with lost events that have not been republished or dismissed."),
    Metric(
        "zzol_redis_repaired_events",
        "gauge",
        "Lost events covered by each shard's latest repair. Reported for an hour after the repair.",
    ),
    Metric(
        "zzol_redis_unverified_age_seconds",
        "gauge",
        "Age of the oldest event not yet checked for Redis data loss, or 0 if none.",
    ),
    Metric("zzol_redis_shards_unusable", "counter", "Times a shard rejected writes while Redis was up."),
    Metric("zzol_worker_heartbeat_age_seconds", "gauge", "Age of the latest worker heartbeat, or +Inf if none."),
    Metric("zzol_binlog_connected", "gauge", "With wake=binlog: 1 while this process reads the binary log."),
    Metric("zzol_live", "gauge", "0 while a background loop in this process is hung, otherwise 1."),
    Metric("zzol_loop_last_success_timestamp_seconds", "gauge", "When a background loop last succeeded.", ("loop",)),
    Metric("zzol_loop_failures", "counter", "Failed iterations of a background loop, which keeps running.", ("loop",)),
    Metric("zzol_observer_errors", "counter", "Errors that observers raised. They were logged and ignored."),
    Metric("zzol_hook_errors", "counter", "Errors in the after-commit hook. The poller publishes the affected events."),
    Metric("zzol_gauges_failures", "counter", "Scrapes in which the backlog query failed or timed out."),
)
"""All metrics, in the order in which they are exposed."""

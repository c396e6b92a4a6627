"""Telemetry events, which the relay sends to your ``observers=[...]``, its metrics and its internal counters."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Literal

import msgspec

__all__ = [
    "BackendCalled", "BackendFailed",
    "BinlogChanged", "CircuitChanged", "ClaimLost", "Claimed", "CleanedUp", "ConsumerBehind", "ConsumerDeadLettered",
    "ConsumerFailed", "ConsumerHandled", "DataLossDetected", "DeadLettered", "DeadlockRetried", "Deferred",
    "DirectCircuitChanged", "DirectFailed", "DirectPublished", "DuplicatesSuppressed", "EntriesMissed",
    "EntriesTakenOver", "GroupRestored", "GuardFinished", "HubClosed", "HubConnected", "HubDelivered",
    "HubRefused", "HubRenderFailed", "HubSubscribed", "HubUnsubscribed",
    "LateAnswer", "ListenerFailed", "LoopFailed", "LoopSucceeded", "Observer",
    "PublishFailed", "PublishPath", "Published", "Recorded", "Recovered", "RequestAnswered", "RequestFailed",
    "Restored", "ScheduledRecorded", "Settled", "ShardUnusable", "SubscriptionRead", "TelemetryEvent",
]  # fmt: skip

PublishPath = Literal["after_commit", "poller"]
DeferReason = Literal[
    "circuit", "outage", "order", "overflow", "shard", "stopping", "epoch", "error", "paused", "gap", "setback"
]


class TelemetryEvent(msgspec.Struct):
    """Base class for reports of something that the relay did or detected.

    One object describes a whole batch, which keeps the overhead low under load. Database changes are reported after
    they commit, and published events after Redis acknowledges them.
    """


Observer = Callable[[TelemetryEvent], None]
"""A callback that receives telemetry events.

It runs on the thread that produced the event, so it must return quickly. Its exceptions are logged and counted.
"""


# The outbox


class Recorded(TelemetryEvent):
    """A transaction that recorded events was committed.

    Attributes:
        event_ids: The IDs of the recorded events.
        waited: How many seconds ``commit()`` waited for the events to be published.
    """

    event_ids: tuple[uuid.UUID, ...]
    waited: float


class ScheduledRecorded(TelemetryEvent):
    """``count`` scheduled events became due and were moved to the outbox."""

    count: int


class BinlogChanged(TelemetryEvent):
    """This process started or stopped reading the binary log (``wake="binlog"``). Only the leader reads it."""

    connected: bool


class Published(TelemetryEvent):
    """Redis acknowledged newly published events.

    Attributes:
        path: Whether the events were published right after their commit or by the poller.
        event_ids: The IDs of the published events.
        ages: For each event, the number of seconds from recording to acknowledgment.
    """

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]
    ages: tuple[float, ...]


class DuplicatesSuppressed(TelemetryEvent):
    """These events were already in their streams and were not added again."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]


class Deferred(TelemetryEvent):
    """Publishing was postponed for these events. The poller will retry them, and no failed attempt is counted."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]
    reason: DeferReason


class Settled(TelemetryEvent):
    """Rows were marked as PUBLISHED in the database."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]


class PublishFailed(TelemetryEvent):
    """Redis rejected an event. The poller will retry it later."""

    event_id: uuid.UUID
    error: str
    retry_count: int


class DeadLettered(TelemetryEvent):
    """An outbox event became a dead letter and needs an operator's attention."""

    event_id: uuid.UUID
    error: str
    retry_count: int


class Claimed(TelemetryEvent):
    """The poller claimed a batch of events.

    Attributes:
        event_ids: The IDs of the claimed events.
        retries: How many of these events have failed before.
    """

    event_ids: tuple[uuid.UUID, ...]
    retries: int = 0


class ClaimLost(TelemetryEvent):
    """``count`` rows could not be updated, because another process had taken them over."""

    path: PublishPath
    count: int


class Recovered(TelemetryEvent):
    """Stale-lease recovery released ``count`` claimed events, and counted one failed attempt for each."""

    count: int


class Restored(TelemetryEvent):
    """The poller or ``republish`` resent events after Redis data loss."""

    event_ids: tuple[uuid.UUID, ...]


class CleanedUp(TelemetryEvent):
    """``count`` old rows were deleted from ``table`` (its name without the prefix)."""

    table: str
    count: int


class DeadlockRetried(TelemetryEvent):
    """The relay retried one of its transactions after a deadlock or lock wait timeout (MySQL error 1213 or 1205)."""

    operation: str


# Redis


class CircuitChanged(TelemetryEvent):
    """The outbox's circuit breaker for Redis opened or closed."""

    open: bool
    reason: str


class DirectCircuitChanged(TelemetryEvent):
    """A circuit breaker for direct events opened or closed. With Redis Cluster, each shard has its own breaker."""

    open: bool
    reason: str


class ShardUnusable(TelemetryEvent):
    """Redis is available but rejects writes to one shard, for example because the shard's key has the wrong type.

    Events for that shard wait until it accepts writes again.
    """

    stream_key: str
    error: str


class DataLossDetected(TelemetryEvent):
    """Redis lost acknowledged entries from a shard, for example after being restored from a backup.

    A subscription's ``on_loss`` callback also receives this after a Redis restart or resharding.
    ``epoch`` identifies the shard's loss: it is the same in every process that notices it.
    """

    stream_key: str
    reason: str
    epoch: str = ""


class DirectPublished(TelemetryEvent):
    """Redis acknowledged direct events.

    Attributes:
        count: The number of events added to a stream, excluding duplicates.
        duplicates: The number of events that ``once=True`` skipped because they had already been published.
    """

    count: int
    duplicates: int = 0


class DirectFailed(TelemetryEvent):
    """Direct events couldn't be published, or Redis didn't acknowledge them.

    Attributes:
        reason: One of ``full`` (too many events were queued), ``circuit`` (the circuit breaker is open), ``closed``
            (the relay has stopped), ``unavailable`` (Redis is unreachable or rejects all writes), ``refused`` (Redis
            rejected this event) or ``uncertain`` (the reply was lost, so the event may be in the stream).
        count: The number of events affected.
        dropped: How many of these events came from ``publish_soon()``.
    """

    reason: Literal["full", "circuit", "closed", "unavailable", "refused", "uncertain"]
    count: int
    dropped: int = 0


# Subscriptions, hubs, requests and guards


class SubscriptionRead(TelemetryEvent):
    """A subscription read ``count`` entries from one shard, up to ``last_id``."""

    stream_key: str
    count: int
    last_id: str


class EntriesMissed(TelemetryEvent):
    """A subscription was disconnected for too long: ``count`` entries had already been trimmed."""

    stream_key: str
    count: int


class ListenerFailed(TelemetryEvent):
    """A subscription's listener raised an exception and missed one batch. Other listeners weren't affected."""

    stream: str
    error: str


class HubConnected(TelemetryEvent):
    """A client opened a connection to a hub."""


class HubClosed(TelemetryEvent):
    """A connection to a hub ended. ``reason`` is ``left``, ``application``, or a ``CloseCode`` in lower case."""

    reason: str


class HubSubscribed(TelemetryEvent):
    """A client subscribed to a channel.

    Attributes:
        stream: The channel's stream.
        how: Where the client's missed events were recovered from, or why they weren't recovered.
    """

    stream: str
    how: str


class HubUnsubscribed(TelemetryEvent):
    """A client left a channel."""

    stream: str


class HubDelivered(TelemetryEvent):
    """A hub delivered events to its clients.

    Attributes:
        stream: The stream that the events belong to.
        entries: The number of new stream entries.
        deliveries: The total number of messages sent to clients.
    """

    stream: str
    entries: int
    deliveries: int


class HubRefused(TelemetryEvent):
    """A hub rejected a client's handshake or command."""

    reason: str


class HubRenderFailed(TelemetryEvent):
    """The ``render`` callback raised an exception, so an entry wasn't delivered to its room."""

    stream: str


class BackendCalled(TelemetryEvent):
    """The backend responded to a call from a hub.

    Attributes:
        call: The kind of call: connect, subscribe, publish or rpc.
        seconds: The response time.
    """

    call: str
    seconds: float


class BackendFailed(TelemetryEvent):
    """A hub's call to the backend got no usable response. See docs/clients/backend.md for the ``reason`` values."""

    call: str
    reason: str


class RequestAnswered(TelemetryEvent):
    """A request received its reply. ``seconds`` is the round-trip time."""

    stream: str
    seconds: float


class RequestFailed(TelemetryEvent):
    """A request ended without a reply.

    Attributes:
        stream: The request's stream.
        reason: One of ``timeout``, ``cancelled``, ``closed`` (the relay stopped), ``full`` (too many requests were in
            flight) or ``refused`` (sending the request failed).
    """

    stream: str
    reason: Literal["timeout", "cancelled", "closed", "full", "refused"]


class LateAnswer(TelemetryEvent):
    """A reply was ignored because it arrived after its request had ended."""

    stream: str


class GuardFinished(TelemetryEvent):
    """A guarded side effect finished or was skipped.

    Attributes:
        guard: The guard's name.
        outcome: One of ``first`` (the effect ran), ``done`` (it had already run), ``busy`` (another process still held
            the lock after the wait), ``released`` (the effect raised an exception, so the next caller may try),
            ``lost`` (the lock expired during the effect, which may therefore have run twice) or ``unmarked`` (the
            effect ran, but couldn't be marked as done in Redis).
    """

    guard: str
    outcome: Literal["first", "done", "busy", "released", "lost", "unmarked"]


# Consumers


class ConsumerHandled(TelemetryEvent):
    """A consumer finished and committed a batch. The numeric attributes are entry counts.

    Attributes:
        consumer: The consumer's name.
        applied: Entries that the handler processed.
        duplicates: Entries that had already been handled.
        stale: Entries older than the last event handled in their channel.
        rejected: Entries that the handler rejected.
        unknown: Entries with an unknown event type or version.
        gaps: Entries that followed a gap in their channel's sequence numbers.
        lost: Entries that were trimmed before they could be handled.
        declined: Entries that became dead letters because a later event in their channel had been applied.
        compensated: Entries that used up their attempts, and that ``on_give_up`` has compensated.
    """

    consumer: str
    applied: int
    duplicates: int = 0
    stale: int = 0
    rejected: int = 0
    unknown: int = 0
    gaps: int = 0
    lost: int = 0
    declined: int = 0
    compensated: int = 0


class ConsumerFailed(TelemetryEvent):
    """A handler raised an exception. The consumer will retry the entry later."""

    consumer: str
    entry_id: str
    error: str
    deliveries: int


class ConsumerDeadLettered(TelemetryEvent):
    """A consumer gave up on an entry, which is now a dead letter and needs an operator's attention."""

    consumer: str
    entry_id: str
    error: str


class ConsumerBehind(TelemetryEvent):
    """A report of a consumer's lag on one shard.

    When this process hands the shard over to another, it reports 0 for all the numbers.

    Attributes:
        consumer: The consumer's name.
        stream_key: The shard's Redis key.
        lag: The number of unread entries, or None if it is unknown.
        pending: The number of entries that have been read but not acknowledged.
        oldest_age: The age of the oldest unhandled entry, in seconds.
        trimmed_after: Normally 0. If a process without ``groups=True`` is trimming the stream by age, this is the age
            in seconds at which it deletes entries, even unread ones.
        planned_wait: How many seconds of ``oldest_age`` are explained by the consumer's ``rate``, or its own
            ``retry_delay`` and ``retry_delay_max``. The remainder is the longest wait for any other reason.
    """

    consumer: str
    stream_key: str
    lag: int | None
    pending: int
    oldest_age: float
    trimmed_after: float = 0.0
    planned_wait: float = 0.0


class EntriesTakenOver(TelemetryEvent):
    """A consumer took over ``count`` entries that another process had read and not finished."""

    consumer: str
    count: int


class GroupRestored(TelemetryEvent):
    """A consumer group was missing from Redis, so it was recreated. It will read its stream from the beginning."""

    consumer: str
    stream_key: str


# Background loops


class LoopSucceeded(TelemetryEvent):
    """A background loop completed an iteration. ``seconds`` is how long the iteration took."""

    loop: str
    seconds: float


class LoopFailed(TelemetryEvent):
    """A background loop raised an exception. It will resume after ``retry_in`` seconds.

    ``is_redis_down`` or ``is_database_down`` is true if the loop failed because that server was unavailable.
    """

    loop: str
    error: str
    retry_in: float
    is_redis_down: bool = False
    is_database_down: bool = False

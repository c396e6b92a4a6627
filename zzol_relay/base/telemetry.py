"""What the relay reports about itself: to your ``observers=[...]``, to the metrics and to its own counters."""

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
    """Something that the relay did or noticed. One object describes a whole batch, so the cost does not grow with load.

    The relay reports database changes after their commit, and published events after Redis has acknowledged them.
    """


Observer = Callable[[TelemetryEvent], None]
"""Called on the thread where the event happened, so it must be quick. If it raises, the error is logged and counted."""


# The outbox


class Recorded(TelemetryEvent):
    """Events were committed. ``commit()`` waited ``waited`` seconds for them to be published."""

    event_ids: tuple[uuid.UUID, ...]
    waited: float


class ScheduledRecorded(TelemetryEvent):
    """Scheduled events were due, and are in the outbox now."""

    count: int


class BinlogChanged(TelemetryEvent):
    """With ``wake="binlog"``: whether this process reads the binary log now. Only the one that polls does."""

    connected: bool


class Published(TelemetryEvent):
    """Redis acknowledged new entries. ``ages`` are the seconds from recording each event to its acknowledgement."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]
    ages: tuple[float, ...]


class DuplicatesSuppressed(TelemetryEvent):
    """These events were already in their streams and were not added again."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]


class Deferred(TelemetryEvent):
    """Events could not be published now. The poller tries them again, and no attempt is counted."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]
    reason: DeferReason


class Settled(TelemetryEvent):
    """Rows were marked as PUBLISHED in the database."""

    path: PublishPath
    event_ids: tuple[uuid.UUID, ...]


class PublishFailed(TelemetryEvent):
    """Redis refused one event. The poller tries it again later."""

    event_id: uuid.UUID
    error: str
    retry_count: int


class DeadLettered(TelemetryEvent):
    """An event became a dead letter and waits for an operator."""

    event_id: uuid.UUID
    error: str
    retry_count: int


class Claimed(TelemetryEvent):
    """The poller claimed these events. ``retries`` of them have failed before."""

    event_ids: tuple[uuid.UUID, ...]
    retries: int = 0


class ClaimLost(TelemetryEvent):
    """``count`` rows could not be updated, because another process had taken them over."""

    path: PublishPath
    count: int


class Recovered(TelemetryEvent):
    """``count`` expired claims were released. Each costs its event an attempt."""

    count: int


class Restored(TelemetryEvent):
    """The poller or ``republish`` sent events again that Redis had lost."""

    event_ids: tuple[uuid.UUID, ...]


class CleanedUp(TelemetryEvent):
    """``count`` old rows were deleted from ``table`` (its name without the prefix)."""

    table: str
    count: int


class DeadlockRetried(TelemetryEvent):
    """MySQL aborted a transaction of the relay (error 1213 or 1205), and the relay ran it again."""

    operation: str


# Redis


class CircuitChanged(TelemetryEvent):
    """The outbox's circuit breaker for Redis opened or closed."""

    open: bool
    reason: str


class DirectCircuitChanged(TelemetryEvent):
    """A circuit breaker of the direct path opened or closed. On a cluster, each shard has its own."""

    open: bool
    reason: str


class ShardUnusable(TelemetryEvent):
    """Redis is up but refuses writes to one shard, for example because its key has the wrong type. Its events wait."""

    stream_key: str
    error: str


class DataLossDetected(TelemetryEvent):
    """Redis lost acknowledged entries of a shard, for example because it was restored from an older copy."""

    stream_key: str
    reason: str


class DirectPublished(TelemetryEvent):
    """``publish()`` added events. ``duplicates`` of them were already in the stream (``once=True``)."""

    count: int
    duplicates: int = 0


class DirectFailed(TelemetryEvent):
    """Redis did not acknowledge ``count`` direct events. ``dropped`` of them came from ``publish_soon()``.

    ``full``: too many events waited. ``circuit``: the circuit breaker is open. ``closed``: the relay has stopped.
    ``unavailable``: Redis cannot be reached or refuses every write. ``refused``: Redis refused this event.
    ``uncertain``: the reply was lost, so the event may be in the stream.
    """

    reason: Literal["full", "circuit", "closed", "unavailable", "refused", "uncertain"]
    count: int
    dropped: int = 0


# Subscriptions, hubs, requests and guards


class SubscriptionRead(TelemetryEvent):
    """A subscription read ``count`` entries of one shard, up to ``last_id``."""

    stream_key: str
    count: int
    last_id: str


class EntriesMissed(TelemetryEvent):
    """A subscription was disconnected for too long: ``count`` entries had already been trimmed."""

    stream_key: str
    count: int


class ListenerFailed(TelemetryEvent):
    """A subscription's listener raised and missed one batch. Other listeners got it."""

    stream: str
    error: str


class HubConnected(TelemetryEvent):
    """A client opened a connection to a hub."""


class HubClosed(TelemetryEvent):
    """A connection to a hub ended. ``reason`` is ``left``, ``application``, or a ``CloseCode`` in lower case."""

    reason: str


class HubSubscribed(TelemetryEvent):
    """A client entered a channel. ``how`` says how it recovered, or why it could not."""

    stream: str
    how: str


class HubUnsubscribed(TelemetryEvent):
    """A client left a channel."""

    stream: str


class HubDelivered(TelemetryEvent):
    """A hub sent ``entries`` new entries to its clients, with ``deliveries`` messages in all."""

    stream: str
    entries: int
    deliveries: int


class HubRefused(TelemetryEvent):
    """A hub refused a handshake or a command of a client."""

    reason: str


class HubRenderFailed(TelemetryEvent):
    """``render`` raised for an entry, so its room does not get it."""

    stream: str


class BackendCalled(TelemetryEvent):
    """The backend answered a hub's ``call`` after ``seconds``: connect, subscribe, publish or rpc."""

    call: str
    seconds: float


class BackendFailed(TelemetryEvent):
    """A hub's ``call`` got no usable answer. docs/clients/backend.md lists the reasons."""

    call: str
    reason: str


class RequestAnswered(TelemetryEvent):
    """A request got its answer after ``seconds``."""

    stream: str
    seconds: float


class RequestFailed(TelemetryEvent):
    """A request ended without an answer. ``closed``: the relay stopped. ``full``: too many requests waited."""

    stream: str
    reason: Literal["timeout", "cancelled", "closed", "full", "refused"]


class LateAnswer(TelemetryEvent):
    """An answer came after its request had ended, and was ignored."""

    stream: str


class GuardFinished(TelemetryEvent):
    """A guarded effect ended.

    ``first``: it ran. ``done``: it had run before. ``busy``: another process still held the lock after the wait.
    ``released``: it raised, and the next caller may try. ``lost``: the lock expired while it ran, so it may have run
    twice. ``unmarked``: it ran, but Redis could not be told.
    """

    guard: str
    outcome: Literal["first", "done", "busy", "released", "lost", "unmarked"]


# Consumers


class ConsumerHandled(TelemetryEvent):
    """A consumer finished a batch and committed. Each field counts entries.

    ``applied``: the handler ran. ``duplicates``: handled before. ``stale``: older than the channel's last handled one.
    ``rejected``: refused by the handler. ``unknown``: of an unknown type or version. ``gaps``: events were missing
    before it. ``lost``: trimmed before they were handled. ``declined``: replayed too late (``on_replay="decline"``).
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


class ConsumerFailed(TelemetryEvent):
    """A handler raised. The entry is tried again later."""

    consumer: str
    entry_id: str
    error: str
    deliveries: int


class ConsumerDeadLettered(TelemetryEvent):
    """A consumer gave up on an entry. It waits for an operator."""

    consumer: str
    entry_id: str
    error: str


class ConsumerBehind(TelemetryEvent):
    """How far a consumer is behind on one shard.

    ``lag``: unread entries, None if unknown. ``pending``: read but not acknowledged. ``oldest_age``: seconds.
    ``trimmed_after``: seconds after which a process without ``groups=True`` deletes entries, or 0. All are 0 when this
    process has given the shard to another one.
    """

    consumer: str
    stream_key: str
    lag: int | None
    pending: int
    oldest_age: float
    trimmed_after: float = 0.0


class EntriesTakenOver(TelemetryEvent):
    """A consumer took over ``count`` entries that another process had read and not finished."""

    consumer: str
    count: int


class GroupRestored(TelemetryEvent):
    """A consumer group was missing in Redis. It was created again and reads its stream from the beginning."""

    consumer: str
    stream_key: str


# Background loops


class LoopSucceeded(TelemetryEvent):
    """A background loop finished an iteration in ``seconds``."""

    loop: str
    seconds: float


class LoopFailed(TelemetryEvent):
    """An iteration of a background loop raised. The loop goes on after ``retry_in`` seconds."""

    loop: str
    error: str
    retry_in: float

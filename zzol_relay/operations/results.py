"""The values that the operator tools return: the backlog, retries and undone events."""

from __future__ import annotations

import dataclasses
import uuid
from datetime import datetime

from zzol_relay.base.database.failed_attempts import (
    RETRYING,
)
from zzol_relay.base.database.row_status import Status
from zzol_relay.recovery.losses.sql.reports import DataLoss, Repaired


@dataclasses.dataclass(frozen=True, slots=True)
class Backlog:
    """Event counts and waiting times for the whole deployment. Ages are in seconds, measured by the database's clock.

    Attributes:
        by_status: The number of outbox rows with each status. A count of 100,001 means "more than 100,000".
        oldest_unpublished_age: How long the oldest unpublished event has waited, or None if there is none. This may be
            an underestimate when more than 100,000 events are waiting.
        last_published_at: When an outbox row was last published, in UTC, or None if the outbox has no published rows.
        data_loss: Redis data loss that the relay couldn't repair, or None. It is reported until an operator republishes
            the events or dismisses the loss.
        consumer_dead_letters: The number of dead letters for each consumer. These counts are exact, even above 100,000.
        worker_beat_age: The age of the latest heartbeat from any worker that uses the deployment's current Redis, or
            None if there is no such worker.
        scheduled_late: How long the earliest scheduled event is overdue, or 0 if none is overdue.
        repaired: Redis data loss that the relay repaired in the last hour, or None.
        unverified_age: How far behind the data loss check is, or 0 if it is up to date. This is measured from the
            publish time of the oldest event that the check hasn't yet verified in Redis.
        undone_events: The number of undone events that haven't been discarded, capped at 100,001.
        consumer_replays: The number of replayed dead letters waiting for each consumer. These counts are also exact.
    """

    by_status: dict[str, int]
    oldest_unpublished_age: float | None
    last_published_at: datetime | None
    data_loss: DataLoss | None = None
    consumer_dead_letters: dict[str, int] = dataclasses.field(default_factory=dict)
    worker_beat_age: float | None = None
    scheduled_late: float = 0.0
    repaired: Repaired | None = None
    unverified_age: float = 0.0
    undone_events: int = 0
    consumer_replays: dict[str, int] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Retry:
    """The failed attempts to publish an event, or one consumer's failed attempts to handle it. Times are in UTC.

    Attributes:
        id: The row ID that identifies this retry in ``relay.retries``.
        consumer: The consumer's name, or an empty string if publishing failed.
        event_id: The event's ID.
        event_type: The event's type.
        channel: The event's channel.
        sequence: The sequence number within the channel, or None if the event has none.
        status: ``RETRYING`` while another attempt is planned. After that, the final outcome, such as ``PUBLISHED``,
            ``APPLIED``, ``DISCARDED`` or ``DEAD_LETTER``.
        attempts: The number of failed attempts.
        last_error: The error from the latest failed attempt.
        location: The file and line where the handler raised that error.
        traceback: The traceback of that error.
        attempt_times: The times of the last 20 attempts.
        first_at: When the first failure occurred.
        last_at: When the latest failure occurred.
        next_at: When the next attempt is due, if the status is ``RETRYING``.
        is_running: Whether a retry is running right now, in which case it can't be retried or discarded.
    """

    id: int
    consumer: str
    event_id: uuid.UUID
    event_type: str
    channel: str
    sequence: int | None
    status: str
    attempts: int
    last_error: str
    location: str
    traceback: str
    attempt_times: tuple[datetime, ...]
    first_at: datetime
    last_at: datetime
    next_at: datetime
    is_running: bool = False

    @property
    def unsolved(self) -> bool:
        """Whether the failure is unresolved: the event is still being retried or has become a dead letter."""
        return self.status in (RETRYING, Status.DEAD_LETTER)


@dataclasses.dataclass(frozen=True, slots=True)
class UndoneEvent:
    """An event that was published before the database lost its commit. Times are in UTC.

    Attributes:
        id: The row ID that identifies this event in ``relay.undone_events``.
        event_id: The event's ID.
        stream_key: The Redis key of the event's shard.
        entry_id: The ID of the event's entry in that shard.
        channel: The event's channel.
        sequence: The sequence number within the channel, if any. Another event may have reused it since.
        event_type: The event's type.
        schema_version: The version of the payload's schema.
        correlation_id: The ID shared by related events, if any.
        causation_id: The ID of the event's cause, if any.
        status: ``UNDONE``, or ``DISCARDED`` once an operator has discarded the event.
        occurred_at: When the event occurred.
        found_at: When the worker detected the lost commit.
        updated_at: When the event was discarded, if its status is ``DISCARDED``.
        payload: The event's serialized data, as it was published.
    """

    id: int
    event_id: uuid.UUID
    stream_key: str
    entry_id: str
    channel: str
    sequence: int | None
    event_type: str
    schema_version: int
    correlation_id: str | None
    causation_id: str | None
    status: str
    occurred_at: datetime
    found_at: datetime
    updated_at: datetime
    payload: bytes

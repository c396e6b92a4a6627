"""An outbox row, as operators and their tools see it."""

from __future__ import annotations

import dataclasses
import uuid
from datetime import datetime

from zzol_relay.base.database.row_status import Status


@dataclasses.dataclass(frozen=True, slots=True)
class OutboxRecord:
    """An outbox row, as shown to operators.

    Attributes:
        id: The row's primary key.
        event_id: The event's unique ID.
        stream_key: The Redis key of the event's shard.
        channel: The event's channel.
        sequence: The event's sequence number in its channel, or None if the event is unordered.
        event_type: The event's type.
        schema_version: The version of the payload's format.
        status: The event's publishing status.
        retry_count: The number of failed attempts to publish the event. A replay or a repair resets it.
        replays: How many times an operator has replayed the event.
        last_error: The most recent publishing error, if any.
        correlation_id: An ID shared by related events, if any.
        causation_id: The ID of the event that caused this one, if any.
        occurred_at: When the event occurred.
        created_at: When the row was inserted.
        due_at: For a pending event, when the poller may publish it. For an event in progress, when its claim expires.
            For any other event, when it reached its current status.
        stream_entry_id: The ID of the event's entry in Redis. Empty until the event is published.
        published_by: Either ``after_commit`` or ``poller``. Empty until the event is published.
        payload: The event's data as JSON. Empty if the row was read without its payload.
    """

    id: int
    event_id: uuid.UUID
    stream_key: str
    channel: str
    sequence: int | None
    event_type: str
    schema_version: int
    status: Status
    retry_count: int
    replays: int
    last_error: str | None
    correlation_id: str | None
    causation_id: str | None
    occurred_at: datetime
    created_at: datetime
    due_at: datetime
    stream_entry_id: str
    published_by: str
    payload: bytes

    @property
    def published_at(self) -> datetime | None:
        """When the event was published, or None if it isn't published."""
        return self.due_at if self.status is Status.PUBLISHED else None

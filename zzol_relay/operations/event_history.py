"""The history of an event, and its rendering as a timeline. Nothing here does any I/O."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Iterator
from datetime import datetime
from typing import Literal

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.database.failed_attempts import RETRYING
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.events.entry_ids import added_at
from zzol_relay.base.matched_texts import REPLAY_DECLINED
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.operations.results import Retry, UndoneEvent
from zzol_relay.operations.sql.find_events import Delivered
from zzol_relay.operations.sql.undone import UNDONE
from zzol_relay.outbox.records import OutboxRecord
from zzol_relay.outbox.sql.poller.parking import PARKED_UNTIL

Tone = Literal["", "good", "bad", "next"]

_PATHS = {"after_commit": " right after its commit", "poller": " by the poller"}
_ACTIONS = {
    "replay": "Replayed",
    "discard": "Discarded",
    "consumer-replay": "Replayed for a consumer",
    "consumer-discard": "Discarded for a consumer",
    "consumer-stop": "Replay stopped",
    "retries-retry": "Retried immediately",
    "retries-discard": "Discarded while waiting for a retry",
    "undone-discard": "Discarded from the undone events",
    "republish": "Republished",
}
_OUTCOMES: dict[str, tuple[str, Tone]] = {
    "applied": ("handled it", "good"),
    "rejected": ("rejected it", "bad"),
    "dead": ("gave up, and made it a dead letter", "bad"),
    "compensated": ("gave up, and compensated it", ""),
    "discarded": ("will skip it because it was discarded", ""),
    "stale": ("ignored it, because it had handled a later event", ""),
    "declined": ("declined the replay", ""),
}


@dataclasses.dataclass(frozen=True, slots=True)
class DirectEvent:
    """An event that was added to its stream but has no row in the outbox.

    The field names match those of ``OutboxRecord``.

    Attributes:
        event_id: The event's ID.
        stream_key: The Redis key of the event's shard.
        stream_entry_id: The ID of the event's entry in that shard.
        channel: The event's channel.
        sequence: The sequence number within the channel, or None if the event has none.
        event_type: The event's type.
        schema_version: The version of the payload's schema.
        correlation_id: The ID shared by related events, if any.
        causation_id: The ID of the event's cause, if any.
        created_at: When the entry was added to Redis, in UTC.
        payload: The event's serialized data.
        status: ``DIRECT``, or ``UNDONE`` for a recorded event whose commit the database has lost. A recorded event
            also appears as ``DIRECT`` once the cleanup has deleted its outbox row.
    """

    event_id: uuid.UUID
    stream_key: str
    stream_entry_id: str
    channel: str
    sequence: int | None
    event_type: str
    schema_version: int
    correlation_id: str | None
    causation_id: str | None
    created_at: datetime
    payload: bytes
    status: str = "DIRECT"


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One line in an event's timeline.

    ``tone`` is ``next`` if the step hasn't happened yet. ``other`` is a related event that the text mentions.
    """

    at: datetime
    text: str
    tone: Tone = ""
    other: OutboxRecord | DirectEvent | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class EventHistory:
    """Everything that is known about how an event was published and handled.

    Attributes:
        record: The event's outbox row, or a ``DirectEvent`` if it has none.
        entry: Whether Redis still has the event: ``present``, ``absent``, ``trimmed`` (deleted because of its age) or
            ``unreachable`` (Redis is unavailable). None if the event is unpublished or its entry ID is unknown.
        waiting_behind: The number of later unpublished events in the same channel, or 0 once this event has been
            published or discarded.
        audit: The actions that operators took on the event, oldest first.
        failures: The failed attempts to publish or handle the event.
        deliveries: Each consumer's outcome for the event.
        caused: The events whose ``causation_id`` is this event's ID.
        complete: False if the search stopped early, in which case ``caused`` may be incomplete.
        undone: Non-empty if the database lost a commit that recorded this event. If the event is also in the outbox, it
            was recorded again afterward.
        audit_complete: False if older actions may be missing from ``audit``.
    """

    record: OutboxRecord | DirectEvent
    entry: str | None
    waiting_behind: int
    audit: list[AuditEntry]
    failures: list[Retry]
    deliveries: list[Delivered]
    caused: list[OutboxRecord | DirectEvent]
    complete: bool
    undone: list[UndoneEvent] = dataclasses.field(default_factory=list)
    audit_complete: bool = True
    _replayed: list[ConsumerDeadLetter] = dataclasses.field(default_factory=list, repr=False, compare=False)

    def steps(self) -> list[Step]:
        """Return the history as steps in chronological order."""
        steps = [*_publishing(self.record), *(step for failure in self.failures for step in _attempts(failure))]
        steps += [Step(each.at, f"{_ACTIONS.get(each.action, each.action)} by {each.actor}") for each in self.audit]
        steps += [
            Step(each.found_at, f"The database lost its commit, so it became undone event {each.id}", "bad")
            for each in self.undone
        ]
        for each in self.deliveries:
            what, tone = _OUTCOMES.get(each.outcome, (each.outcome, ""))
            reason = f": {each.reason}" if each.reason else ""
            steps.append(Step(each.at, f"{each.consumer} {what}{reason}", tone))
        steps += [step for letter in self._replayed for step in _replay(letter)]
        steps += [
            Step(each.created_at, f"Caused {each.event_type} in {each.channel}", "", each) for each in self.caused
        ]
        return sorted(steps, key=lambda step: (step.tone == "next", step.at))


def direct_event(stream_key: str, entry: Entry) -> DirectEvent | None:
    """Decode a stream entry, or return None if it isn't an event."""
    try:
        event_id = uuid.UUID(entry.event_id)
        at = added_at(entry.id)
    except (ValueError, OverflowError):
        return None
    return DirectEvent(
        event_id=event_id,
        stream_key=stream_key,
        stream_entry_id=entry.id,
        channel=entry.channel,
        sequence=entry.sequence,
        event_type=entry.type,
        schema_version=entry.schema_version,
        correlation_id=entry.correlation_id,
        causation_id=entry.causation_id,
        created_at=at,
        payload=entry.data,
    )


def as_sent(undone: UndoneEvent) -> DirectEvent:
    """Convert an undone event to a ``DirectEvent`` that describes its original stream entry."""
    return DirectEvent(
        event_id=undone.event_id,
        stream_key=undone.stream_key,
        stream_entry_id=undone.entry_id,
        channel=undone.channel,
        sequence=undone.sequence,
        event_type=undone.event_type,
        schema_version=undone.schema_version,
        correlation_id=undone.correlation_id,
        causation_id=undone.causation_id,
        created_at=added_at(undone.entry_id),
        payload=undone.payload,
        status=UNDONE,
    )


def reached_redis_at(record: OutboxRecord) -> datetime:
    """Return when an event reached Redis. Use the entry ID, as the row is marked as published up to 0.5 s later."""
    at = added_at(record.stream_entry_id) if record.stream_entry_id else record.due_at
    return min(max(at, record.created_at), record.due_at)


def _publishing(record: OutboxRecord | DirectEvent) -> Iterator[Step]:
    if isinstance(record, DirectEvent):
        yield Step(record.created_at, "Added to its stream", "good")
        return
    yield Step(record.created_at, "Recorded")
    if record.status is Status.PUBLISHED:
        yield Step(reached_redis_at(record), f"Published{_PATHS.get(record.published_by, '')}", "good")
    elif record.status is Status.DEAD_LETTER:
        yield Step(record.due_at, "It is a dead letter, waiting to be replayed or discarded", "next")
    elif record.status is Status.PENDING:
        if record.last_error and not record.retry_count:
            yield Step(record.created_at, f"The last error was: {record.last_error}")
        if record.due_at <= PARKED_UNTIL:
            yield Step(
                record.created_at, "It is held up by a pause, a broken shard or a dead letter; see the overview", "next"
            )
        else:
            yield Step(record.due_at, "The poller may publish it", "next")


def _replay(letter: ConsumerDeadLetter) -> Iterator[Step]:
    if (letter.last_error or "").startswith(REPLAY_DECLINED):
        yield _decline(letter)
    elif letter.overtaken and letter.status == Status.DEAD_LETTER:
        yield Step(letter.updated_at, f"The dead letter is overtaken: {letter.consumer} has applied a later event")
    if letter.status == Status.PENDING:
        yield Step(letter.updated_at, f"The replay is waiting for {letter.consumer}", "next")


def _decline(letter: ConsumerDeadLetter) -> Step:
    # Any later operator action overwrites updated_at, so the time at which the replay was declined is then unknown.
    what = "declined the replay" if letter.status == Status.DEAD_LETTER else "had declined an earlier replay"
    return Step(letter.updated_at, f"{letter.consumer} {what}, because it had handled a later event")


def _attempts(failure: Retry) -> Iterator[Step]:
    first = failure.attempts - len(failure.attempt_times) + 1
    for number, at in enumerate(failure.attempt_times, first):
        yield Step(at, f"{failure.consumer or 'Publishing'} failed, attempt {number}", "bad")
    if failure.status == RETRYING and failure.consumer:
        yield Step(failure.next_at, f"{failure.consumer} tries again", "next")

"""Decide which claimed events can be published now without breaking the order of their channels.

An event can be sent once its predecessor (``prev_sequence``) has been published, discarded or deleted. Under the
``skip`` policy, the predecessor may also be a dead letter. Claiming an event isn't enough, because another poller may
have claimed its predecessor.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import StrEnum
from typing import Literal

from zzol_relay.base.database.row_status import SETTLED, Status
from zzol_relay.base.events.event import Event

DeadLetterPolicy = Literal["skip", "block"]
ChannelPosition = tuple[str, int | None]
"""A channel and a sequence number, which is None for unordered events."""


class Mode(StrEnum):
    """How ``publish.lua`` checks the order of an event."""

    NEXT = "next"
    """Publish only if the event's predecessor is the last event that Redis added to the channel."""
    HEAD = "head"
    """The database has confirmed that no earlier event in the channel is waiting.

    Publish if the channel's last sequence number in Redis is at least ``min_last_sequence`` and lower than the
    event's own.
    """
    REPLAY = "replay"
    """An operator is replaying the event, so it only has to follow its ``earlier_replay``."""
    RESTORE = "restore"
    """Add an event that Redis has lost, without changing the channel's last sequence number.

    The event only counts as a duplicate if its deduplication key points to an entry that still exists or was trimmed.
    """
    ONCE = "once"
    """Add a direct event unless it is a duplicate, without changing the channel's last sequence number."""
    UNORDERED = "unordered"
    """The event's channel has no key, so its events are unordered."""


@dataclasses.dataclass(slots=True)
class OutgoingEvent:
    """An outbox row that is being sent to Redis."""

    id: int
    """The row's primary key."""
    event: Event
    data: bytes | None
    """The payload, or None if it is too large to be read with the row."""
    stream_key: str
    """The Redis key of the event's shard."""
    prev_sequence: int | None = None
    """The sequence number of the previous event in the channel."""
    retry_count: int = 0
    """How many attempts have failed."""
    replays: int = 0
    """How many times an operator has replayed the event."""
    size: int = 0
    """The payload's size in bytes."""
    age: float = 0.0
    """Seconds since the row was created. Only set for claimed rows."""
    recorded_at: float = 0.0
    """When the event was recorded, as a ``time.monotonic()`` value. Only set for newly recorded events."""
    mode: Mode = Mode.UNORDERED
    """How Redis checks the order."""
    epoch: str = ""
    """The shard's epoch when ``mode`` was chosen."""
    min_last_sequence: int = 0
    """In HEAD mode, the sequence number that the channel must already have reached in Redis."""
    awaited_replay: int | None = None
    """For a replay whose own predecessor is finished, the sequence number of an earlier replay that takes its place."""
    earlier_replay: OutgoingEvent | None = None
    """In REPLAY mode, the predecessor, if it is replayed in the same batch. Redis must have accepted it."""
    former_entry_ids: str = ""
    """Space-separated IDs of this event's earlier entries that Redis has lost, newest first."""
    setback_at_rejection: int | None = None
    """Set when Redis rejects the sequence number as already used.

    The value is the time of the last lossy database failover known to the shard, or 0 if there is none.
    """

    @property
    def event_id(self) -> uuid.UUID:
        assert self.event.event_id is not None
        return self.event.event_id

    @property
    def position(self) -> ChannelPosition:
        return (self.event.channel, self.event.sequence)

    @property
    def previous_position(self) -> ChannelPosition:
        """The position of the event's predecessor in the channel."""
        return (self.event.channel, self.awaited_replay or self.prev_sequence)


@dataclasses.dataclass(frozen=True, slots=True)
class BatchPlan:
    """What to do with the rows that a poller has locked.

    - ``send``: rows to publish, in order, each with its mode.
    - ``wait``: rows whose predecessors are unpublished. They are postponed briefly so that they don't fill every claim.
    - ``leave``: rows left for a later batch.
    """

    send: tuple[tuple[OutgoingEvent, Mode], ...]
    wait: tuple[OutgoingEvent, ...]
    leave: tuple[OutgoingEvent, ...]


def channel_order(row: OutgoingEvent) -> tuple[str, int]:
    """Return a sort key that groups rows by channel, in sequence order."""
    return (row.event.channel, row.event.sequence or 0)


def predecessor_done(status: Status | None, policy: DeadLetterPolicy) -> bool:
    """Return whether a predecessor with this status lets the next event be sent. None means it has no row."""
    if status is None or status in SETTLED:
        return True
    return status is Status.DEAD_LETTER and policy == "skip"


def plan_batch(
    rows: Sequence[OutgoingEvent],
    predecessors: Mapping[int, Status],
    policy: DeadLetterPolicy,
    *,
    max_bytes: int,
    limit: Callable[[int], int],
    in_flight: Collection[ChannelPosition] = (),
    probably_sent: Collection[ChannelPosition] = (),
) -> BatchPlan:
    """Choose which of the locked ``rows``, given in claim order (``due_at, id``), to publish now.

    All events in a batch have the same number of failed attempts. A batch is limited to ``limit(attempts)`` events (see
    ``batch_limit``) and ``max_bytes``, although its first event may exceed the size limit.

    ``predecessors`` maps each row ID to the status of that row's predecessor. Read the statuses after locking the rows,
    or they may be stale.

    ``in_flight`` holds the positions of the batch that this poller is still sending. Their successors can be sent, but
    a batch of retries must wait: if either batch crashed the process, both would be charged a failed attempt.

    ``probably_sent`` holds positions that other processes have probably sent but haven't marked yet. Their successors
    can also be sent.
    """
    unconfirmed = {*in_flight, *probably_sent}
    positions = {row.position: row.id for row in rows}
    modes: dict[int, Mode] = {}
    follows: dict[int, int] = {}
    wait: list[OutgoingEvent] = []
    leave: list[OutgoingEvent] = []
    ready: list[OutgoingEvent] = []
    for row in sorted(rows, key=channel_order):
        mode = _mode(row, predecessors.get(row.id), policy, unconfirmed)
        before = positions.get(row.previous_position)
        if mode is None and before in modes and (mode := _mode_behind(row, modes[before], policy)):
            follows[row.id] = before
        if mode is not None:
            modes[row.id] = mode
            ready.append(row)
        elif before in modes:
            # Only one of the two is a replay. This row can be sent right after it, so it needs no delay.
            leave.append(row)
        else:
            wait.append(row)
    if not ready:
        return BatchPlan((), tuple(wait), ())

    attempts = next(row.retry_count for row in rows if row.id in modes and row.id not in follows)
    if attempts and in_flight:
        return BatchPlan((), tuple(wait), (*ready, *leave))
    max_rows = limit(attempts)
    send: list[tuple[OutgoingEvent, Mode]] = []
    left: set[int] = set()
    size = 0
    for row in ready:
        full = len(send) == max_rows or (send and size + row.size > max_bytes)
        if full or row.retry_count != attempts or follows.get(row.id) in left:
            leave.append(row)
            left.add(row.id)
        else:
            send.append((row, modes[row.id]))
            size += row.size
    return BatchPlan(tuple(send), tuple(wait), tuple(leave))


def _mode_behind(row: OutgoingEvent, before: Mode, policy: DeadLetterPolicy) -> Mode | None:
    """Return the mode in which the row can follow its predecessor in the same batch, if there is one."""
    if row.replays and policy == "skip" and not row.former_entry_ids:
        return Mode.REPLAY if before is Mode.REPLAY else None
    return Mode.NEXT if before in (Mode.HEAD, Mode.NEXT) else None


def _mode(
    row: OutgoingEvent, predecessor: Status | None, policy: DeadLetterPolicy, unconfirmed: Collection[ChannelPosition]
) -> Mode | None:
    """Return the row's publish mode, or None if the row must wait or follow its predecessor in the same batch."""
    if row.replays and policy == "skip":
        return Mode.REPLAY if predecessor_done(predecessor, policy) else None
    if not row.event.ordered:
        return Mode.UNORDERED
    if row.previous_position in unconfirmed:
        return Mode.NEXT
    return Mode.HEAD if predecessor_done(predecessor, policy) else None

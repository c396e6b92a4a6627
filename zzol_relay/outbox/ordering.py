"""Decides which claimed events may be published now, so that each channel stays in order.

An event may be sent when the event before it in its channel (``prev_sequence``) is published, discarded, deleted, or,
with the policy ``skip``, a dead letter. Having claimed an event proves nothing, because another poller may have
claimed its predecessor.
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
"""A channel and a sequence. Unordered events have no sequence."""


class Mode(StrEnum):
    """How ``publish.lua`` checks the order of an event."""

    NEXT = "next"
    """Publish if the event before it was the last one published in its channel."""
    HEAD = "head"
    """Publish if Redis has the channel up to ``follows``, and no later event. The database has proven that no earlier
    one waits."""
    REPLAY = "replay"
    """An operator sends the event again. It need not be in order."""
    RESTORE = "restore"
    """Redis has lost the event. Add it again, even if Redis remembers its id, unless that entry is there or was
    trimmed. Leave the channel's last sequence alone."""
    ONCE = "once"
    """A direct event. Add it unless Redis remembers its id, and leave the channel's last sequence alone."""
    UNORDERED = "unordered"
    """The event's channel has no key, and so no order."""


@dataclasses.dataclass(slots=True)
class OutgoingEvent:
    """An outbox row that is being sent to Redis."""

    id: int
    """The row's primary key."""
    event: Event
    data: bytes | None
    """The payload, or None if it is too large to be read with the row."""
    stream_key: str
    """The Redis key of its shard."""
    prev_sequence: int | None = None
    """The sequence of the event before it in its channel."""
    retry_count: int = 0
    """How many attempts have failed."""
    replays: int = 0
    """How often an operator has replayed it."""
    size: int = 0
    """The payload's size in bytes."""
    age: float = 0.0
    """For a claimed row: the seconds since it was created."""
    recorded_at: float = 0.0
    """For a row that this process has just recorded: a time of ``time.monotonic()``."""
    mode: Mode = Mode.UNORDERED
    """How Redis checks the order."""
    epoch: str = ""
    """The state of Redis in which ``mode`` was decided."""
    follows: int = 0
    """In the mode HEAD, Redis must have the channel up to this sequence."""
    former_entry_ids: str = ""
    """The entries of this event that Redis has lost, the newest first, with spaces between them."""
    refused_in: int | None = None
    """Set if Redis has seen its sequence already: to the time of the last lossy failover of the database that the
    shard knows of, or 0."""

    @property
    def event_id(self) -> uuid.UUID:
        assert self.event.event_id is not None
        return self.event.event_id

    @property
    def position(self) -> ChannelPosition:
        return (self.event.channel, self.event.sequence)

    @property
    def previous_position(self) -> ChannelPosition:
        """The position of its predecessor in the channel."""
        return (self.event.channel, self.prev_sequence)


@dataclasses.dataclass(frozen=True, slots=True)
class BatchPlan:
    """What to do with the rows that a poller has locked.

    ``send``: publish these in this order and with these modes. ``wait``: the event before them is not published. They
    get a short delay, because they would otherwise fill every claim. ``leave``: they are for a later batch.
    """

    send: tuple[tuple[OutgoingEvent, Mode], ...]
    wait: tuple[OutgoingEvent, ...]
    leave: tuple[OutgoingEvent, ...]


def channel_order(row: OutgoingEvent) -> tuple[str, int]:
    """Sort key: rows of one channel together, in sequence order."""
    return (row.event.channel, row.event.sequence or 0)


def predecessor_done(status: Status | None, policy: DeadLetterPolicy) -> bool:
    """Whether an event may go, by the status of the event before it (``None``: deleted, or there was none)."""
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
    """Choose which of the locked ``rows`` to publish now. They are in claim order (``due_at, id``).

    ``predecessors`` maps the id of a row to the status of the row before it. Read it after the rows were locked, or it
    may be out of date. All events of a batch have failed equally often, and there are at most ``limit(attempts)`` of
    them (see ``batch_limit``). The batch ends at ``max_bytes``, but holds at least one event.

    ``in_flight`` are the positions of the batch that the same poller is still sending. Its successors may go. But
    if the oldest event has failed before, this batch must wait: it may crash the process, or the other batch may, and
    each would cost the events of the other an attempt.

    ``probably_sent`` are positions that other processes have yet to mark. Their successors may be sent too.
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
        if mode is None and before is not None and modes.get(before) in (Mode.HEAD, Mode.NEXT):
            mode = Mode.NEXT
            follows[row.id] = before
        if mode is not None:
            modes[row.id] = mode
            ready.append(row)
        elif before in modes:
            # It follows a replay, and goes as soon as that is done.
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


def _mode(
    row: OutgoingEvent, predecessor: Status | None, policy: DeadLetterPolicy, unconfirmed: Collection[ChannelPosition]
) -> Mode | None:
    """The mode to publish a row in, or None if nothing outside its batch proves its order."""
    if row.replays and policy == "skip":
        # If Redis has lost a replay, it comes back after the events that were before it.
        return None if row.former_entry_ids and not predecessor_done(predecessor, policy) else Mode.REPLAY
    if not row.event.ordered:
        return Mode.UNORDERED
    if row.previous_position in unconfirmed:
        return Mode.NEXT
    return Mode.HEAD if predecessor_done(predecessor, policy) else None

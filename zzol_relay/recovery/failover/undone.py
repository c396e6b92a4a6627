"""Decides whether the database has lost the commit of an entry that is in Redis. Pure functions."""

from __future__ import annotations

import dataclasses
import heapq
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import datetime, timedelta
from enum import Enum, auto
from typing import NamedTuple, TypeVar

from zzol_relay.base.database.row_status import Status
from zzol_relay.base.events.entry_ids import added_at, entry_order
from zzol_relay.base.events.inbound_event import InboundEvent

T = TypeVar("T")

REUSED = "reusedsequence"
"""The field of an entry whose sequence an undone event may have had. ``publish.lua`` adds it."""
_MAX_CLOCK_SKEW = timedelta(milliseconds=100)


@dataclasses.dataclass(frozen=True, slots=True)
class SentEntry:
    """A recorded event in its stream. ``is_in_order`` is false if it has no sequence, or an operator has sent it."""

    event: InboundEvent
    is_in_order: bool
    is_reused: bool = False
    """It has the field ``REUSED``, so it was sent after a worker had handled a lossy failover."""


class RecordedRow(NamedTuple):
    """The row of the outbox that has an entry's event id."""

    id: int
    channel: str
    sequence: int | None
    occurred_at: datetime
    status: Status
    created_at: datetime
    replays: int = 0

    @property
    def is_sent_in_order(self) -> bool:
        """False if later events of its channel may have gone on without it."""
        return not self.replays and self.status not in (Status.DEAD_LETTER, Status.DISCARDED)

    def is_row_of(self, event: InboundEvent) -> bool:
        """False if the event was recorded again with the same id, as a scheduled one is after a restore."""
        assert event.occurred_at is not None
        sent = (event.channel, event.sequence, event.occurred_at.replace(tzinfo=None))
        return (self.channel, self.sequence, self.occurred_at) == sent


class ChannelFacts(NamedTuple):
    """What the database says about the sequence of an entry without a row.

    ``last`` is the channel's counter, None if it has none. ``next_follows`` is the ``prev_sequence`` of the first row
    that has this sequence or a higher one, None if there is no such row.
    """

    last: int | None
    next_follows: int | None


def is_lost(sequence: int | None, channel: ChannelFacts, *, may_be_cleaned_up: bool) -> bool:
    """Whether the commit of an entry without a row was lost. Otherwise its row was deleted later.

    For example, the entry has the sequence 5. Its commit was lost if the counter is at 4, or if the next row follows 4:
    that row has taken its position. If the next row follows 5, the database knows of the event.
    """
    if sequence is None or channel.last is None:
        return not may_be_cleaned_up
    if channel.last < sequence:
        return True
    return channel.next_follows is not None and channel.next_follows < sequence


def is_listed(entry_id: str, listed: Collection[str], *, has_row: bool) -> bool:
    """Whether this entry is among those of its event that are ``listed``.

    A reshard may turn the entry 1700-2 into 1700-5. But if the event has a row, 1700-5 may be the entry that
    has replaced the listed one: while Redis's clock is set back, its milliseconds stand still.
    """
    if has_row:
        return entry_id in listed
    milliseconds = entry_order(entry_id)[0]
    return any(entry_order(each)[0] == milliseconds for each in listed)


def seems_recorded_again(entry_id: str, row_created_at: datetime) -> bool:
    """Whether the row is younger than its entry. That compares the clocks of two servers, so it proves no setback.

    The database has lost a scheduled event, and has recorded it again with the same sequence and time. Its entry stays
    valid. But a client that has loaded its state in between lacks the event, and reads on after that entry.
    """
    return row_created_at > added_at(entry_id) + _MAX_CLOCK_SKEW


class Verdict(Enum):
    """What a lossy failover means for an entry."""

    SURVIVED = auto()
    UNMARKED = auto()
    """It has survived, but its row does not say that it was sent."""
    UNDONE = auto()
    REPLACED = auto()
    """Its event has a row, and has to be sent again: the entry comes after an undone one of its channel."""


def verdict_of(entry: SentEntry, row: RecordedRow | None, *, was_lost: bool, follows_undone: bool) -> Verdict:
    """Classify an entry. ``was_lost`` is the result of ``is_lost`` for an entry without a row."""
    is_out_of_order = follows_undone and entry.is_in_order
    if row is None:
        return Verdict.UNDONE if was_lost or is_out_of_order else Verdict.SURVIVED
    if not row.is_row_of(entry.event):
        return Verdict.UNDONE
    if is_out_of_order:
        return Verdict.REPLACED
    return Verdict.UNMARKED if row.status in (Status.PENDING, Status.IN_PROGRESS) else Verdict.SURVIVED


class BrokenChannels:
    """Tracks the channels in which the next entry follows an undone one, while a shard is read in order.

    For example, Redis has the undone 4 and 5. A 6 after them is out of order. But a reused 4 is in order, and so is all
    that follows it: a worker had handled that failover, and a second failover has lost its list. The exception is a 7,
    unless the 6 was sent again before it.

    Entries that are listed already break no channel, unless that lossy failover ``was_interrupted``. If another
    failover has interrupted it, the shard has stayed open for the events of the newest primary, and a 6 may have
    slipped in since. A listed 6 must still come again before the 7, because a failover can lose half of the list.
    """

    def __init__(self, *, was_interrupted: bool = False) -> None:
        self._was_interrupted = was_interrupted
        self._reached: dict[str, int] = {}
        self._owed: dict[str, list[int]] = {}
        """Heaps of the sequences that were added out of order, and have not been sent again in order."""

    def copy(self) -> BrokenChannels:
        copied = BrokenChannels(was_interrupted=self._was_interrupted)
        copied._reached = self._reached.copy()
        copied._owed = {channel: owed.copy() for channel, owed in self._owed.items()}
        return copied

    def follows_undone(self, entry: SentEntry) -> bool:
        channel = entry.event.channel
        sequence = entry.event.sequence
        if sequence is None:
            return False
        owed = self._owed.get(channel)
        if owed and sequence > owed[0]:
            return True
        reached = self._reached.get(channel)
        if reached is None:
            return False
        begins_anew = entry.is_reused and sequence <= reached
        return not begins_anew

    def track_listed(self, entry: SentEntry, *, is_sent_again: bool) -> None:
        if is_sent_again and entry.is_in_order and entry.event.sequence is not None:
            heapq.heappush(self._owed.setdefault(entry.event.channel, []), entry.event.sequence)
        if self._was_interrupted:
            self.track(entry, Verdict.UNDONE)

    def track(self, entry: SentEntry, verdict: Verdict) -> None:
        channel = entry.event.channel
        sequence = entry.event.sequence
        if not entry.is_in_order or sequence is None:
            return
        if verdict is Verdict.REPLACED:
            heapq.heappush(self._owed.setdefault(channel, []), sequence)
        if verdict in (Verdict.UNDONE, Verdict.REPLACED):
            self._reached[channel] = sequence
            return
        self._reached.pop(channel, None)
        owed = self._owed.get(channel)
        while owed and owed[0] == sequence:
            heapq.heappop(owed)


def in_order_of_time(entries: Iterable[T], event_of: Callable[[T], InboundEvent], *, room: int) -> Iterator[T]:
    """Sort entries, which come in the order of their sending, by when they occurred. Each channel keeps its order.

    If a channel's event 5 occurred at 12:00:02, and its event 6 says 12:00:01, then 6 counts as 12:00:02 too. At most
    ``room`` bytes wait here, so an event that was sent after more than that of newer ones stays after some of them.
    """
    latest: dict[str, datetime] = {}
    waiting: list[tuple[datetime, int, T]] = []
    used = 0
    for number, entry in enumerate(entries):
        event = event_of(entry)
        assert event.occurred_at is not None
        at = event.occurred_at
        if event.sequence is not None:
            at = max(at, latest.get(event.channel, at))
            latest[event.channel] = at
        heapq.heappush(waiting, (at, number, entry))
        used += _size(event)
        while used > room:
            _, _, oldest = heapq.heappop(waiting)
            used -= _size(event_of(oldest))
            yield oldest
    for _, _, entry in sorted(waiting):
        yield entry


def _size(event: InboundEvent) -> int:
    """The size of the payload, plus an estimate for the other fields."""
    return len(event.raw_data) + 1000

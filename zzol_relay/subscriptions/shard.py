"""The read position in one shard. It delivers each new entry once and in order, whatever happens to Redis.

We know our position, so we resume there after a reconnect. If Redis comes back empty or older than it was, that
position means nothing. Then we read the shard again from its beginning and leave out what we have delivered before.

Each such loss begins a new epoch of the shard (``epochs.lua``), even if another process notices it first.
``reader`` queries the epoch after every read. So we report a loss before we deliver anything that came after it.
The same holds for entries that were trimmed before we read them.

An example, with entry ids as plain numbers. We have read up to 50, and a check finds a new epoch (``_enter_epoch``):

- Redis was restarted and still has 50. We resume after 50. Listeners are notified that later entries may be lost.
- Redis is a copy that ends at 40. We read from the beginning, leave out all up to 40, and deliver what is added.
- Redis is empty. We read from the beginning, and deliver what is added, even if it gets an id below 50.
- The stream has other shards now, and the entries up to 60 were moved here. We resume after 60.

Trimming is found by counting, because ids have gaps. We have ``counted`` 700 entries. Redis reports that 1,000 were
ever added and 200 are left. So the oldest 800 are trimmed, and we have missed 100.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.entry import Entry, mark_as_repeat
from zzol_relay.base.redis.epochs import EpochCause, epoch_command, loss_reason
from zzol_relay.base.redis.formats import UnknownFormatError, format_command
from zzol_relay.base.redis.info import stream_info
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.telemetry import (
    DataLossDetected,
    EntriesMissed,
    LoopFailed,
    LoopSucceeded,
    Observer,
    SubscriptionRead,
)
from zzol_relay.subscriptions.seen_events import RecentEvents, SeenEvents

_log = get_logger("zzol_relay.subscription")

Execute = Callable[[Command], Awaitable[list[Any]]]

_FIELDS = ("birth", "lost_to", "retention_ms", "shards", "moved", "moved_count", "ended")
_MAX_REMEMBERED_ENTRIES = 4096
"""Entries remembered per shard, some 150 bytes each."""
_GAP_CHECK_AFTER_SECONDS = 5.0
"""After this time without a read, or half the retention, we make sure that nothing unread was trimmed."""


@dataclasses.dataclass(frozen=True, slots=True)
class SubscriptionState:
    """The position, lag and health of one shard's reader.

    ``position``: the id of the last entry read, '' if Redis was never reached. ``lag_entries`` and ``lag_ms``: how far
    the end of the stream was ahead at the last check, at most 5 s ago (``lag_entries`` is None if unknown).
    ``silent_for``: seconds since Redis last answered. ``deaf``: this is more than ``subscription_timeout``.
    """

    stream_key: str
    position: str
    lag_entries: int | None
    lag_ms: int
    silent_for: float
    deaf: bool


@dataclasses.dataclass(frozen=True, slots=True)
class _Check:
    """A check of a shard. ``cause`` says why the epoch began: see ``EpochCause``. ``birth`` is the shard's first epoch.

    ``last`` is the id at the end of the stream. ``added`` counts all entries that the stream ever had (None if
    unknown), ``length`` those it has now, from ``first`` on. The rest are fields of the shard's hash; ``reshard.lua``
    describes those of a change of shards.
    """

    epoch: bytes = b""
    cause: str = EpochCause.NEW
    birth: bytes = b""
    last: str = "0-0"
    added: int | None = 0
    length: int = 0
    first: str = ""
    lost_to: str = ""
    retention_ms: int = 0
    shards: int = 0
    moved: str = ""
    moved_count: int | None = None
    ended: str = ""

    @classmethod
    def from_replies(cls, replies: Sequence[Any]) -> _Check:
        """Read the replies to ``LiveShard.check_commands``."""
        (epoch, _, cause), fields, info = replies[:3]
        lost_to, retention_ms, shards, moved, moved_count, ended = ((each or b"").decode() for each in fields[1:])
        stream = stream_info(info)
        return cls(
            epoch=epoch,
            cause=cause.decode(),
            birth=fields[0],
            last=stream.last,
            added=stream.added,
            length=stream.length,
            first=stream.first,
            lost_to=lost_to,
            retention_ms=int(retention_ms or 0),
            shards=int(shards or 0),
            moved=moved,
            moved_count=int(moved_count) if moved_count else None,
            ended=ended,
        )

    @property
    def layout(self) -> tuple[object, ...]:
        """Changes when ``reshard`` fills the shard, also if it does so again after a loss."""
        return self.shards, self.moved, self.moved_count

    @property
    def trimmed(self) -> int:
        return 0 if self.added is None else self.added - self.length


class DeliveredEntries:
    """Remembers which entries were delivered, for when a shard must be read again. No I/O.

    Every entry up to ``floor`` was delivered or was there before the start. Above it, the entries remembered here were
    delivered. They are remembered by id and event, because a Redis that lost its newest entries may give an id again.

    With a limit of 3, after the entries 1 to 5, the floor is 2, and 3 to 5 are remembered. Redis comes back as a copy
    that ends at 4, and gives the id 5 to another event. We leave out 1 and 2 because of the floor, and 3 and 4 because
    they have the same events as before. The new 5 is delivered.
    """

    def __init__(self, limit: int = _MAX_REMEMBERED_ENTRIES) -> None:
        self.floor = ""
        self._limit = limit
        self._marks: OrderedDict[str, object] = OrderedDict()
        self._read_again_until = ""
        self._skip_until = ""

    def start(self, position: str) -> None:
        """Begin after ``position``; nothing was delivered yet."""
        self.floor = position
        self._read_again_until = ""
        self._skip_until = ""
        self._marks.clear()

    def read_again(self, position: str, *, restored: bool, older_than: str = "") -> None:
        """The shard is now read again from its beginning. The reader had come to ``position``.

        ``restored``: the stream is an older copy of itself, so everything up to the floor is known. Otherwise it began
        empty, and whatever is not remembered is new. Entries up to ``older_than`` are skipped in any case.
        """
        self._read_again_until = max(position, self._read_again_until, older_than, key=entry_order)
        self._skip_until = max(self.floor, older_than, key=entry_order) if restored else ""

    def new(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """The entries that were not delivered yet, in order. From now on they count as delivered."""
        if self._read_again_until:
            until = entry_order(self._read_again_until)
            if entry_order(entries[0].id) > until:
                self._read_again_until = ""
            else:
                entries = [entry for entry in entries if not self._was_delivered(entry, until)]
        marks = self._marks
        for entry in entries:
            marks[entry.id] = entry.mark
        if len(marks) > self._limit + self._limit // 32:
            # Many at once, because most reads have only a few entries.
            oldest = [marks.popitem(last=False)[0] for _ in range(len(marks) - self._limit)]
            self.floor = max(self.floor, *oldest, key=entry_order)
        return entries

    def _was_delivered(self, entry: Entry, until: tuple[int, int]) -> bool:
        order = entry_order(entry.id)
        if order > until:
            return False
        if self._marks.get(entry.id) == entry.mark:
            return True
        return bool(self._skip_until) and order <= entry_order(self._skip_until)


class LiveShard:
    """Passes the new entries of each read to ``deliver``, and each loss to ``lost``. Neither may raise. A
    ``LiveReader`` talks to Redis.

    It begins at the end of the shard, or with what was added ``since`` this ``time.monotonic()``.
    """

    def __init__(
        self,
        key: str,
        deliver: Callable[[str, Sequence[Entry]], None],
        lost: Callable[[DataLossDetected | EntriesMissed], None],
        observe: Observer,
        *,
        retention: float,
        since: float | None = None,
        of_stream: RecentEvents | None = None,
    ) -> None:
        self.key = key
        self.check = _Check()
        self.counted: int | None = None
        """Of all entries ever added, how many were read or were there before the start. None if unknown."""
        self.behind = False
        """Unread entries may have grown older than the retention."""
        self.read_was_full = False
        """The last read has brought as many entries as it could, so more may wait."""
        self.has_repeats = False
        """Whether some of the entries that are being delivered are repeats."""
        self._lost = lost
        self._retention = retention
        self._begins_in_the_past = since is not None
        self.position = ""
        self.error = ""
        """Why the last attempt to read the shard failed; '' once a check has succeeded."""
        self.epoch_query: Command = ("HGET", ShardKeys(key).shard, "epoch")
        self._deliver = deliver
        self._observe = observe
        self._loop_name = f"subscription {key}"
        self._replied_at = time.monotonic()
        self._wanted_since = self._replied_at if since is None else since
        self._attempt = asyncio.Event()
        # The last entry that Redis is known to have had.
        self._acknowledged = ""
        # The epoch and birth of the shard whose entries are delivered now.
        self._epoch = b""
        self._birth = b""
        self._delivered = DeliveredEntries()
        self._seen = SeenEvents.up_to("0-0")
        self._of_stream = of_stream
        # Entries up to this id are older than our start.
        self._began = ""
        # The next entry, if its format is unknown.
        self._unreadable = ""

    @property
    def epoch(self) -> str:
        """The epoch of the entries delivered last; '' if Redis was never reached."""
        return self._epoch.decode()

    @property
    def last(self) -> str:
        """The id at the end of the stream at the last check. After a loss, some entries before it may be left out."""
        return self.check.last

    @property
    def gap_check_after(self) -> float:
        """For this many seconds after a read that reached the end, no unread entry can be trimmed."""
        own_retention = self._retention or math.inf
        stored_retention = (self.check.retention_ms or math.inf) / 1000
        return min(_GAP_CHECK_AFTER_SECONDS, own_retention / 2, stored_retention / 2)

    def state(self, read_at: float, deaf_after: float) -> SubscriptionState:
        """The reader's position and lag. ``read_at`` is when Redis last replied to a read of the shard. Thread-safe."""
        shard = self.check
        position = self.position
        counted = self.counted
        silent_for = time.monotonic() - max(read_at, self._replied_at)
        lag_entries = None
        if shard.added is not None and counted is not None:
            lag_entries = max(0, shard.added - counted)
        position_ms = entry_order(position)[0]
        lag_ms = 0
        if position_ms:
            lag_ms = max(0, entry_order(shard.last)[0] - position_ms)
        return SubscriptionState(
            stream_key=self.key,
            position=position,
            lag_entries=lag_entries,
            lag_ms=lag_ms,
            silent_for=silent_for,
            deaf=silent_for > deaf_after,
        )

    def next_attempt(self) -> Awaitable[object]:
        """Ends when the next check of the shard has succeeded or failed."""
        return self._attempt.wait()

    def check_commands(self) -> tuple[Command, ...]:
        """The commands whose replies ``checked`` takes."""
        # The script writes. So it fails on a former primary, which still answers but gets no new entries.
        commands: tuple[Command, ...] = (
            epoch_command(self.key, self._acknowledged, seen_in=self.epoch),
            ("HMGET", ShardKeys(self.key).shard, *_FIELDS),
            ("XINFO", "STREAM", self.key),
        )
        if self._unreadable:
            commands += (format_command(self.key, self._unreadable),)
        return commands

    async def checked(self, replies: Sequence[Any], execute: Execute) -> None:
        """Find our position, or find out whether it is still valid. ``execute`` sends a command to the same server."""
        self._unreadable = ""
        before = self.check
        shard = _Check.from_replies(replies)
        self.check = shard
        self._replied_at = time.monotonic()
        if not self.position:
            await self._begin(shard, execute)
        elif shard.epoch != self._epoch:
            await self._enter_epoch(shard, before, execute)
        self._report_missed(shard)
        if not shard.length:
            # All entries were trimmed, so no read would bring us to the end.
            self.position = max(self.position, shard.last, key=entry_order)
        self._end_attempt("")

    def failed(self, error: str, retry_in: float) -> None:
        """Report a failed attempt to check or read the shard."""
        self.behind = True
        self._observe(LoopFailed(self._loop_name, error, retry_in))
        self._end_attempt(error)

    def succeeded(self, seconds: float = 0.0) -> None:
        """Report a successful read, with or without entries."""
        self._observe(LoopSucceeded(self._loop_name, seconds))

    def is_in(self, epoch: bytes | None) -> bool:
        """Whether this reply to ``epoch_query`` is our epoch. If not, check the shard before you deliver more of it."""
        return epoch == self._epoch

    def may_have_gap(self, rows: int, full: int) -> bool:
        """Whether a read of so many ``rows`` must pass ``after_gap``. A read has ``full`` rows at most."""
        # Trimming by length overtakes a quick reader only if a full read is left, or the stream is shorter than that.
        length = self.check.length
        if not self.check.trimmed and self.counted is not None:
            # Nothing was trimmed at the last check, so our count is the newer figure.
            length = self.counted
        return self.behind or rows == full or length < full

    def after_gap(self, rows: Sequence[Any], info: Any) -> Sequence[Any]:
        """Report entries that were trimmed unread. Returns the rows after them. ``info`` is XINFO after the read.

        We have counted 700, the read has brought 100 rows, and 30 of them have been trimmed since. If 730 entries are
        trimmed in all, those rows explain it, and we deliver all 100. If 750 are, 20 are gone that we never saw. Then
        we report 50 as missed, and deliver the 70 rows that Redis still has.
        """
        last, added, length, first = stream_info(info)
        self.behind = False
        if added is None:
            return rows
        if self.counted is None:
            # We can begin to count only at the end of the stream.
            self.behind = rows[-1][0].decode() != last
            self.counted = None if self.behind else added - len(rows)
            return rows
        trimmed = added - length
        if trimmed <= self.counted:
            return rows
        kept = [row for row in rows if length and entry_order(row[0].decode()) >= entry_order(first)]
        trimmed_since_read = len(rows) - len(kept)
        if trimmed <= self.counted + trimmed_since_read:
            return rows
        # Rows that have been trimmed since the read count as missed, because the gap may be on either side of them.
        self._missed(trimmed - self.counted)
        self.counted = trimmed
        if not kept:
            self.position = rows[-1][0].decode()
            self.behind = True
        return kept

    def deliver(self, rows: Sequence[Any]) -> bool:
        """Advance past the rows of a read, and deliver those that are new.

        Returns False if it has stopped before an entry of an unknown format. Check the shard then.
        """
        started = time.monotonic()
        try:
            entries = [Entry(id_.decode(), raw or ()) for id_, raw in rows]
        except UnknownFormatError as error:
            ids = [row[0].decode() for row in rows]
            readable = rows[: ids.index(error.entry_id)]
            if readable:
                self.deliver(readable)
            self._unreadable = error.entry_id
            return False
        self.position = rows[-1][0].decode()
        self._acknowledged = self.position
        if self.counted is not None:
            self.counted += len(rows)
        new = self._delivered.new(entries)
        self.has_repeats = False
        for entry in new:
            if self._seen.is_repeat(entry, by_row=True, of_stream=self._of_stream):
                mark_as_repeat(entry)
                self.has_repeats = True
        if new:
            self._deliver(self.key, new)
        self._observe(SubscriptionRead(self.key, len(new), self.position))
        self.succeeded(time.monotonic() - started)
        return True

    def _end_attempt(self, error: str) -> None:
        self.error = error
        self._attempt.set()
        self._attempt = asyncio.Event()

    def _report_missed(self, shard: _Check) -> None:
        if shard.added is None or self.counted is None:
            missed = 0
        elif self.position == shard.last:
            missed = shard.added - self.counted
        else:
            # The oldest entries are trimmed first. Those that we had not read yet are missed.
            missed = shard.added - shard.length - self.counted
        if missed > 0:
            self._missed(missed)
        if self.position == shard.last:
            self.counted = shard.added
            self.behind = False
        elif missed > 0 and self.counted is not None:
            self.counted += missed

    def _missed(self, count: int) -> None:
        _log.error("entries were trimmed before they were read", extra={"key": self.key, "entries": count})
        self._report(EntriesMissed(self.key, count))

    def _report(self, loss: DataLossDetected | EntriesMissed) -> None:
        self._observe(loss)
        self._lost(loss)

    async def _begin(self, shard: _Check, execute: Execute) -> None:
        if self._begins_in_the_past or self.error:
            # The shard was not in use when the subscription started, or Redis was unavailable. Begin at that moment, by
            # Redis's clock.
            ((seconds, microseconds),) = await execute(("TIME",))
            waited = time.monotonic() - self._wanted_since
            now_ms = int(seconds) * 1000 + int(microseconds) // 1000
            began_ms = max(0, now_ms - round(waited * 1000))
            began = f"{began_ms}-0"
            # What a change of shards has moved here is history.
            position = max(began, shard.moved, key=entry_order)
            position = min(shard.last, position, key=entry_order)
            if position == shard.last:
                counted = shard.added
            elif position == shard.moved:
                counted = shard.moved_count
            else:
                counted = None
            self._begin_at(shard, position=position, counted=counted, began=began)
        else:
            # Redis may have lost events just before, which are still to come again.
            lost_to_ms = entry_order(shard.lost_to)[0]
            self._begin_at(shard, position=shard.last, counted=shard.added, began=f"{lost_to_ms}-0")

    def _begin_at(self, shard: _Check, *, position: str, counted: int | None, began: str = "") -> None:
        self.position = position
        self.counted = counted
        # Only the id at the end is known to be that of a real entry.
        self._acknowledged = position if position == shard.last else ""
        self.behind = position != shard.last
        self._epoch = shard.epoch
        self._birth = shard.birth
        self._delivered.start(position)
        self._began = max(position, began, key=entry_order)
        self._seen = SeenEvents.up_to(self._began)

    async def _enter_epoch(self, shard: _Check, before: _Check, execute: Execute) -> None:
        suspected_loss = DataLossDetected(self.key, loss_reason(EpochCause.RESTART))
        same_birth = shard.birth == self._birth
        was_resharded = bool(shard.moved) and shard.layout != before.layout
        if was_resharded and same_birth and entry_order(shard.moved) >= entry_order(self.position):
            # The stream has another number of shards now. All that was moved here is history.
            had_unread_entries = entry_order(self.position) < entry_order(shard.ended)
            self._begin_at(shard, position=shard.moved, counted=shard.moved_count)
            self._lost(suspected_loss)
            if had_unread_entries:
                self._missed(1)
        elif shard.cause == EpochCause.RESTART and same_birth and self._acknowledged:
            # Redis still has all that we have read. It may lack later entries, but nothing proves that.
            self._epoch = shard.epoch
            self.behind = True
            self._seen.lost(shard.lost_to)
            self._lost(suspected_loss)
        else:
            await self._read_again(shard, execute)

    async def _read_again(self, shard: _Check, execute: Execute) -> None:
        # Is the stream an older copy of itself, or did it begin empty? In an older copy, everything up to the floor is
        # known. In a new stream, nothing is. A copy may also be from before Redis was last emptied.
        same_birth = shard.birth == self._birth
        born_in_this_epoch = shard.birth == shard.epoch
        restored = same_birth or not born_in_this_epoch
        floor = self._delivered.floor
        if not restored and floor not in ("", "0-0"):
            (found,) = await execute(("XRANGE", self.key, floor, floor))
            restored = bool(found)
        unread = self._trimmed_unread(shard) if restored else shard.trimmed
        history = shard.moved
        if not same_birth:
            history = max(history, self._began, key=entry_order)
        self._delivered.read_again(self.position, restored=restored, older_than=history)
        self._seen.lost(shard.lost_to)
        self.position = "0-0"
        self._acknowledged = ""
        self.behind = True
        self._epoch = shard.epoch
        self._birth = shard.birth
        self.counted = None if shard.added is None else shard.trimmed
        loss = DataLossDetected(self.key, loss_reason(shard.cause))
        if shard.cause in (EpochCause.RESTART, EpochCause.UNDONE):
            # Nothing proves that Redis has lost entries, so only the listeners are notified.
            self._lost(loss)
        else:
            _log.warning("Redis lost entries; reading the shard again", extra={"key": self.key, "reason": loss.reason})
            self._report(loss)
        if unread > 0:
            self._missed(unread)

    def _trimmed_unread(self, shard: _Check) -> int:
        """A lower bound of the unread entries that were trimmed since the shard came back as an older copy.

        The count can hide them: we have counted 900, the copy had 500, and 600 are trimmed by now. So we look at the
        times too. The loss was at second 10, the stream now reaches from second 40 to 100, and the retention is 60 s.
        What was added between 10 and 40 is gone. We cannot know how much that was, and report 1.
        """
        unread = 0
        if shard.birth == self._birth and self.counted is not None:
            unread = max(0, shard.trimmed - self.counted)
        first_ms = entry_order(shard.first or shard.last)[0]
        last_ms = entry_order(shard.last)[0]
        lost_to_ms = entry_order(shard.lost_to)[0]
        retention_ms = shard.retention_ms or self._retention * 1000
        begins_after_loss = lost_to_ms < first_ms
        loss_is_past_retention = 0 < retention_ms < last_ms - lost_to_ms
        if shard.trimmed and begins_after_loss and loss_is_past_retention:
            return max(unread, 1)
        return unread

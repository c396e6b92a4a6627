"""Our place in one shard. It delivers each new entry once and in order, whatever happens to Redis.

We know our position, so we go on there after a reconnect. If Redis comes back empty or older than it was, that position
means nothing. Then we read the shard again from its beginning and leave out what we have delivered before.

Each such loss begins a new epoch of the shard (``detect_data_loss.lua``), even if another process notices it first.
``live_reader`` asks for the epoch after every read. So we report a loss before we deliver anything that came after it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import (
    DataLossDetected,
    EntriesMissed,
    LoopFailed,
    LoopSucceeded,
    Observer,
    SubscriptionRead,
)
from zzol_relay.streams.connection import Command
from zzol_relay.streams.entry import Entry
from zzol_relay.streams.epochs import LOSS_REASONS, epoch_command
from zzol_relay.streams.keys import ShardKeys

__all__ = ["DeliveredEntries", "LiveShard", "SubscriptionState", "stream_info"]

_log = get_logger("zzol_relay.subscription")

Ask = Callable[[Command], Awaitable[list[Any]]]

_REMEMBERED = 4096
"""Entries remembered per shard, some 150 bytes each."""


@dataclasses.dataclass(frozen=True, slots=True)
class SubscriptionState:
    """How the reader of one shard is doing.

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
    """A check of a shard. ``verdict`` is that of ``detect_data_loss.lua``. ``birth`` is the shard's first epoch.

    ``last`` is the id at the end of the stream. ``added`` counts all entries that the stream ever had (None if
    unknown), ``length`` those it has now.
    """

    epoch: bytes = b""
    verdict: str = "new"
    birth: bytes = b""
    last: str = "0-0"
    added: int | None = 0
    length: int = 0


class DeliveredEntries:
    """Remembers which entries were delivered, for when a shard must be read again. No I/O.

    Every entry up to ``floor`` was delivered or was there before the start. Above it, the entries remembered here were
    delivered. They are remembered by id and event, because a Redis that lost its newest entries may give an id again.
    """

    def __init__(self, limit: int = _REMEMBERED) -> None:
        self.floor = ""
        self._limit = limit
        self._marks: OrderedDict[str, object] = OrderedDict()
        self._read_again_until = ""
        self._skip_until = ""

    def start(self, position: str) -> None:
        """Begin behind ``position``; nothing was delivered yet."""
        self.floor, self._read_again_until, self._skip_until = position, "", ""
        self._marks.clear()

    def read_again(self, position: str, *, restored: bool) -> None:
        """The shard is now read again from its beginning. The reader had come to ``position``.

        ``restored``: the stream is an older copy of itself, so everything up to the floor is known. Otherwise it began
        empty, and whatever is not remembered is new.
        """
        self._read_again_until = max(position, self._read_again_until, key=entry_order)
        self._skip_until = self.floor if restored else ""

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
    """Passes the new entries of each read to ``deliver``, which must not raise. A ``LiveReader`` talks to Redis."""

    def __init__(self, key: str, deliver: Callable[[str, Sequence[Entry]], None], observe: Observer) -> None:
        self.key = key
        self.position = ""
        self.error = ""
        """Why the last attempt to read the shard failed; '' once a check has succeeded."""
        self.ask_epoch: Command = ("HGET", ShardKeys(key).shard, "epoch")
        self._deliver = deliver
        self._observe = observe
        self._loop_name = f"subscription {key}"
        self._wanted_since = self._answered = time.monotonic()
        self._attempt = asyncio.Event()
        self._check = _Check()
        # The last entry that Redis is known to have had.
        self._acknowledged = ""
        # The epoch and birth of the shard whose entries are delivered now.
        self._epoch = self._birth = b""
        self._delivered = DeliveredEntries()
        # Of all entries ever added, how many were read or were there before the start. None if unknown.
        self._counted: int | None = None

    @property
    def epoch(self) -> str:
        """The epoch of the entries delivered last; '' if Redis was never reached."""
        return self._epoch.decode()

    @property
    def last(self) -> str:
        """The id at the end of the stream at the last check. After a loss, some entries before it may be left out."""
        return self._check.last

    def state(self, read_at: float, deaf_after: float) -> SubscriptionState:
        """How we are doing. ``read_at`` is when Redis last answered a read of this shard. Any thread may ask."""
        shard, position, silent = self._check, self.position, time.monotonic() - max(read_at, self._answered)
        lag = None if shard.added is None or self._counted is None else max(0, shard.added - self._counted)
        behind = max(0, entry_order(shard.last)[0] - entry_order(position)[0]) if entry_order(position)[0] else 0
        return SubscriptionState(self.key, position, lag, behind, silent, silent > deaf_after)

    def next_attempt(self) -> Awaitable[object]:
        """Ends when the next check of the shard has succeeded or failed."""
        return self._attempt.wait()

    def check_commands(self) -> tuple[Command, ...]:
        """The commands whose replies ``checked`` takes."""
        # The script writes. So it fails on a former primary, which still answers but gets no new entries.
        return (
            epoch_command(self.key, self._acknowledged, seen_in=self.epoch),
            ("HGET", ShardKeys(self.key).shard, "birth"),
            ("XINFO", "STREAM", self.key),
        )

    async def checked(self, replies: Sequence[Any], ask: Ask) -> None:
        """Find our position, or find out whether it is still valid. ``ask`` sends a command to the same server."""
        (epoch, _, verdict), birth, info = replies
        shard = self._check = _Check(epoch, verdict.decode(), birth, *stream_info(info))
        self._answered = time.monotonic()
        if not self.position and self.error:
            await self._begin_in_the_past(shard, ask)
        elif not self.position:
            self._begin_at(shard)
        elif shard.epoch != self._epoch:
            await self._read_again(shard, ask)
        else:
            self._report_missed(shard)
        if not shard.length:
            # All entries were trimmed, so no read would bring us to the end.
            self.position = max(self.position, shard.last, key=entry_order)
        self._end_attempt("")

    def failed(self, error: str, retry_in: float) -> None:
        """An attempt to check or read the shard has failed."""
        self._observe(LoopFailed(self._loop_name, error, retry_in))
        self._end_attempt(error)

    def succeeded(self, seconds: float = 0.0) -> None:
        """A read has worked, with or without entries."""
        self._observe(LoopSucceeded(self._loop_name, seconds))

    def is_in(self, epoch: bytes | None) -> bool:
        """Whether this reply to ``ask_epoch`` is our epoch. If not, check the shard before you deliver more of it."""
        return epoch == self._epoch

    def deliver(self, rows: Sequence[Any]) -> None:
        """Move behind the rows of a read, and deliver those that are new."""
        started = time.monotonic()
        self.position = self._acknowledged = rows[-1][0].decode()
        if self._counted is not None:
            self._counted += len(rows)
        new = self._delivered.new([Entry(id_.decode(), raw or ()) for id_, raw in rows])
        if new:
            self._deliver(self.key, new)
        self._observe(SubscriptionRead(self.key, len(new), self.position))
        self.succeeded(time.monotonic() - started)

    def _end_attempt(self, error: str) -> None:
        self.error = error
        self._attempt.set()
        self._attempt = asyncio.Event()

    def _report_missed(self, shard: _Check) -> None:
        if shard.added is None or self._counted is None:
            missed = 0
        elif self.position == shard.last:
            missed = shard.added - self._counted
        else:
            # The oldest entries are trimmed first. Those that we had not read yet are missed.
            missed = shard.added - shard.length - self._counted
        if missed > 0:
            _log.error("entries were trimmed before they were read", extra={"key": self.key, "entries": missed})
            self._observe(EntriesMissed(self.key, missed))
        if self.position == shard.last:
            self._counted = shard.added
        elif missed > 0 and self._counted is not None:
            self._counted += missed

    async def _begin_in_the_past(self, shard: _Check, ask: Ask) -> None:
        # Redis could not be reached when the subscription started. Begin at that moment, by Redis's clock.
        ((seconds, microseconds),) = await ask(("TIME",))
        waited = time.monotonic() - self._wanted_since
        began = int(seconds) * 1000 + int(microseconds) // 1000 - round(waited * 1000)
        self._begin_at(shard)
        self.position = min(shard.last, f"{max(0, began)}-0", key=entry_order)
        self._delivered.start(self.position)
        if self.position != shard.last:
            # No entry has this id.
            self._acknowledged, self._counted = "", None

    async def _read_again(self, shard: _Check, ask: Ask) -> None:
        # Is the stream an older copy of itself, or did it begin empty? In an older copy, everything up to the floor is
        # known. In a new stream, nothing is.
        restored = shard.birth == self._birth
        floor = self._delivered.floor
        if not restored and floor not in ("", "0-0"):
            (found,) = await ask(("XRANGE", self.key, floor, floor))
            restored = bool(found)
        reason = LOSS_REASONS[shard.verdict]
        _log.error("Redis lost entries; reading the shard again", extra={"key": self.key, "reason": reason})
        self._delivered.read_again(self.position, restored=restored)
        self.position, self._acknowledged = "0-0", ""
        self._epoch, self._birth = shard.epoch, shard.birth
        self._counted = None if shard.added is None else shard.added - shard.length
        self._observe(DataLossDetected(self.key, reason))

    def _begin_at(self, shard: _Check) -> None:
        self.position = self._acknowledged = shard.last
        self._counted = shard.added
        self._epoch, self._birth = shard.epoch, shard.birth
        self._delivered.start(self.position)


def stream_info(info: Any) -> tuple[str, int | None, int]:
    """The last id of a stream, how many entries it ever had (unknown before Redis 7.0), and how many it has."""
    stream = {} if info is None else dict(zip(info[::2], info[1::2], strict=True))
    return (
        stream.get(b"last-generated-id", b"0-0").decode(),
        stream.get(b"entries-added", 0 if info is None else None),
        stream.get(b"length", 0),
    )

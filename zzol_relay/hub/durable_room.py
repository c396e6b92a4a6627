"""A room of a durable stream. Its members get every recorded event once and in order, whatever Redis brings.

An entry names the sequence before it. If that is the room's head, all members get the entry at once. Otherwise the room
skips ahead, and its members are behind, just like a client that comes back. Each of them then gets pages of the log, as
fast as it reads, until it has reached the head.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from msgspec.structs import replace

from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.events import MAX_SEQUENCE
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import HubDelivered, Observer
from zzol_relay.database.hub.channel_log import End
from zzol_relay.hub.client import Member
from zzol_relay.hub.codes import RefusedError, UnsubscribeCode, try_again
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.log_reader import LogReader
from zzol_relay.hub.publication import Publication, pushes
from zzol_relay.hub.replay_buffer import ReplayBuffer
from zzol_relay.hub.room import Room
from zzol_relay.hub.room_log import RoomLog
from zzol_relay.hub.shard import Shard
from zzol_relay.streams.entry import Entry, previous_sequence

__all__ = ["LIVE_GRACE", "DurableRoom"]

_log = get_logger("zzol_relay.hub")

LIVE_GRACE = 0.25
"""Seconds that a committed event has to come through Redis, before a room reads it from the outbox."""
_RETRY = 0.5
_LONGEST_LAG = 10.0
"""If an entry seems older than a member by more seconds, the clock of Redis was set back."""
_ENTRY_SIZE = 512
"""About so many bytes of an entry in memory are not its data."""


class DurableRoom(Room):
    """``epoch`` is that of the database. The room is removed when it changes."""

    def __init__(
        self,
        channel: str,
        shard: Shard,
        buffer: ReplayBuffer,
        reads: set[asyncio.Task[Any]],
        epoch: str,
        reader: LogReader,
        render: Callable[[Entry], Publication | None],
        limits: Limits,
        observe: Observer,
    ) -> None:
        super().__init__(channel, shard, buffer, reads)
        self.epoch = epoch
        self.reader = reader
        self.log = RoomLog(channel, buffer, reader, render, limits, shard.turns, self._spawn)
        self.opened = False
        self.head_entry = "0-0"
        """A reader of the shard has had the head at this entry; '' if that is not known."""
        self._render = render
        self._observe = observe
        self._behind: dict[Member, asyncio.Task[None]] = {}
        self._returned: dict[Member, float] = {}
        self._last_return = -math.inf
        # Entries with a sequence that may or may not be recorded, and the direct ones behind them.
        self._unsure: list[Entry] = []
        self._unsure_space = limits.max_buffered
        self._asking: asyncio.Task[None] | None = None
        self._stuck = False

    def check_not_lost(self, epoch: str = "") -> None:
        if self.removed:
            raise try_again("the stream has changed just now; try again")

    def close(self) -> None:
        super().close()
        self.log.closed = True
        if self._asking is not None:
            self._asking.cancel()

    def leave(self, member: Member) -> None:
        super().leave(member)
        self._returned.pop(member, None)
        if task := self._behind.pop(member, None):
            task.cancel()

    def note_return(self, member: Member) -> None:
        """It gets no direct event from before now. It may have had those from a hub that was further."""
        self._returned[member] = self._last_return = time.monotonic()

    # The end of the channel

    def ask_end(self) -> asyncio.Future[End]:
        return self.reader.end(self.channel, self.log.head if self.opened else None)

    async def read_end(self) -> End:
        """Raises ``BrokerUnavailableError``, or a temporary ``RefusedError``."""
        end = self.log.note(await asyncio.shield(self.ask_end()))
        self.check_not_lost()
        if not self.opened:
            self.opened = True
            self.skip_to(end.released)
        return end

    async def reach_end(self) -> None:
        """Move the head to what is committed now."""
        released = (await self.read_end()).released
        for _ in range(25):
            if self.log.head >= released:
                return
            await asyncio.sleep(LIVE_GRACE / 25)
        self.skip_to(released)

    def skip_to(self, sequence: int) -> None:
        """The members get the events up to this one from the outbox."""
        before = self.log.head
        if sequence > before and not self.removed:
            self.log.skip_to(sequence)
            self.head_entry = ""
            for member in self.members:
                if member not in self._behind:
                    self.follow(member, max(before, member.snapshot_sequence))

    # Members that are behind

    def follow(self, member: Member, position: int) -> None:
        """Send it every recorded event after ``position``."""
        if position >= self.log.head:
            member.snapshot_sequence = position
        else:
            # So ``publish`` gives it direct events only.
            member.snapshot_sequence = MAX_SEQUENCE
            self._behind[member] = self._spawn(self._catch_up(member, position))

    async def _catch_up(self, member: Member, position: int) -> None:
        client, log, hole = member.client, self.log, False
        while position < log.head and not hole:
            try:
                page = await log.after(position)
                await client.wait_for_turn(self.channel, page.size)
            except (BrokerUnavailableError, RefusedError):
                await asyncio.sleep(_RETRY)
                continue
            except Exception:
                _log.exception("a client could not catch up")
                break
            # With what has come meanwhile. Otherwise it would never reach the head of a busy room.
            page = log.in_memory(position) or page
            if page.publications:
                client.write(pushes(client.codec, member.channel_name, page.publications))
                self._observe(HubDelivered(self.shard.stream, 0, len(page.publications)))
            position, hole = page.until, page.hole is not None
        del self._behind[member]
        if position < log.head:
            member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
        else:
            member.snapshot_sequence = position

    # New entries

    def take(self, entries: Sequence[Entry]) -> None:
        """Deliver what the stream has brought for this channel."""
        known: list[tuple[Entry, int | None]] = []
        for entry in entries:
            sequence, before = _sequence_of(entry), previous_sequence(entry)
            if sequence and before is not None and 0 <= before < sequence:
                known.append((entry, before))
            elif sequence and entry.replayed:
                # It is recorded, and comes from the outbox if the room still lacks it.
                continue
            elif sequence or (self._unsure and not self._stuck):
                self._hold(entry)
            else:
                known.append((entry, None))
        self._deliver(known)

    def _deliver(self, entries: Sequence[tuple[Entry, int | None]]) -> None:
        """Each comes with the sequence before it, or with None if it is direct."""
        log = self.log
        publications: list[Publication] = []
        for entry, before in entries:
            sequence = entry.sequence or 0
            if before is None:
                if (direct := self._render(entry)) and direct.data:
                    direct = replace(direct, id="0-0", sequence=None, former="", repeat=False)
                    if self._returned and 0 < self._last_return - (at := self.shard.added_by(entry.id)) < _LONGEST_LAG:
                        self._publish(publications)
                        publications = []
                        self._publish_older(direct, at)
                    else:
                        publications.append(direct)
            elif sequence > log.head:
                publication = log.render(entry, sequence)
                unrecoverable = publication is not None and not publication.data
                if before > log.head or unrecoverable:
                    self._publish(publications)
                    publications = []
                    self.skip_to(sequence if unrecoverable else before)
                made = [publication] if publication and not unrecoverable else []
                log.append(made, sequence)
                publications += made
                self.head_entry = entry.id
        self._publish(publications)

    def _publish(self, publications: Sequence[Publication]) -> None:
        if publications:
            self._observe(HubDelivered(self.shard.stream, len(publications), self.publish(publications)))

    def _publish_older(self, direct: Publication, added_at: float) -> None:
        members = [member for member in self.members if self._returned.get(member, -math.inf) <= added_at]
        write = self.writer(len(members), direct.size)
        for member in members:
            write(member.client, pushes(member.client.codec, member.channel_name, [direct]))
        self._observe(HubDelivered(self.shard.stream, 1, len(members)))

    def _hold(self, entry: Entry) -> None:
        """Direct events may have a sequence, and older releases do not name the one before. The outbox knows.

        If too much waits, the entry is left out. A recorded event then comes from the outbox.
        """
        if self._unsure_space <= 0:
            return
        self._unsure_space -= len(entry.data) + _ENTRY_SIZE
        if self._unsure_space <= 0:
            _log.warning("too many events wait for the database; direct ones are left out", extra={"id": entry.id})
        self._unsure.append(entry)
        if self._asking is None or self._asking.done():
            self._asking = self._spawn(self._ask_outbox())

    async def _ask_outbox(self) -> None:
        while self._unsure:
            entries = list(self._unsure)
            asked = {
                entry: self.reader.predecessor(self.channel, sequence, entry.event_id)
                for entry in entries
                if (sequence := _sequence_of(entry))
            }
            if asked:
                if (await asyncio.wait(asked.values(), timeout=_RETRY))[1]:
                    self._let_direct_events_pass()
                await asyncio.wait(asked.values())
            if any(answer.exception() for answer in asked.values()):
                self._let_direct_events_pass()
                await asyncio.sleep(_RETRY)
            else:
                self._stuck = False
                self._release({entry: asked[entry].result() if entry in asked else None for entry in entries})

    def _let_direct_events_pass(self) -> None:
        self._stuck = True
        self._release(dict.fromkeys(entry for entry in self._unsure if not _sequence_of(entry)))

    def _release(self, answers: dict[Entry, int | None]) -> None:
        released = [entry for entry in self._unsure if entry in answers]
        self._unsure = [entry for entry in self._unsure if entry not in answers]
        self._unsure_space += sum([len(entry.data) + _ENTRY_SIZE for entry in released])
        self._deliver([(entry, answers[entry]) for entry in released])

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="zzol-relay-hub-read")
        self._reads.add(task)
        task.add_done_callback(self._reads.discard)
        return task


def _sequence_of(entry: Entry) -> int:
    """0 unless it has a sequence that a recorded event could have."""
    sequence = entry.sequence or 0
    return sequence if 0 < sequence <= MAX_SEQUENCE else 0

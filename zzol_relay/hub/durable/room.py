"""Deliver a durable channel's recorded events once and in order, even if Redis loses, repeats or reorders them.

Each entry carries its predecessor's sequence number. If the predecessor is the room's head, the entry is delivered
immediately. If events are missing, the room skips ahead and its members fall behind, like clients that have just
reconnected. Each member then receives pages of the *log*, the channel's history in the outbox, at its own pace until it
reaches the head.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import MAX_SEQUENCE
from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import STATE_IS_BEHIND
from zzol_relay.base.redis.entry import Entry, previous_sequence, source_of
from zzol_relay.base.telemetry import HubDelivered
from zzol_relay.hub.clients.client import Member, pushes_for
from zzol_relay.hub.durable import recovery as durable_recovery
from zzol_relay.hub.durable.direct import (
    MAX_LAG_SECONDS,
    Arrivals,
    DirectEvent,
    interleave,
    is_included,
    newest_that_fit,
)
from zzol_relay.hub.durable.log import LogPage, RoomLog
from zzol_relay.hub.rooms.positions import Moment, check_start_offset_applies
from zzol_relay.hub.rooms.publication import Publication
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.rooms.room import Room, RoomContext, WaitForTurn
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.snapshot import RecordedSnapshot, entry_when_read
from zzol_relay.hub.rooms.start import How, Joining, Start
from zzol_relay.hub.sql.channel_log import End
from zzol_relay.hub.wire.codes import RefusedError, UnsubscribeCode, try_again
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")

LIVE_GRACE_SECONDS = 0.25
"""How long a room waits for a committed event to arrive through Redis before reading it from the outbox."""
_RETRY_SECONDS = 0.5
_CATCH_UP_POLL_SECONDS = 0.02
_ENTRY_OVERHEAD_BYTES = 512
"""The approximate memory used by an entry in addition to its data."""


class _FirstState(NamedTuple):
    """The reply data for a client that isn't recovering, and the events that it includes."""

    content: Reply
    sequence: int
    """The last recorded event."""
    entry_id: str = ""
    """The last entry, or '' if the client's direct events begin when it joins."""
    number: int = 0
    """The last sequence number among direct events."""


class DurableRoom(Room):
    """A room that recovers from the outbox. It is removed when the stream's ``epoch`` in the database changes."""

    keeps_direct_events = False

    def __init__(self, channel: str, shard: HubShard, buffer: ReplayBuffer, context: RoomContext, epoch: str) -> None:
        super().__init__(channel, shard, buffer, context)
        self.epoch = epoch
        self.reader = context.reader
        self.log = RoomLog(
            channel=channel,
            buffer=buffer,
            reader=context.reader,
            render=context.render,
            limits=context.limits,
            scheduler=shard.scheduler,
            spawn=self._spawn,
        )
        self.opened = False
        self.head_entry = "0-0"
        """A Redis entry ID at or after the head event's entry, or '' if unknown."""
        self.source = ""
        """The ``source`` of the first recorded event that came through Redis."""
        self._render = context.render
        self._observe = context.observe
        self._behind: dict[Member, asyncio.Task[None]] = {}
        self._resumed_at: dict[Member, float] = {}
        self._last_resumed_at = -math.inf
        self._arrivals: dict[Member, Arrivals] = {}
        # The room has delivered no direct event after this entry ID, so a newer state needs no search in Redis.
        self._no_direct_after = shard.position
        # Each new member's ``Start.direct_until``, kept until the room delivers a later direct event.
        self._direct_until: dict[Member, str] = {}
        # Entries not yet confirmed as recorded or direct, and the direct events queued behind them to preserve order.
        self._unverified: list[Entry] = []
        self._unverified_bytes_left = context.limits.max_buffered
        self._verifying: asyncio.Task[None] | None = None
        self._verification_stalled = False

    def check_not_lost(self) -> None:
        if self.removed:
            raise try_again("the stream has changed just now; try again")

    def close(self) -> None:
        super().close()
        self.log.closed = True
        if self._verifying is not None:
            self._verifying.cancel()

    def leave(self, member: Member) -> None:
        super().leave(member)
        self._resumed_at.pop(member, None)
        self._direct_until.pop(member, None)
        task = self._behind.pop(member, None)
        if task:
            task.cancel()

    def on_loss(self) -> None:
        """Forget entry IDs, which Redis may reuse. The room stays, because the outbox has the recorded events."""
        self._forget_entry_ids()

    def move_to(self, shard: HubShard) -> None:
        self.shard.ref_count -= 1
        self.shard = shard
        shard.ref_count += 1
        self.head_entry = ""
        self._forget_entry_ids()

    def _forget_entry_ids(self) -> None:
        self._direct_until.clear()
        self._no_direct_after = ""
        # Without valid IDs, we couldn't tell when the buffered events are trimmed, and perhaps erased.
        self.log.skip_to(self.log.head)

    # Joining

    async def open(self) -> None:
        if not self.opened:
            await self.read_end()

    def moment(self) -> Moment:
        return Moment(entry=self.shard.position, head=self.log.head, head_entry=self.head_entry)

    def offset(self) -> int:
        return self.log.head

    @contextmanager
    def expecting(self, member: Member) -> Iterator[None]:
        """Collect the direct events that arrive while the member is joining."""
        self._arrivals[member] = Arrivals(self._no_direct_after or self.shard.position)
        try:
            yield
        finally:
            del self._arrivals[member]

    async def start_for(self, joining: Joining) -> Start:
        request = joining.request
        how: How = "fresh"
        first = joining.member.start_offset
        if first > self.log.last:
            check_start_offset_applies(first, self.channel, (await self.read_end()).last)
        if request.recover:
            missed = await durable_recovery.missed_since(self, request.offset, request.epoch, first)
            if isinstance(missed, LogPage):
                return await self._recovered_start(joining, missed)
            how = missed
        joining.check_can_do_without_recovery()
        state = await self._first_state(joining)
        if state.sequence < first:
            if state.content:
                _log.warning("a client's state is older than its start_offset", extra={"stream": self.shard.stream})
                raise try_again(STATE_IS_BEHIND)
            state = state._replace(sequence=first)
        if state.entry_id:
            return await self._start_after_state(joining, state, how)
        await joining.wait_for_turn(0)
        self.check_not_lost()
        return Start(
            epoch=self.epoch, offset=state.sequence, recovered=False, how=how, content={}, sequence=state.sequence
        )

    def join(self, joining: Joining, start: Start) -> None:
        member = joining.member
        self.follow(member, start.sequence)
        if start.following:
            self._observe(HubDelivered(self.shard.stream, 0, len(start.following)))
        if start.direct_until:
            self._direct_until[member] = start.direct_until
        elif joining.request.recover:
            # Note the time so that older direct events can be skipped. The client may already have received them from a
            # hub that was further ahead in the stream.
            self._last_resumed_at = time.monotonic()
            self._resumed_at[member] = self._last_resumed_at
        self.add(member)

    async def _recovered_start(self, joining: Joining, missed: LogPage) -> Start:
        """Build a ``Start`` containing the first page of missed events. The catch-up task sends the rest."""
        offset = joining.request.offset
        await joining.wait_for_turn(missed.size)
        self.check_not_lost()
        page = self.log.in_memory(offset) or missed
        return Start(
            epoch=self.epoch,
            # Clients store this offset before handling the publications. With a later offset, a disconnect in between
            # would lose those publications.
            offset=offset if page.publications else page.until,
            recovered=True,
            how=missed.source,
            content=joining.as_publications(page.publications),
            sequence=page.until,
        )

    async def _start_after_state(self, joining: Joining, state: _FirstState, how: How) -> Start:
        """Build a ``Start`` containing the client's state, and the direct events that the state lacks."""
        arrivals = self._arrivals[joining.member]
        found_none = await arrivals.extend_back(self.shard, self.key, state.entry_id)
        if found_none and self._no_direct_after == arrivals.start:
            # Spare the next client the same search.
            self._no_direct_after = state.entry_id
        state_size = len(state.content.get("data", b""))
        direct_size = sum([each.publication.size for each in arrivals.after(state.entry_id, state.number)])
        await joining.wait_for_turn(state_size + min(direct_size, self.log.max_size))
        self.check_not_lost()
        space = self.log.max_size - state_size
        client = joining.member.client
        if not client.connected:
            # Everything that a connecting client's rooms send is buffered until it has joined the last of them.
            space = min(space, self.log.max_size // 2 - client.unsent)
        direct = newest_that_fit(arrivals.after(state.entry_id, state.number), space, self.shard.stream)
        space -= sum([each.publication.size for each in direct])
        # Send the recorded events along, so that direct events don't overtake them. Leave a large backlog to the
        # catch-up task, which waits for the client: a connecting client may be joining many other rooms too.
        page = self.log.in_memory(state.sequence)
        if page is None or page.size > space // 4:
            page = LogPage(state.sequence)
        return Start(
            epoch=self.epoch,
            offset=state.sequence,
            recovered=False,
            how=how,
            content=state.content,
            following=interleave(page.publications, direct),
            sequence=page.until,
            direct_until=max(state.entry_id, arrivals.start or "0-0", key=entry_order),
        )

    async def _first_state(self, joining: Joining) -> _FirstState:
        arrivals = self._arrivals[joining.member]
        first = joining.member.start_offset
        backend_state = joining.backend_state
        if backend_state is not None and not joining.loads_own_state:
            position = await durable_recovery.position_of_backend_state(self, backend_state, first)
            # The backend was called as the collection began, so its state includes everything before that.
            entry_id = max("0-0", backend_state.at_request.entry, arrivals.start, key=entry_order)
            return _FirstState(backend_state.reply_fields, position, entry_id)
        asked = self.moment()
        reached = arrivals.reached(asked.entry)
        requested_at = time.monotonic()
        snapshot = await joining.take_snapshot()
        if snapshot is not None:
            data = joining.as_data(snapshot)
            position = await durable_recovery.position_of(self, snapshot, asked)
            number = 0 if isinstance(snapshot, RecordedSnapshot) else int(snapshot.sequence or 0)
            return _FirstState(data, position, entry_when_read(snapshot, reached, requested_at), number)
        if joining.from_the_start:
            return _FirstState({}, await durable_recovery.oldest_position(self, first))
        direct_after = joining.member.direct_after
        if joining.directive_from_start:
            return _FirstState({}, await durable_recovery.oldest_position(self, first, by_directive=True), direct_after)
        head = self.log.head
        if joining.has_directive_position:
            request = joining.request
            offset = max(request.offset, first)
            since = await durable_recovery.missed_since(self, offset, request.epoch, by_directive=True)
            if isinstance(since, LogPage):
                return _FirstState({}, offset, direct_after)
        return _FirstState({}, head, direct_after)

    # History

    async def history(
        self,
        limit: int,
        since: tuple[int, str] | None,
        reverse: bool,
        wait_for_turn: WaitForTurn,
        *,
        protobuf: bool,
        user: str,
        start_offset: int = 0,
    ) -> Reply:
        return await durable_recovery.history(
            self,
            limit=limit,
            since=since,
            reverse=reverse,
            wait_for_turn=wait_for_turn,
            max_entries=self._context.limits.replay_entries,
            protobuf=protobuf,
            user=user,
            start_offset=start_offset,
        )

    def quiet_since(self) -> None:
        """Return None, because durable positions do not depend on what Redis still has."""

    # The end of the channel

    def request_end(self) -> asyncio.Future[End]:
        return self.reader.end(self.channel, self.log.head if self.opened else None)

    async def read_end(self) -> End:
        """Read the channel's ``End``. May raise ``BrokerUnavailableError`` or a temporary ``RefusedError``."""
        end = self.log.record_end(await asyncio.shield(self.request_end()))
        self.check_not_lost()
        if not self.opened:
            self.opened = True
            self.skip_to(end.released)
        return end

    async def reach_end(self) -> None:
        """Advance the head to the last released event, first giving Redis a grace period to deliver it."""
        released = (await self.read_end()).released
        for _ in range(25):
            if self.log.head >= released:
                return
            await asyncio.sleep(LIVE_GRACE_SECONDS / 25)
        self.skip_to(released)

    async def send_last_events(self, member: Member) -> None:
        with suppress(BrokerError, RefusedError):
            await self.reach_end()
        await self._read_shard_if_possible()
        while member in self._behind:
            await asyncio.sleep(_CATCH_UP_POLL_SECONDS)

    def skip_to(self, sequence: int) -> None:
        """Advance the head to ``sequence``. The members catch up from the outbox."""
        before = self.log.head
        if sequence > before and not self.removed:
            self.log.skip_to(sequence)
            self.head_entry = ""
            for member in self.members:
                if member not in self._behind:
                    self.follow(member, max(before, member.snapshot_sequence))

    # Members that are behind

    def follow(self, member: Member, position: int) -> None:
        """Start sending the member every recorded event after ``position``."""
        if position >= self.log.head:
            member.snapshot_sequence = position
        else:
            # Make ``publish`` send this member only direct events while it catches up.
            member.snapshot_sequence = MAX_SEQUENCE
            self._behind[member] = self._spawn(self._catch_up(member, position))

    async def _catch_up(self, member: Member, position: int) -> None:
        client = member.client
        log = self.log
        hole = False
        while position < log.head and not hole:
            try:
                page = await log.after(position)
                await client.wait_for_turn(self.channel, page.size)
            except (BrokerUnavailableError, RefusedError):
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            except Exception:
                _log.exception("a client could not catch up")
                break
            # Include the events that arrived meanwhile, or the member would never reach the head of a busy room.
            page = log.in_memory(position) or page
            if page.publications:
                client.write(pushes_for(member, page.publications))
                self._observe(HubDelivered(self.shard.stream, 0, len(page.publications)))
            position = page.until
            hole = page.hole is not None
        del self._behind[member]
        if position < log.head:
            member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
        else:
            member.snapshot_sequence = position

    # New entries

    def take(self, shard: HubShard, entries: Sequence[Entry]) -> tuple[int, int]:
        """Deliver new entries. Some deliveries are deferred, so report them to telemetry directly and return zeros."""
        known: list[tuple[Entry, int | None]] = []
        for entry in entries:
            sequence = _sequence_of(entry)
            before = previous_sequence(entry)
            if sequence and before is not None and 0 <= before < sequence:
                known.append((entry, before))
                self.source = self.source or source_of(entry)
            elif sequence and entry.replayed:
                # A replayed event is always a recorded one, so the room will read it from the outbox if necessary.
                continue
            elif sequence or (self._unverified and not self._verification_stalled):
                self._hold(entry)
            else:
                known.append((entry, None))
        self._deliver(known)
        return 0, 0

    def _deliver(self, entries: Sequence[tuple[Entry, int | None]]) -> None:
        """Deliver (entry, previous sequence number) pairs. The number is None for a direct event."""
        log = self.log
        publications: list[Publication] = []
        for entry, before in entries:
            sequence = entry.sequence or 0
            if before is None:
                direct = self._render(entry)
                if direct is None or not direct.data:
                    continue
                direct = replace(direct, id="0-0", sequence=None, former="", repeat=False)
                self._no_direct_after = entry.id
                if self._arrivals:
                    self._collect(DirectEvent(entry.id, log.head, sequence, direct))
                skipped = self._members_that_have(entry.id) if self._direct_until else ()
                if self._resumed_at:
                    # Don't send a direct event to members that resumed after it was added to Redis.
                    added_at = self.shard.latest_add_time(entry.id)
                    predates_a_resume = 0 < self._last_resumed_at - added_at < MAX_LAG_SECONDS
                    if predates_a_resume:
                        resumed = [member for member, at in self._resumed_at.items() if at > added_at]
                        skipped = {*skipped, *resumed}
                if skipped:
                    self._publish(publications)
                    publications = []
                    self._publish_except(direct, skipped)
                else:
                    publications.append(direct)
            elif sequence > log.head:
                publication = log.render(entry, sequence)
                unrecoverable = publication is not None and not publication.data
                # For example, if the head is 7 and event 10 has predecessor 9, then 8 and 9 must come from the outbox.
                follows_a_gap = before > log.head
                if follows_a_gap or unrecoverable:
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

    def _collect(self, event: DirectEvent) -> None:
        for arrivals in self._arrivals.values():
            arrivals.events.append(event)

    def _members_that_have(self, entry_id: str) -> Collection[Member]:
        """Return the members whose initial state includes a new direct event, and stop tracking the others."""
        self._direct_until = {
            member: until for member, until in self._direct_until.items() if is_included(entry_id, until)
        }
        return self._direct_until.keys()

    def _publish_except(self, direct: Publication, skipped: Collection[Member]) -> None:
        members = [member for member in self.members if member not in skipped]
        write = self.writer(len(members), direct.size)
        for member in members:
            write(member.client, pushes_for(member, [direct]))
        self._observe(HubDelivered(self.shard.stream, 1, len(members)))

    def _hold(self, entry: Entry) -> None:
        """Queue an entry until the outbox confirms whether it was recorded.

        The entry alone is ambiguous: direct events can have sequence numbers too, and older releases don't include the
        predecessor. If the queue is full, the entry is dropped. A dropped recorded event is later read from the outbox.
        """
        if self._unverified_bytes_left <= 0:
            return
        self._unverified_bytes_left -= len(entry.data) + _ENTRY_OVERHEAD_BYTES
        if self._unverified_bytes_left <= 0:
            _log.warning(
                "too many events in a durable channel are waiting to be checked against the outbox; until there is"
                " space, new direct events are dropped, and recorded events are read from the outbox later",
                extra={"id": entry.id},
            )
        self._unverified.append(entry)
        if self._verifying is None or self._verifying.done():
            self._verifying = self._spawn(self._verify_with_outbox())

    async def _verify_with_outbox(self) -> None:
        while self._unverified:
            entries = list(self._unverified)
            asked: dict[Entry, asyncio.Future[int | None]] = {}
            for entry in entries:
                sequence = _sequence_of(entry)
                if sequence:
                    asked[entry] = self.reader.predecessor(self.channel, sequence, entry.event_id)
            if asked:
                _, unanswered = await asyncio.wait(asked.values(), timeout=_RETRY_SECONDS)
                if unanswered:
                    self._let_direct_events_pass()
                await asyncio.wait(asked.values())
            if any(future.exception() for future in asked.values()):
                self._let_direct_events_pass()
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                self._verification_stalled = False
                predecessors: dict[Entry, int | None] = dict.fromkeys(entries)
                predecessors |= {entry: future.result() for entry, future in asked.items()}
                self._deliver_verified(predecessors)

    def _let_direct_events_pass(self) -> None:
        self._verification_stalled = True
        self._deliver_verified(dict.fromkeys(entry for entry in self._unverified if not _sequence_of(entry)))

    def _deliver_verified(self, predecessors: dict[Entry, int | None]) -> None:
        verified = [entry for entry in self._unverified if entry in predecessors]
        self._unverified = [entry for entry in self._unverified if entry not in predecessors]
        self._unverified_bytes_left += sum([len(entry.data) + _ENTRY_OVERHEAD_BYTES for entry in verified])
        self._deliver([(entry, predecessors[entry]) for entry in verified])

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._context.reads.start(work, name="zzol-relay-hub-read")


def _sequence_of(entry: Entry) -> int:
    """Return the entry's sequence number if it is in the valid range for a recorded event, or 0 otherwise."""
    sequence = entry.sequence or 0
    return sequence if 0 < sequence <= MAX_SEQUENCE else 0

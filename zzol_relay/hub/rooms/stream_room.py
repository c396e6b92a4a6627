"""Rooms for *ordinary* streams, which serve their history from Redis rather than from the outbox.

Positions in these rooms are the shard's entry IDs, so a room closes when data loss or resharding invalidates those IDs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.hub.clients.client import Member
from zzol_relay.hub.rooms import recovery
from zzol_relay.hub.rooms.positions import Moment, check_start_offset_applies, epoch_for_client, offset_of
from zzol_relay.hub.rooms.publication import Publication
from zzol_relay.hub.rooms.recovery import Missed
from zzol_relay.hub.rooms.repairs import StateOrigin
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.rooms.room import Room, RoomContext, WaitForTurn
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.shared_read import SharedRead
from zzol_relay.hub.rooms.start import Joining, Start
from zzol_relay.hub.sql.channel_log import Range
from zzol_relay.hub.wire.codes import RefusedError, try_again
from zzol_relay.hub.wire.protocol import Reply

_log = get_logger("zzol_relay.hub")

_MIN_BACKOFF_SECONDS = 0.005
_MAX_BACKOFF_SECONDS = 0.2
_LOOKUP_TIMEOUT_SECONDS = 2.0


class StreamRoom(Room):
    keeps_direct_events = True

    def __init__(self, channel: str, shard: HubShard, buffer: ReplayBuffer, context: RoomContext) -> None:
        super().__init__(channel, shard, buffer, context)
        self.too_far: tuple[tuple[int, int], int] | None = None
        """The (entry ID, sequence number) of the last client that was too far behind to recover."""
        self.readable_since: str | None = None
        """The oldest entry ID that a full history read has reached. Later reads can't reach any further back."""
        # Use only half of the client's buffer limit for missed events, leaving space for new ones.
        self._max_missed = context.limits.max_buffered // 2
        self._collecting: dict[object, list[Publication]] = {}
        # The buffer's eviction count at the last load. The history is read again after an eviction.
        self._history_loaded_at: int | None = None
        self._history_read: SharedRead[None] | None = None

    def check_not_lost(self, epoch: str) -> None:
        """Raise a temporary ``RefusedError`` if the room was removed or ``epoch`` isn't the shard's current epoch.

        Pass the epoch that was saved before an ``await``, or the one that Redis returned with a read.
        """
        if self.removed or epoch != self.shard.epoch:
            raise try_again("entries were lost just now; try again")

    # Joining

    async def open(self) -> None:
        """Do nothing, because the room is ready as soon as its shard is open."""

    def moment(self) -> Moment:
        return Moment(entry=self.shard.position)

    def offset(self) -> int:
        return offset_of(self.shard.position or "0-0")

    async def start_for(self, joining: Joining) -> Start:
        if joining.member.start_offset:
            check_start_offset_applies(joining.member.start_offset, self.channel, None)
        epoch = self.shard.epoch
        missed = await self._missed_by(joining)
        if missed.complete:
            content: Reply = {}
            following = missed
        else:
            joining.check_can_do_without_recovery()
            content, following = await self._first_state(joining, missed)

        position = self.shard.position
        size = len(content.get("data", b"")) + sum([each.size for each in following.publications])
        with self.collect() as meanwhile:
            await joining.wait_for_turn(size)
        self.check_not_lost(epoch)
        following = recovery.continued(following, position, meanwhile, self._max_missed)

        snapshot_sequence = following.sequence if following.state is StateOrigin.SEQUENCED else None
        # If there are no events to send, give the client the newest position, which will be trimmed last.
        after = following.after if following.publications else self.shard.position
        pushed = following.publications
        if missed.complete:
            # A recovering client receives the missed events in the reply rather than as pushes.
            content = joining.as_publications(following.publications)
            pushed = ()
        return Start(
            epoch=epoch_for_client(epoch, snapshot_sequence),
            offset=offset_of(after),
            recovered=missed.complete,
            how=missed.how,
            content=content,
            following=pushed,
            sequence=following.sequence,
            state=following.state,
        )

    def join(self, joining: Joining, start: Start) -> None:
        joining.member.begin(start.state, start.sequence)
        self.add(joining.member)

    async def _missed_by(self, joining: Joining) -> Missed:
        request = joining.request
        if not request.recover:
            return Missed("fresh")
        state = StateOrigin.OWN if joining.snapshot is None else StateOrigin.UNKNOWN
        return await recovery.missed_since(self, request.offset, request.epoch, self._max_missed, state)

    async def _first_state(self, joining: Joining, missed: Missed) -> tuple[Reply, Missed]:
        """Return the initial state for a client that isn't recovering, and the events that follow that state."""
        if joining.backend_state is not None and not joining.loads_own_state:
            return joining.backend_state.reply_fields, await recovery.after_backend_state(
                self, joining.backend_state, self._max_missed
            )
        position = self.shard.position
        requested_at = time.monotonic()
        snapshot = await joining.take_snapshot()
        if snapshot is not None:
            data = joining.as_data(snapshot)
            return data, await recovery.after_snapshot(self, snapshot, position, requested_at, self._max_missed)
        if joining.from_the_start:
            # After Redis data loss, a client that starts from the beginning needs the repaired events too.
            state = StateOrigin.SEQUENCED if missed.how == "epoch" else StateOrigin.OWN
            return {}, await recovery.all_that_is_left(self, self._max_missed, state)
        if joining.directive_from_start:
            return {}, await recovery.from_start_by_server(self, self._max_missed, by_directive=True)
        if joining.has_directive_position:
            request = joining.request
            since = await recovery.missed_since(
                self, request.offset, request.epoch, self._max_missed, StateOrigin.OWN, by_directive=True
            )
            if since.complete:
                return {}, since
        return {}, Missed("fresh")

    async def next_recorded_entry(self, sequence: int, entry_id: str) -> str | None:
        """See ``ChannelLog.next_entries``. Return '' if the database doesn't answer, since joins don't depend on it."""
        try:
            async with asyncio.timeout(_LOOKUP_TIMEOUT_SECONDS):
                return await asyncio.shield(self._context.reader.next_entry(self.channel, sequence, entry_id))
        except (BrokerError, TimeoutError):
            return ""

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
        return await recovery.history(self, limit, since, reverse, wait_for_turn, protobuf=protobuf, user=user)

    async def load_history(self) -> None:
        """Backfill the replay buffer from Redis. May raise ``BrokerUnavailableError`` or ``RefusedError``."""
        if self._history_loaded_at != self.buffer.evictions:
            self._history_read = self._history_read or SharedRead(self._read_history, self._context.reads)
            await self._history_read()

    async def _read_history(self) -> None:
        until = self.buffer.start
        evictions = self.buffer.evictions
        if self._history_loaded_at != evictions:
            past = await self.shard.history(self.key, "0-0", until, partial=True)
            self.check_not_lost(past.epoch)
            self.buffer.prepend(past.since, past.items, until)
            self._history_loaded_at = evictions

    def quiet_since(self) -> str | None:
        newest = self.buffer.newest
        if self.last_hidden != "0-0":
            newest = max(newest, self.last_hidden, key=entry_order)
        return None if newest == self.shard.position else newest

    # The end of the channel

    async def reach_end(self) -> None:
        await self.shard.catch_up()
        self.check_not_lost(self.shard.epoch)

    async def send_last_events(self, member: Member) -> None:
        with suppress(BrokerError, RefusedError):
            await self._until_committed_events_are_sent(member)
        await self._read_shard_if_possible()

    async def _until_committed_events_are_sent(self, member: Member) -> None:
        """Wait until the channel's last committed event, and thus all earlier ones, are in Redis.

        Paused events are ignored.
        """
        reader = self._context.reader
        last = (await asyncio.shield(reader.end(self.channel, None))).released
        backoff = _MIN_BACKOFF_SECONDS
        while last and member.subscribed:
            found = await asyncio.shield(reader.rows(Range(self.channel, last - 1, last, rows=1, size=1)))
            if not found.rows or found.rows[0].entry_id != "0-0":
                return
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)

    # New entries

    @contextmanager
    def collect(self) -> Iterator[list[Publication]]:
        """Collect every publication that arrives during the block, even if the replay buffer can't hold them all.

        The list's growth is bounded only by the timeout of the client's command.
        """
        ticket = object()
        try:
            yield self._collecting.setdefault(ticket, [])
        finally:
            del self._collecting[ticket]

    def take(self, shard: HubShard, entries: Sequence[Entry]) -> tuple[int, int]:
        if shard is not self.shard:
            # The producer uses a different shard count. Drop the entries, since reconnecting clients wouldn't find
            # them.
            for entry in entries:
                _log.warning(
                    "an entry is in the wrong shard, so clients do not get it; check its producer's shard count",
                    extra={"key": shard.key, "id": entry.id},
                )
            return 0, 0
        render = self._context.render
        publications = []
        for entry in entries:
            publication = render(entry)
            if publication is None:
                self.last_hidden = entry.id
            elif publication.data:
                publications.append(publication)
            else:
                # The entry is unrecoverable. Close the room so that its members resubscribe and get a snapshot.
                self._context.remove(self)
                return 0, 0
        if not publications:
            return 0, 0
        deliveries = self.publish(publications)
        self.buffer.extend(publications)
        for collected in self._collecting.values():
            collected.extend(publications)
        return len(publications), deliveries

    def on_loss(self) -> None:
        self._context.remove(self)

    def move_to(self, shard: HubShard) -> None:
        self._context.remove(self)

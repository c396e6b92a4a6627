"""A room is a channel with its members on this server. New entries of the streams reach the members from here.

A publication is encoded once, and all that one read of the stream brings for a room is one write for each member,
because the system call costs most.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.errors import InvalidEventError
from zzol_relay.core.events import MAX_SEQUENCE, validate_channel
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import HubDelivered, Observer
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.codes import ErrorCode, RefusedError, UnsubscribeCode, try_again
from zzol_relay.hub.connection import Frames
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.protocol import Codec
from zzol_relay.hub.publication import Publication, Renderer, after_sequence, pushes
from zzol_relay.hub.replay_buffer import ReplayBuffer, Total
from zzol_relay.hub.shard import NotedEpoch, Shard
from zzol_relay.hub.shared_read import SharedRead
from zzol_relay.hub.turns import Turns
from zzol_relay.streams.entry import Entry
from zzol_relay.streams.keys import shard_of
from zzol_relay.streams.subscription import Feed, Loss, Subscription
from zzol_relay.streams.tasks import end_tasks

__all__ = ["Room", "Rooms"]

_log = get_logger("zzol_relay.hub")

_AT_ONCE = 2 * 1024 * 1024
"""If all members together get more bytes than this, they get them in turns."""


class Room:
    def __init__(self, channel: str, shard: Shard, buffer: ReplayBuffer, reads: set[asyncio.Task[Any]]) -> None:
        self.channel = channel
        self.key = channel.partition(":")[2]
        self.shard = shard
        self.buffer = buffer
        self.members: dict[Member, str] = {}
        """With the user that each is counted for."""
        self.visitors = 0
        """Callers that use the room without being members, such as clients that are about to join."""
        self.removed = False
        self.too_far: tuple[tuple[int, int], int] | None = None
        """The last entry and sequence from which a client had missed too much."""
        self.queued_bytes = 0
        """What each member is still to get in its turn."""
        self.last_hidden = "0-0"
        """The last entry that ``render`` left out."""
        self._collecting: dict[object, list[Publication]] = {}
        self._by_user: dict[str, list[Member]] = {}
        self._reads = reads
        # The history is read again if the buffer has given way to other rooms since.
        self._history_loaded_at: int | None = None
        self._history_read: SharedRead[None] | None = None

    @property
    def quiet_since(self) -> str:
        """The channel got no entry after this one."""
        newest = self.buffer.newest
        return newest if self.last_hidden == "0-0" else max(newest, self.last_hidden, key=entry_order)

    def add(self, member: Member) -> None:
        self.members[member] = user = member.user
        if user:
            self._by_user.setdefault(user, []).append(member)

    def discard(self, member: Member) -> None:
        if user := self.members.pop(member):
            self._by_user[user].remove(member)
            if not self._by_user[user]:
                del self._by_user[user]

    def members_of(self, user: str) -> Sequence[Member]:
        """The oldest first. Anonymous members belong to no user."""
        return self._by_user.get(user, ())

    def check_not_lost(self, epoch: str) -> None:
        """Raises a temporary ``RefusedError`` if entries were lost during a visit. Redis has answered in ``epoch``."""
        if self.removed or epoch != self.shard.epoch:
            raise try_again("entries were lost just now; try again")

    async def load_history(self) -> None:
        """Fill the buffer with what came before it. Raises ``BrokerUnavailableError`` or ``RefusedError``."""
        if self._history_loaded_at != self.buffer.given_up:
            self._history_read = self._history_read or SharedRead(self._read_history, self._reads)
            await self._history_read()

    async def _read_history(self) -> None:
        until, given_up = self.buffer.start, self.buffer.given_up
        if self._history_loaded_at != given_up:
            past = await self.shard.history(self.key, "0-0", until, partial=True)
            self.check_not_lost(past.epoch)
            self.buffer.prepend(past.since, past.items, until)
            self._history_loaded_at = given_up

    @contextmanager
    def collect(self) -> Iterator[list[Publication]]:
        """All that the room gets during the block, even if the buffer has no space. The command's timeout bounds it."""
        ticket = object()
        try:
            yield self._collecting.setdefault(ticket, [])
        finally:
            del self._collecting[ticket]

    def remember(self, publications: Sequence[Publication]) -> None:
        self.buffer.extend(publications)
        for collected in self._collecting.values():
            collected.extend(publications)

    def publish(self, publications: Sequence[Publication]) -> int:
        """Write to all members. Returns the number of deliveries."""
        if any(each.former for each in publications):
            return self._publish_repaired(publications)
        lowest = min([each.sequence or MAX_SEQUENCE for each in publications])
        encoded: dict[Codec, Frames] = {}
        write = self.writer(len(self.members), sum([each.size for each in publications]))
        for member in self.members:
            client = member.client
            if member.snapshot_sequence >= lowest:
                frames = pushes(client.codec, self.channel, after_sequence(publications, member.snapshot_sequence))
            elif client.codec in encoded:
                frames = encoded[client.codec]
            else:
                frames = encoded[client.codec] = pushes(client.codec, self.channel, publications)
            write(client, frames)
        return len(self.members) * len(publications)

    def _publish_repaired(self, publications: Sequence[Publication]) -> int:
        deliveries = 0
        write = self.writer(len(self.members), sum([each.size for each in publications]))
        for member in tuple(self.members):
            if (news := member.news(publications)) is None:
                member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
            elif news:
                write(member.client, pushes(member.client.codec, self.channel, news))
                deliveries += len(news)
        return deliveries

    def writer(self, members: int, size: int) -> Callable[[Client, Frames], None]:
        """How to write about ``size`` bytes to each of so many members: at once, or in turns if that is much."""
        if not self.queued_bytes and members * size <= _AT_ONCE:
            return _write

        def written() -> int:
            self.queued_bytes -= size
            return 0

        self.queued_bytes += size
        # By then the caller has queued the writes, and this comes behind them.
        asyncio.get_running_loop().call_soon(self.shard.turns.call, self.channel, written)
        return lambda client, frames: client.write_in_turn(self.channel, frames)


def _write(client: Client, frames: Frames) -> None:
    client.write(frames)


class Rooms:
    """The rooms of a hub. An empty room stays for ``Limits.replay_linger``, unless its place is needed."""

    def __init__(
        self, feeds: Sequence[Feed], renderer: Renderer, limits: Limits, observe: Observer, noted_epoch: NotedEpoch
    ) -> None:
        self.turns = Turns()
        self._renderer = renderer
        self._limits = limits
        self._observe = observe
        self._running = False
        self._rooms: dict[str, Room] = {}
        self._empty_since: dict[Room, float] = {}
        self._total = Total()
        self._reads: set[asyncio.Task[Any]] = set()
        self._keys = {feed.stream: feed.keys for feed in feeds}
        self._subscriptions = [
            Subscription(feed, [self._on_entries], self._on_loss, by_shard=True, on_demand=True) for feed in feeds
        ]
        self._shards = {
            key: Shard(feed.settings, limits, subscription, key, self._render, self.turns, noted_epoch)
            for feed, subscription in zip(feeds, self._subscriptions, strict=True)
            for key in feed.keys
        }

    async def start(self) -> None:
        for subscription in self._subscriptions:
            await subscription.start()
        self._running = True

    async def stop(self) -> None:
        self._running = False
        for room in self:
            self._remove(room)
        await end_tasks(tuple(self._reads))
        for subscription in self._subscriptions:
            await subscription.stop()
        for shard in self._shards.values():
            await shard.stop()

    def __iter__(self) -> Iterator[Room]:
        return iter(tuple(self._rooms.values()))

    def get(self, channel: str) -> Room | None:
        return self._rooms.get(channel)

    def members(self, channel: str) -> tuple[Member, ...]:
        room = self._rooms.get(channel)
        return () if room is None else tuple(room.members)

    def shard_of(self, channel: str) -> Shard:
        """Raises ``RefusedError`` if the hub does not serve the channel."""
        try:
            validate_channel(channel)
        except InvalidEventError:
            raise RefusedError("unknown channel: this is not a valid name", ErrorCode.UNKNOWN_CHANNEL) from None
        stream, _, key = channel.partition(":")
        if not key or stream not in self._keys:
            raise RefusedError(
                "unknown channel: write stream:key, with a stream of this hub", ErrorCode.UNKNOWN_CHANNEL
            )
        keys = self._keys[stream]
        return self._shards[keys[shard_of(channel, len(keys))]]

    @asynccontextmanager
    async def visit(self, channel: str) -> AsyncIterator[Room]:
        """Open the room if necessary, and keep it during the block. Only a loss of entries removes it meanwhile."""
        shard = self.shard_of(channel)
        if not self._running:
            raise try_again("the hub is not running")
        shard.users += 1
        try:
            await shard.open()
        finally:
            shard.users -= 1
        room = self._rooms.get(channel) or self._add(channel, shard)
        self._empty_since.pop(room, None)
        room.visitors += 1
        try:
            yield room
        finally:
            room.visitors -= 1
            self._note_if_empty(room)

    def leave(self, member: Member) -> None:
        room = self._rooms[member.channel]
        room.discard(member)
        self._note_if_empty(room)

    def remove_unused(self, now: float) -> None:
        """Remove the rooms that have been empty for long, and stop reading shards without rooms."""
        limits = self._limits
        for room, since in tuple(self._empty_since.items()):
            if now - since < limits.replay_linger and self._total.bytes < 0.9 * limits.replay_total_bytes:
                break
            self._remove(room)
        for shard in self._shards.values():
            shard.close_if_unused()

    def _add(self, channel: str, shard: Shard) -> Room:
        if len(self._rooms) >= self._limits.rooms:
            if not self._empty_since:
                raise RefusedError("the server is full", ErrorCode.LIMIT_EXCEEDED, temporary=True)
            self._remove(next(iter(self._empty_since)))
        buffer = ReplayBuffer(shard.position, self._limits, self._total)
        room = self._rooms[channel] = Room(channel, shard, buffer, self._reads)
        shard.users += 1
        return room

    def _note_if_empty(self, room: Room) -> None:
        if not room.members and not room.visitors and not room.removed:
            self._empty_since[room] = time.monotonic()

    def _remove(self, room: Room) -> None:
        """Its members subscribe again, and learn then whether they have missed something."""
        room.removed = True
        for member in tuple(room.members):
            member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
        room.buffer.clear(room.buffer.newest)
        room.shard.users -= 1
        self._empty_since.pop(room, None)
        del self._rooms[room.channel]

    def _render(self, entry: Entry) -> Publication | None:
        publication = self._renderer(entry)
        if publication is None and (room := self._rooms.get(entry.channel)):
            room.last_hidden = max(room.last_hidden, entry.id, key=entry_order)
        return publication

    def _on_entries(self, key: str, entries: Sequence[Entry]) -> None:
        shard = self._shards[key]
        by_room: dict[Room, list[Publication]] = {}
        for entry in entries:
            room = self._rooms.get(entry.channel)
            if room is None:
                continue
            if room.shard is not shard:
                # Its writer has another number of shards. A client that comes back would not find the entry.
                _log.warning("an entry is in the wrong shard", extra={"key": key, "id": entry.id})
            elif (publication := self._renderer(entry)) is None:
                room.last_hidden = entry.id
            elif publication.data:
                by_room.setdefault(room, []).append(publication)
            else:
                by_room.pop(room, None)
                self._remove(room)
        count = deliveries = 0
        for room, publications in by_room.items():
            deliveries += room.publish(publications)
            room.remember(publications)
            count += len(publications)
        if count:
            self._observe(HubDelivered(shard.stream, count, deliveries))

    def _on_loss(self, loss: Loss) -> None:
        shard = self._shards[loss.stream_key]
        shard.lost(loss)
        for room in self:
            if room.shard is shard:
                self._remove(room)

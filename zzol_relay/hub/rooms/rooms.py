"""Create and remove a hub's rooms, and route new stream entries to them."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Collection, Iterator, Sequence, Set
from contextlib import asynccontextmanager, suppress

from zzol_relay.base.background.tasks import TaskSet, end_tasks, start_task
from zzol_relay.base.batches import batched
from zzol_relay.base.errors import BrokerError, InvalidEventError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import validate_channel
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import key_among
from zzol_relay.base.telemetry import HubDelivered, Observer
from zzol_relay.hub.clients.client import Member
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.durable.room import DurableRoom
from zzol_relay.hub.durable.streams import DurableStreams
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.publication import Publication, Renderer
from zzol_relay.hub.rooms.replay_buffer import BufferUsage, ReplayBuffer
from zzol_relay.hub.rooms.room import Room, RoomContext
from zzol_relay.hub.rooms.shard import HubShard, ReadStoredEpoch
from zzol_relay.hub.rooms.stream_room import StreamRoom
from zzol_relay.hub.rules import Rulebook, not_kept
from zzol_relay.hub.scheduler import HubScheduler
from zzol_relay.hub.sql.channel_log import ChannelLog
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError, try_again, unknown_channel
from zzol_relay.subscriptions.subscription import Feed, Loss, Subscription, is_behind

_SHARD_OPEN_TIMEOUT_SECONDS = 1.0
"""How long a client of a durable stream waits for Redis before joining without it."""
_ROOMS_PER_ITERATION = 500
_LARGE_READ_ENTRIES = 100
"""After reading at least this many entries, flush them to the clients immediately.

A large read indicates slow event loop iterations, so delivery shouldn't also wait for the loop to read all new inputs.
"""


class Rooms:
    """Manages a hub's rooms. An empty room is kept for ``Limits.replay_linger``, unless the hub needs the space."""

    def __init__(
        self,
        feeds: Sequence[Feed],
        renderer: Renderer,
        limits: Limits,
        observe: Observer,
        stored_epoch: ReadStoredEpoch,
        log: ChannelLog,
        durable: Collection[str],
        rules: Rulebook,
    ) -> None:
        self.rules = rules
        self.scheduler = HubScheduler()
        self._renderer = renderer
        self._limits = limits
        self._observe = observe
        self._running = False
        self._rooms: dict[str, Room] = {}
        self._empty_since: OrderedDict[Room, float] = OrderedDict()
        self._total = BufferUsage()
        self._reads = TaskSet()
        self._read_stored_epoch = stored_epoch
        self._feeds = {feed.stream: feed for feed in feeds}
        self._subscriptions = {
            feed.stream: Subscription(
                feed, [self._on_entries], self._on_loss, batch=True, by_shard=True, on_demand=True, repeats=True,
                on_reshard=functools.partial(self._follow_layout, feed.stream),
            )
            for feed in feeds
        }  # fmt: skip
        self._keys: dict[str, Sequence[str]] = {}
        self._shards: dict[str, HubShard] = {}
        self._opening: dict[HubShard, asyncio.Task[None]] = {}
        self.shard_counts: dict[str, int] = {}
        # Leave the rest of the connection pool for publishing.
        connections = max(1, min(2, feeds[0].settings.database_pool // 2))
        reader = LogReader(log, connections, self._remove_rooms_of)
        self.durable = DurableStreams(reader, self._feeds.keys(), durable, self._remove, feeds[0].settings.source)
        self._contexts = {
            stream: RoomContext(
                # History is served from the replay buffer, so the buffer must fit Rules.history entries.
                limits=dataclasses.replace(limits, replay_entries=max(limits.replay_entries, each.history or 0)),
                render=renderer,
                reader=reader,
                observe=observe,
                reads=self._reads,
                remove=self._remove,
            )
            for stream, each in rules.by_stream.items()
        }
        for stream in self._feeds:
            self._follow_layout(stream)

    async def start(self) -> None:
        for stream, subscription in self._subscriptions.items():
            await subscription.start()
            self._follow_layout(stream)
        await self.durable.start()
        self._running = True

    async def stop(self) -> None:
        self._running = False
        for room in self:
            self._remove(room)
        await end_tasks((*self._reads, *self._opening.values()))
        await self.durable.reader.stop()
        for subscription in self._subscriptions.values():
            await subscription.stop()
        for shard in self._shards.values():
            await shard.stop()

    def __iter__(self) -> Iterator[Room]:
        return iter(tuple(self._rooms.values()))

    @property
    def occupied(self) -> int:
        """The number of rooms that are in use."""
        return len(self._rooms) - len(self._empty_since)

    def get(self, channel: str) -> Room | None:
        return self._rooms.get(channel)

    def members(self, channel: str) -> tuple[Member, ...]:
        room = self._rooms.get(channel)
        return () if room is None else tuple(room.members)

    def reader_is_behind(self) -> bool:
        return any(is_behind(subscription) for subscription in self._subscriptions.values())

    def shard_of(self, channel: str) -> HubShard:
        """Return the channel's shard. Raise ``RefusedError`` if the hub doesn't serve the channel."""
        try:
            validate_channel(channel)
        except InvalidEventError:
            raise RefusedError("unknown channel: this is not a valid name", ErrorCode.UNKNOWN_CHANNEL) from None
        stream, _, key = channel.partition(":")
        if not key or stream not in self._keys:
            raise unknown_channel()
        return self._shards[key_among(self._keys[stream], channel)]

    def filter_fields(self, stream: str, private_fields: Set[str]) -> None:
        """Filter the deployment's ``per_user`` fields from now on. If that's a change, clients resubscribe."""
        if self.rules.adopt(stream, private_fields):
            self._renderer.follow_rules()
            self._remove_rooms_of(stream)

    def check_accepts_direct(self, channel: str) -> None:
        """Raise ``RefusedError`` if the channel's stream is durable, and hasn't agreed to events that it can't keep."""
        stream = channel.partition(":")[0]
        if stream in self.durable and not self.rules.by_stream[stream].ephemeral:
            raise RefusedError(not_kept(stream), ErrorCode.NOT_AVAILABLE)

    @asynccontextmanager
    async def visit(self, channel: str, epoch: str = "") -> AsyncIterator[Room]:
        """Open the channel's room if necessary, and keep it open for the duration of the block.

        The room may still be removed if Redis loses entries or the stream changes. ``epoch`` is the last epoch known to
        the caller. May raise ``RefusedError`` or ``BrokerUnavailableError``.
        """
        shard = self.shard_of(channel)
        if not self._running:
            raise try_again("the hub is not running")
        await self.durable.confirm(shard.stream, epoch)
        await self.durable.foreign.raise_if_foreign(channel)
        durable_epoch = self.durable.epoch(shard.stream)
        shard.ref_count += 1
        try:
            if durable_epoch is None:
                await shard.open()
            elif not shard.position:
                await asyncio.wait((self._open_in_background(shard),), timeout=_SHARD_OPEN_TIMEOUT_SECONDS)
        finally:
            shard.ref_count -= 1
        if not self._running or self.durable.epoch(shard.stream) != durable_epoch:
            raise try_again("the stream has changed just now; try again")
        present = self.shard_of(channel)
        if present is not shard:
            if durable_epoch is None:
                raise try_again("the stream has changed just now; try again")
            shard = present
        room = self._rooms.get(channel) or self._add(channel, shard)
        self._empty_since.pop(room, None)
        room.ref_count += 1
        try:
            await room.open()
            yield room
        finally:
            room.ref_count -= 1
            self._mark_if_empty(room)

    def leave(self, member: Member) -> None:
        room = self._rooms[member.channel]
        room.leave(member)
        self._mark_if_empty(room)

    async def remove_unused(self, now: float) -> None:
        """Remove empty rooms that have expired or whose memory is needed, and stop reading shards without rooms."""
        limits = self._limits
        while self._empty_since:
            room, since = next(iter(self._empty_since.items()))
            may_linger = now - since < limits.replay_linger
            buffers_have_space = self._total.bytes < 0.9 * limits.replay_total_bytes
            if may_linger and buffers_have_space:
                break
            self._remove(room)
            # Spread out the work, because many rooms expire together after a mass disconnect.
            await self.scheduler.take(room.channel)
        for shard in self._shards.values():
            shard.close_if_unused()

    async def forget_trimmed(self) -> None:
        """Keep only the publications in memory that Redis still has, so that we stop serving erased events.

        That includes none from the outbox, because nothing would tell us that an old row has been overwritten.
        """
        for rooms in batched(tuple(self._rooms.values()), _ROOMS_PER_ITERATION):
            for room in rooms:
                room.buffer.drop_trimmed(room.shard.has_trimmed)
            await asyncio.sleep(0)

    def _add(self, channel: str, shard: HubShard) -> Room:
        if len(self._rooms) >= self._limits.rooms:
            if not self._empty_since:
                raise RefusedError("the server is full", ErrorCode.LIMIT_EXCEEDED, temporary=True)
            self._remove(next(iter(self._empty_since)))
        context = self._contexts[shard.stream]
        epoch = self.durable.epoch(shard.stream)
        room: Room
        if epoch is None:
            room = StreamRoom(channel, shard, ReplayBuffer(shard.position, context.limits, self._total), context)
        else:
            room = DurableRoom(channel, shard, ReplayBuffer("0-0", context.limits, self._total), context, epoch)
            self.durable.rooms[channel] = room
            if not shard.position:
                self._open_in_background(shard)
        room.history_size = self.rules.of(channel).history
        self._rooms[channel] = room
        shard.ref_count += 1
        return room

    def _open_in_background(self, shard: HubShard) -> asyncio.Task[None]:
        """Open a shard with retries. Durable rooms need Redis only for low latency, and for direct events."""

        async def keep_trying() -> None:
            while shard.ref_count:
                with suppress(BrokerError):
                    await shard.open()
                    return
                await asyncio.sleep(_SHARD_OPEN_TIMEOUT_SECONDS / 4)

        if shard not in self._opening or self._opening[shard].done():
            self._opening[shard] = start_task(keep_trying(), name="zzol-relay-hub-read")
        return self._opening[shard]

    def _mark_if_empty(self, room: Room) -> None:
        if not room.members and not room.ref_count and not room.removed:
            self._empty_since[room] = time.monotonic()

    def _remove(self, room: Room) -> None:
        room.close()
        room.shard.ref_count -= 1
        self._empty_since.pop(room, None)
        self.durable.rooms.pop(room.channel, None)
        del self._rooms[room.channel]

    def _render(self, entry: Entry) -> Publication | None:
        publication = self._renderer(entry)
        if publication is None:
            room = self._rooms.get(entry.channel)
            if room is not None:
                room.last_hidden = max(room.last_hidden, entry.id, key=entry_order)
        return publication

    def _on_entries(self, key: str, entries: Sequence[Entry]) -> None:
        self.scheduler.stall.on_redis_reached()
        shard = self._shards[key]
        by_room: dict[Room, list[Entry]] = {}
        for entry in entries:
            room = self._rooms.get(entry.channel)
            if room is not None:
                by_room.setdefault(room, []).append(entry)
        shard.update_clock(entries[-1].id)
        count = 0
        deliveries = 0
        for room, its_entries in by_room.items():
            its_count, its_deliveries = room.take(shard, its_entries)
            count += its_count
            deliveries += its_deliveries
        if count:
            self._observe(HubDelivered(shard.stream, count, deliveries))
        if len(entries) >= _LARGE_READ_ENTRIES:
            self.scheduler.run_end_steps()

    def _on_loss(self, loss: Loss) -> None:
        shard = self._shards[loss.stream_key]
        shard.lost(loss)
        self.durable.check_all_soon()
        for room in self:
            if room.shard is shard:
                room.on_loss()

    def _remove_rooms_of(self, stream: str) -> None:
        """Remove a stream's rooms, whose buffers are outdated after a change of its durable epoch or its rules."""
        for room in self:
            if room.shard.stream == stream:
                self._remove(room)

    def _follow_layout(self, stream: str) -> None:
        """Adopt the stream's current shard layout.

        If a channel now maps to a different shard, a durable room moves there. An ordinary room is closed instead,
        because its positions are only valid in the old shard.
        """
        feed = self._feeds[stream]
        keys = feed.keys
        self._keys[stream] = keys
        self.shard_counts[stream] = len(keys)
        for key in keys:
            if key not in self._shards:
                self._shards[key] = HubShard(
                    settings=feed.settings,
                    limits=self._limits,
                    subscription=self._subscriptions[stream],
                    key=key,
                    render=self._render,
                    scheduler=self.scheduler,
                    stored_epoch=self._read_stored_epoch,
                )
        for room in self:
            if room.shard.stream != stream:
                continue
            shard = self.shard_of(room.channel)
            if shard is room.shard:
                continue
            room.move_to(shard)
            if not room.removed:
                self._open_in_background(shard)
        self.durable.check_all_soon()

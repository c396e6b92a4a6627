"""A room and its members.

There are two kinds. A ``StreamRoom`` finds its history in Redis, and a ``DurableRoom`` in the outbox. The rest of the
hub uses both through ``Room``. A publication is encoded once for all members.

A *repaired* event was republished after Redis lost it; ``former`` marks it. A member's ``form`` is its encoding: codec
and channel name.
"""

from __future__ import annotations

import abc
import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import ClassVar

from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.event import MAX_SEQUENCE
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.telemetry import Observer
from zzol_relay.hub.client import Client, Member, pushes_for
from zzol_relay.hub.durable.log_reader import LogReader
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.positions import Moment
from zzol_relay.hub.rooms.publication import Publication, after_sequence, pushes
from zzol_relay.hub.rooms.replay_buffer import ReplayBuffer
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.rooms.start import Joining, Start
from zzol_relay.hub.wire.codes import UnsubscribeCode
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Reply

WaitForTurn = Callable[[str, int], Awaitable[None]]
"""Waits until a channel may write this many bytes."""
Write = Callable[[Client, Frames], None]

_MAX_IMMEDIATE_BYTES = 2 * 1024 * 1024
"""If all members together get more bytes than this, the writes are spread over several loop iterations."""
_MAX_IMMEDIATE_MEMBERS = 200
"""Writes to more members are spread too, because each costs a system call, however small the message is."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoomContext:
    """What the rooms of one stream share."""

    limits: Limits
    render: Callable[[Entry], Publication | None]
    reader: LogReader
    observe: Observer
    reads: TaskSet
    """Tasks that end with the hub."""
    remove: Callable[[Room], None]


class Room(abc.ABC):
    """Base class of both kinds of rooms. The async methods raise ``BrokerError`` or ``RefusedError``."""

    keeps_direct_events: ClassVar[bool]
    """Whether its history includes direct events."""

    def __init__(self, channel: str, shard: HubShard, buffer: ReplayBuffer, context: RoomContext) -> None:
        self.channel = channel
        self.key = channel.partition(":")[2]
        self.shard = shard
        self.buffer = buffer
        self.members: dict[Member, str] = {}
        """Each member, with the user whose connection limit it counts against."""
        self.ref_count = 0
        """Reference count of callers that use the room without being members, such as joining clients."""
        self.removed = False
        self.history_size: int | None = None
        """``Rules.history`` of its stream."""
        self.queued_bytes = 0
        """The bytes per member that wait in the scheduler."""
        self.last_hidden = "0-0"
        """The last entry that ``render`` left out."""
        self._by_user: dict[str, list[Member]] = {}
        self._context = context

    # What the two kinds do differently

    @abc.abstractmethod
    async def open(self) -> None:
        """Prepare the room for use. ``Rooms.visit`` calls this each time."""

    @abc.abstractmethod
    def moment(self) -> Moment:
        """The room's internal position (entry id and sequence), taken before a snapshot. Clients see ``offset``."""

    @abc.abstractmethod
    def offset(self) -> int:
        """The offset that a new member would get now."""

    @abc.abstractmethod
    async def start_for(self, joining: Joining) -> Start:
        """Find where a client begins, and wait for the scheduler. Then reply and call ``join`` without an ``await``."""

    @abc.abstractmethod
    def join(self, joining: Joining, start: Start) -> None:
        """Add the member. It gets every event after its start."""

    @abc.abstractmethod
    async def history(
        self,
        limit: int,
        since: tuple[int, str] | None,
        reverse: bool,
        wait_for_turn: WaitForTurn,
        *,
        protobuf: bool,
        user: str,
    ) -> Reply:
        """Up to ``limit`` past publications from ``since`` (offset, epoch), with the private data of ``user``."""

    @abc.abstractmethod
    async def reach_end(self) -> None:
        """Catch up: wait until the history has all that Redis or the outbox has now."""

    @abc.abstractmethod
    async def send_last_events(self, member: Member) -> None:
        """Wait until the member has all that is committed or published now, or cannot get it. This does not raise."""

    @abc.abstractmethod
    def take(self, shard: HubShard, entries: Sequence[Entry]) -> tuple[int, int]:
        """Dispatch new entries of this channel to the members.

        Returns the numbers of publications and deliveries that the caller must still add to the metrics.
        """

    @abc.abstractmethod
    def on_loss(self) -> None:
        """Handle a loss of entries in the room's shard."""

    @abc.abstractmethod
    def move_to(self, shard: HubShard) -> None:
        """Handle a resharding that has moved the channel to this shard."""

    @abc.abstractmethod
    def quiet_since(self) -> str | None:
        """The id of the channel's last entry, if the shard has advanced past it. None if no marker is needed.

        The hub stores a marker in Redis that the channel has had no entry since this id. Its clients can then resume
        even after that part of the shard is trimmed.
        """

    async def _read_shard_if_possible(self) -> None:
        if self.shard.position:
            with suppress(BrokerError):
                await self.shard.catch_up()

    # Members

    def add(self, member: Member) -> None:
        user = member.user
        self.members[member] = user
        if user:
            self._by_user.setdefault(user, []).append(member)

    def discard(self, member: Member) -> None:
        user = self.members.pop(member)
        if user:
            self._by_user[user].remove(member)
            if not self._by_user[user]:
                del self._by_user[user]

    def leave(self, member: Member) -> None:
        """Like ``discard``, but for good."""
        self.discard(member)

    def close(self) -> None:
        """Close the room. Its members subscribe again, and learn then whether they have missed something."""
        self.removed = True
        for member in tuple(self.members):
            member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
        self.buffer.clear(self.buffer.newest)

    def members_of(self, user: str) -> Sequence[Member]:
        """The members of a user, the oldest first. Anonymous members belong to no user."""
        return self._by_user.get(user, ())

    # Writing to members

    def publish(self, publications: Sequence[Publication]) -> int:
        """Write to all members. Returns the number of deliveries."""
        min_sequence = MAX_SEQUENCE
        size = 0
        has_shares = False
        for each in publications:
            if each.former:
                return self._publish_repaired(publications)
            if each.sequence and each.sequence < min_sequence:
                min_sequence = each.sequence
            if each.shares:
                has_shares = True
            size += each.size
        encoded: dict[int, Frames] = {}
        write = self.writer(len(self.members), size)
        broadcast_members = self._write_per_user(publications, write) if has_shares else self.members
        for member in broadcast_members:
            client = member.client
            # Of the events 7, 8 and 9, a member whose snapshot ends at 6 gets the common frames. One at 8 gets only 9.
            if member.snapshot_sequence < min_sequence:
                frames = encoded.get(member.form)
                if frames is None:
                    frames = pushes(client.codec, member.channel_name, publications)
                    encoded[member.form] = frames
                write(client, frames)
            else:
                later = after_sequence(publications, member.snapshot_sequence)
                if later:
                    write(client, pushes_for(member, later))
        return len(self.members) * len(publications)

    def _write_per_user(self, publications: Sequence[Publication], write: Write) -> Iterable[Member]:
        """Each member whose user has a share gets frames of its own. Returns the other members."""
        users = {user for each in publications for user in each.shares or ()}
        others = self.members.copy()
        for user in users:
            for member in self.members_of(user):
                del others[member]
                later = after_sequence(publications, member.snapshot_sequence)
                if later:
                    write(member.client, pushes_for(member, later))
        return others

    def _publish_repaired(self, publications: Sequence[Publication]) -> int:
        deliveries = 0
        write = self.writer(len(self.members), sum([each.size for each in publications]))
        for member in tuple(self.members):
            unseen = member.news(publications)
            if unseen is None:
                member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
            elif unseen:
                write(member.client, pushes_for(member, unseen))
                deliveries += len(unseen)
        return deliveries

    def writer(self, members: int, size: int) -> Write:
        """Choose how to write about ``size`` bytes to each member: at once, or scheduled if that is much."""
        if not self.queued_bytes:
            if members <= _MAX_IMMEDIATE_MEMBERS and members * size <= _MAX_IMMEDIATE_BYTES:
                return Client.write
            # By then the caller has queued the writes.
            asyncio.get_running_loop().call_soon(self._count_when_written)
        self.queued_bytes += size
        channel = self.channel
        return lambda client, frames: client.write_in_turn(channel, frames)

    def _count_when_written(self) -> None:
        """Enqueue a callback after the queued writes, to lower ``queued_bytes``. At most one is pending per room."""
        size = self.queued_bytes

        def written() -> int:
            self.queued_bytes -= size
            if self.queued_bytes:
                self._count_when_written()
            return 0

        if size:
            self.shard.scheduler.call(self.channel, written)

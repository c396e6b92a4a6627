"""A room is a channel with its members on this server.

A publication is encoded once for all members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.events import MAX_SEQUENCE
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.codes import UnsubscribeCode, try_again
from zzol_relay.hub.connection import Frames
from zzol_relay.hub.publication import Publication, after_sequence, pushes
from zzol_relay.hub.replay_buffer import ReplayBuffer
from zzol_relay.hub.shard import Shard
from zzol_relay.hub.shared_read import SharedRead

__all__ = ["Room"]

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
        self.history_size: int | None = None
        """``Rules.history`` of its stream."""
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

    def leave(self, member: Member) -> None:
        """Like ``discard``, but for good."""
        self.discard(member)

    def close(self) -> None:
        """Its members subscribe again, and learn then whether they have missed something."""
        self.removed = True
        for member in tuple(self.members):
            member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
        self.buffer.clear(self.buffer.newest)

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
        lowest, size = MAX_SEQUENCE, 0
        for each in publications:
            if each.former:
                return self._publish_repaired(publications)
            if each.sequence and each.sequence < lowest:
                lowest = each.sequence
            size += each.size
        encoded: dict[int, Frames] = {}
        write = self.writer(len(self.members), size)
        for member in self.members:
            client = member.client
            if member.snapshot_sequence < lowest:
                if (frames := encoded.get(member.form)) is None:
                    frames = encoded[member.form] = pushes(client.codec, member.channel_name, publications)
                write(client, frames)
            elif later := after_sequence(publications, member.snapshot_sequence):
                write(client, pushes(client.codec, member.channel_name, later))
        return len(self.members) * len(publications)

    def _publish_repaired(self, publications: Sequence[Publication]) -> int:
        deliveries = 0
        write = self.writer(len(self.members), sum([each.size for each in publications]))
        for member in tuple(self.members):
            if (news := member.news(publications)) is None:
                member.unsubscribe("insufficient state", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
            elif news:
                write(member.client, pushes(member.client.codec, member.channel_name, news))
                deliveries += len(news)
        return deliveries

    def writer(self, members: int, size: int) -> Callable[[Client, Frames], None]:
        """How to write about ``size`` bytes to each of so many members: at once, or in turns if that is much."""
        if not self.queued_bytes and members * size <= _AT_ONCE:
            return Client.write

        def written() -> int:
            self.queued_bytes -= size
            return 0

        self.queued_bytes += size
        # By then the caller has queued the writes, and this comes behind them.
        asyncio.get_running_loop().call_soon(self.shard.turns.call, self.channel, written)
        return lambda client, frames: client.write_in_turn(self.channel, frames)

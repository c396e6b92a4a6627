"""One consumer group on one shard: reading, acknowledging, and taking over entries from members that died.

asyncio. This module only talks to Redis. ``zzol_relay.consumers`` decides what happens with an entry.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import Any

from redis.exceptions import ResponseError

from zzol_relay.settings import Settings
from zzol_relay.streams import scripts
from zzol_relay.streams.connection import AsyncClient
from zzol_relay.streams.diagnostics import GroupLag, group_lag
from zzol_relay.streams.entry import Entry
from zzol_relay.streams.keys import ShardKeys

__all__ = ["Group", "GroupGone", "Received", "Trimmed", "Turn"]

_BLOCK = 1.0


class GroupGone(Exception):  # noqa: N818 - a state, not a mistake
    """The group does not exist: somebody deleted it, or Redis lost its data."""


@dataclasses.dataclass(frozen=True, slots=True)
class Received:
    """An entry that this member holds. ``entry`` is None if it was trimmed. ``deliveries`` includes this one."""

    key: str
    id: str
    entry: Entry | None
    deliveries: int = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Trimmed:
    """How many entries were dropped. ``by_time``: after how many seconds another process trims this shard, whether
    groups have read it or not; 0 if none does."""

    dropped: int
    by_time: float


@dataclasses.dataclass(frozen=True, slots=True)
class Turn:
    """``ours``: this member may read the shard now. ``due``: it is the one that should read this shard."""

    ours: bool
    due: bool


class Group:
    """The group ``name`` on the shard ``key``. ``member`` is the name under which this process reads.

    Raises ``BrokerUnavailableError`` if Redis does not answer or refuses every command.
    """

    def __init__(self, settings: Settings, key: str, name: str, start: str) -> None:
        self.key = key
        self.name = name
        self.member = ""
        self._start = start
        self._lease = round(settings.consumer_lease * 1000)
        # Waiting for entries has a connection of its own, because nothing else can use it meanwhile.
        self._waiting = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)
        self._client = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)

    async def ensure(self, start: str | None = None) -> bool:
        """Create the group at ``start`` if it does not exist. Returns whether it was missing."""
        return bool(await self._turns("create", "", 0, self.name, start or self._start))

    async def take_turn(self, token: str, turn: int, number: int) -> Turn:
        """Ask for a new turn to read the shard. Only one member has it at a time.

        ``turn`` numbers the turns of this member, and ``number`` is the shard's. This call also renews the membership.
        """
        return await self._ask_turn("take", token, turn, number)

    async def keep_turn(self, token: str, turn: int, number: int) -> Turn:
        """Extend a turn that has not ended."""
        return await self._ask_turn("keep", token, turn, number)

    async def give_turn(self, token: str, turn: int) -> None:
        """End the turn, so that another member can read."""
        await self._turns("give", token, turn)

    async def leave(self, token: str, turn: int) -> None:
        """End the turn and the membership."""
        await self._turns("leave", token, turn)

    async def read(self, token: str, turn: int, count: int) -> list[Received] | None:
        """Up to ``count`` entries that no member has read, or None if the turn has ended. Raises ``GroupGone``."""
        try:
            reply = await self._turns("read", token, turn, self.name, self.member, count)
        except ResponseError as error:
            if "NOGROUP" in str(error):
                raise GroupGone(str(error)) from error
            raise
        return [self._received(id_, fields) for id_, fields in reply[1]] if reply[0] else None

    async def wait(self, after: str) -> None:
        """Wait for an entry behind ``after``, for up to a second."""
        await self._waiting.execute(
            ("XREAD", "COUNT", 1, "BLOCK", round(_BLOCK * 1000), "STREAMS", self.key, after), wait=_BLOCK
        )

    async def last_read(self) -> str:
        """The id of the last entry that the group has read; '0-0' if none."""
        for raw in await self._execute("XINFO", "GROUPS", self.key) or ():
            info = dict(zip(raw[::2], raw[1::2], strict=True))
            if info[b"name"].decode() == self.name:
                return str(info[b"last-delivered-id"].decode())
        return "0-0"

    async def claim(
        self, cursor: str, idle: float, count: int, is_ours: Callable[[str], bool] = lambda id_: False
    ) -> tuple[str, list[Received]]:
        """Take over pending entries that any member has left alone for ``idle`` seconds.

        Returns the next cursor ('0-0' at the end) and up to ``count`` entries from ``cursor`` on, in order. They count
        one more delivery, which ``note`` must store when it takes place. Entries for which ``is_ours`` is true are
        left out.
        """
        reply = await self._execute(
            "XAUTOCLAIM", self.key, self.name, self.member, round(idle * 1000), cursor, "COUNT", count, "JUSTID"
        )
        found = await self.fetch([id_ for id_ in map(bytes.decode, reply[1]) if not is_ours(id_)])
        again = [dataclasses.replace(one, deliveries=one.deliveries + 1) for one in found]
        # Redis removes ids whose entries are gone, and names them only this once.
        return reply[0].decode(), [self._received(id_, None) for id_ in reply[2]] + again

    async def ack(self, ids: Sequence[str]) -> None:
        """Acknowledge entries. Ids that are not pending are ignored."""
        if ids:
            await self._execute("XACK", self.key, self.name, *ids)

    async def note(self, received: Collection[Received]) -> None:
        """Store in Redis how often these entries were delivered, for a member that takes them over."""
        if received:
            await self._client.execute(*(
                ("XCLAIM", self.key, self.name, self.member, 0, one.id, "RETRYCOUNT", one.deliveries, "JUSTID")
                for one in received
            ))  # fmt: skip

    async def fetch(self, ids: Sequence[str]) -> list[Received]:
        """Read pending entries by id."""
        if not ids:
            return []
        entries = await self._client.execute(*(("XRANGE", self.key, id_, id_) for id_ in ids))
        pending = await self._client.execute(*(("XPENDING", self.key, self.name, id_, id_, 1) for id_ in ids))
        return [
            self._received(id_, found[0][1] if found else None, max(1, int(held[0][3])) if held else 1)
            for id_, found, held in zip(ids, entries, pending, strict=True)
        ]

    async def pending(self, first: str, last: str, count: int) -> list[Received]:
        """Up to ``count`` pending entries from the id ``first`` to ``last``, in order."""
        held = await self._execute("XPENDING", self.key, self.name, first, last, count)
        entries = await self._client.execute(*(("XRANGE", self.key, one[0], one[0]) for one in held)) if held else []
        return [
            self._received(one[0], found[0][1] if found else None, max(1, int(one[3])))
            for one, found in zip(held, entries, strict=True)
        ]

    async def state(self) -> GroupLag:
        """How far the group is behind."""
        stream = await self._execute("EVAL", scripts.STREAM_STATE, 1, self.key)
        for name, *figures in stream[2] if stream else ():
            if name.decode() == self.name:
                return group_lag(self.name, *figures)
        return GroupLag(self.name, 0, 0, None, 0.0)

    async def trim(self, retention: float) -> Trimmed:
        """Drop entries that are older than ``retention`` seconds and that every group of the stream has handled."""
        dropped = 0
        while True:
            count, by_time = await self._execute(
                "EVAL", scripts.TRIM, 2, self.key, ShardKeys(self.key).shard, round(retention * 1000)
            )
            dropped += count
            if not count:
                return Trimmed(dropped, by_time / 1000)

    async def take_name(self, name: str, token: str) -> bool:
        """Lease a member name. Returns False if another process has it."""
        return bool(await self._names(name, "take", token, self._lease))

    async def keep_name(self, token: str) -> bool:
        """Extend the lease. Returns False if another process has the name now."""
        return bool(await self._names(self.member, "keep", token, self._lease))

    async def release_name(self, token: str) -> None:
        """End the lease."""
        await self._names(self.member, "release", token, 0)

    async def forget_names(self, idle: float) -> None:
        """Delete member names that nobody leases, that have nothing pending, and were idle for ``idle`` seconds."""
        for raw in await self._execute("XINFO", "CONSUMERS", self.key, self.name) or ():
            info = dict(zip(raw[::2], raw[1::2], strict=True))
            name = info[b"name"].decode()
            if name != self.member and not info[b"pending"] and info[b"idle"] >= idle * 1000:
                await self._names(name, "forget", self.name, name)

    async def close(self) -> None:
        """Close the connections."""
        self._waiting.close()
        self._client.close()

    def _received(self, id_: bytes | str, fields: Any, deliveries: int = 1) -> Received:
        text = id_ if isinstance(id_, str) else id_.decode()
        return Received(self.key, text, None if fields is None else Entry(text, fields), deliveries)

    async def _ask_turn(self, action: str, token: str, turn: int, number: int) -> Turn:
        ours, due = await self._turns(action, token, turn, self._lease, number)
        return Turn(bool(ours), bool(due))

    async def _turns(self, action: str, token: str, turn: int, *arguments: str | int) -> Any:
        keys = (self.key, f"{self.key}:group:{self.name}:turn", f"{self.key}:group:{self.name}:members")
        return await self._execute("EVAL", scripts.SHARD_LEASE, 3, *keys, action, token, turn, *arguments)

    async def _names(self, name: str, *arguments: str | int) -> Any:
        lease = f"{self.key}:member:{self.name}:{name}"
        return await self._execute("EVAL", scripts.MEMBER_LEASE, 2, self.key, lease, *arguments)

    async def _execute(self, *command: str | bytes | int) -> Any:
        return (await self._client.execute(command))[0]

"""One consumer group on one shard: reading, acknowledging, and taking over entries from members that died.

This asyncio module only talks to Redis. ``zzol_relay.consumers`` decides what happens with an entry.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from redis.exceptions import ResponseError

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.redis.connections.async_client import AsyncClient, Command
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.formats import format_command
from zzol_relay.base.redis.info import STREAM_STATE, GroupLag, group_infos, group_lag, member_infos
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.consumers.redis.trimming import trim_command
from zzol_relay.recovery.failover.redis.counters import ask
from zzol_relay.recovery.losses.shard_state import ShardState

_BLOCK_SECONDS = 1.0
_MAX_IDS_PER_ACK = 1000
_MAX_IDS_PER_CLAIM = 200
_KEEP_SKIPPED_MS = 24 * 3600 * 1000
"""``status`` shows skipped events for this long after the last one. Their process is usually gone much sooner."""
_KEEP_REPLAY_MS = 24 * 3600 * 1000
"""The TTL of a replay's unfinished attempts, from the start of the last one."""
_MEMBER_LEASE = read_script(__package__, "member_lease.lua")
_SHARD_LEASE = read_script(__package__, "shard_lease.lua")
_STORE_DELIVERIES = read_script(__package__, "store_deliveries.lua")


class _ShardAction(enum.Enum):
    """The actions of ``shard_lease.lua``, which describes the arguments and the reply of each."""

    CREATE = "create"
    TAKE = "take"
    KEEP = "keep"
    READ = "read"
    ACK = "ack"
    SKIP = "skip"
    OLDEST = "oldest"
    AGAIN = "again"
    LIFE = "life"
    GIVE = "give"
    LEAVE = "leave"


class _NameAction(enum.Enum):
    """The actions of ``member_lease.lua``."""

    TAKE = "take"
    KEEP = "keep"
    RELEASE = "release"
    FORGET = "forget"


class GroupGone(Exception):  # noqa: N818 - a state, not a mistake
    """The group is not the one that this member has read: somebody deleted it, or Redis may have lost data."""


class NewerVersion(NamedTuple):
    """A version that a consumer does not know, of a type that it handles."""

    type: str
    version: int


@dataclasses.dataclass(frozen=True, slots=True)
class Received:
    """An entry that this member holds. ``entry`` is None if it was trimmed. ``deliveries`` includes this one.

    Its id only has a meaning in its ``generation``; see ``Group``. ``is_counted`` is False if Redis has not counted
    even its first delivery, because that was taken back.
    """

    key: str
    id: str
    entry: Entry | None
    deliveries: int = 1
    generation: str = ""
    is_counted: bool = True
    skipped: NewerVersion | None = dataclasses.field(default=None, compare=False)
    """Set if the entry is finished, and no handler has got it because of its version. ``Group.ack`` counts these."""
    was_tried_here: bool = dataclasses.field(default=False, compare=False)
    """Whether this process has tried the entry, and so has waited for its backoff."""

    @property
    def needs_counting(self) -> bool:
        """Whether ``Group.count_delivery`` must come before its handler. Reading a new entry counts by itself."""
        return self.deliveries > 1 or not self.is_counted


@dataclasses.dataclass(frozen=True, slots=True)
class StoredWatermark:
    """An encoded commit watermark (see ``bookmark``), and its TTL in Redis."""

    value: bytes = b""
    seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class Trimmed:
    """How many entries were dropped. ``by_time``: after how many seconds another process trims this shard, whether
    groups have read it or not; 0 if none does."""

    dropped: int
    by_time: float


@dataclasses.dataclass(frozen=True, slots=True)
class ShardLease:
    """The state of a lease. ``ours``: this member may read the shard now. ``due``: the shard is assigned to it."""

    ours: bool
    due: bool


class Group:
    """The group ``name`` on the shard ``key``. ``member`` is the name under which this process reads.

    ``generation`` is the shard's generation at the last lease request. It changes when Redis is emptied, restarted or
    replaced. From then until the next lease, nothing is read or acknowledged. It also changes with ``deliver_again``.

    Raises ``BrokerUnavailableError`` if Redis does not respond or refuses every command, and ``GroupGone``.
    """

    def __init__(self, settings: Settings, key: str, name: str) -> None:
        self.key = key
        self.name = name
        self.member = ""
        self._shard_generation = ""
        self._rewinds = 0
        self._lease_ms = round(settings.consumer_lease * 1000)
        # Waiting for entries has a connection of its own, because nothing else can use it meanwhile.
        self._waiting = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)
        self._client = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)

    @property
    def generation(self) -> str:
        return f"{self._shard_generation} {self._rewinds}"

    def read_generation(self, servers: Servers) -> str:
        """What ``generation`` would be after a lease request now. It blocks, and any thread may call it."""
        (found,) = ask(servers, self.key, [tuple(self._lease_command(_ShardAction.LIFE))])
        return f"{found} {self._rewinds}"

    async def ensure(self, start: str = "0") -> str | None:
        """Create the group after ``start`` (an id, or $ for the last). Returns that id; None if the group exists."""
        created = await self._lease_script(_ShardAction.CREATE, self.name, start)
        return None if created is None else str(created.decode())

    async def exists(self) -> bool:
        return self.name in await self._positions()

    async def lost_groups(self, known: ShardState) -> frozenset[str]:
        """The groups of the shard that the database knows and Redis has lost.

        A group that is missing in the epoch that the database knows was destroyed on purpose.
        """
        missing = known.groups.difference(await self._positions())
        if missing:
            epoch, *_ = await self._execute(*epoch_command(self.key, ""))
            if epoch.decode() == known.epoch:
                return frozenset()
        return missing

    async def check_format(self, entry_id: str) -> None:
        """Raises ``UnknownFormatError`` if this entry is pending and has a format that this release does not know."""
        if await self._execute("XPENDING", self.key, self.name, entry_id, entry_id, 1):
            await self._execute(*format_command(self.key, entry_id))

    async def take_lease(self, token: str, lease: int, number: int) -> ShardLease:
        """Request a new lease on the shard. Only one member has it at a time.

        ``lease`` numbers the leases of this member, and ``number`` is the shard's. It also renews the membership.
        """
        reply = await self._lease_script(_ShardAction.TAKE, self._lease_ms, number, token=token, lease=lease)
        ours, due, generation = reply
        self._shard_generation = generation.decode()
        return ShardLease(bool(ours), bool(due))

    async def keep_lease(self, token: str, lease: int, number: int) -> ShardLease:
        """Extend a lease that has not ended."""
        ours, due, _ = await self._lease_script(
            _ShardAction.KEEP, self._lease_ms, number, self._shard_generation, token=token, lease=lease
        )
        return ShardLease(bool(ours), bool(due))

    async def release_lease(self, token: str, lease: int) -> None:
        """End the lease, so that another member can read."""
        await self._lease_script(_ShardAction.GIVE, token=token, lease=lease)

    async def leave(self, token: str, lease: int) -> None:
        """End the lease and the membership."""
        await self._lease_script(_ShardAction.LEAVE, token=token, lease=lease)

    async def read(self, token: str, lease: int, count: int) -> list[Received] | None:
        """Up to ``count`` entries that no member has read, or None if the lease has ended."""
        reply = await self._lease_script(
            _ShardAction.READ, self.name, self.member, count, self._shard_generation, token=token, lease=lease
        )
        if not reply[0]:
            return None
        return [self._received(id_, fields) for id_, fields in reply[1]]

    async def wait(self, after: str) -> bool:
        """Wait for an entry after ``after``, for up to a second. Returns whether there is one."""
        (found,) = await self._waiting.execute(
            ("XREAD", "COUNT", 1, "BLOCK", round(_BLOCK_SECONDS * 1000), "STREAMS", self.key, after),
            wait=_BLOCK_SECONDS,
        )
        return bool(found)

    async def last_read(self) -> str:
        """The id of the last entry that the group has read; '0-0' if none."""
        return (await self._positions()).get(self.name, "0-0")

    async def claim(
        self, cursor: str, idle: float, count: int, is_ours: Callable[[str], bool] = lambda id_: False
    ) -> tuple[str, list[Received]]:
        """Take over pending entries that any member has left alone for ``idle`` seconds.

        Returns the next cursor ('0-0' at the end) and up to ``count`` entries from ``cursor`` on, in order. They count
        one more delivery, which ``count_delivery`` must store when it takes place. Entries for which ``is_ours`` is
        true are left out.
        """
        (reply,) = await self._in_this_generation(
            ("XAUTOCLAIM", self.key, self.name, self.member, round(idle * 1000), cursor, "COUNT", count, "JUSTID")
        )
        again = await self.fetch([id_ for id_ in map(bytes.decode, reply[1]) if not is_ours(id_)], more_deliveries=1)
        # Redis removes ids whose entries are gone, and names them only this once.
        return reply[0].decode(), [self._received(id_, None) for id_ in reply[2]] + again

    async def ack(self, received: Sequence[Received], watermark: StoredWatermark | None = None) -> None:
        """Acknowledge entries. Those that are not pending, or are of another generation, are ignored."""
        for some in batched(received, _MAX_IDS_PER_ACK):
            generation = self.generation
            ids_by_skipped: dict[NewerVersion | None, list[str]] = {}
            for one in some:
                if one.generation == generation:
                    ids_by_skipped.setdefault(one.skipped, []).append(one.id)
            for skipped, ids in ids_by_skipped.items():
                # The generation may change while Redis responds.
                if generation == self.generation:
                    await self._ack(ids, watermark or StoredWatermark(), skipped)

    async def store_watermark(self, watermark: StoredWatermark) -> None:
        await self._ack((), watermark)

    async def watermark(self) -> bytes | None:
        """The value of the last watermark that any member has stored."""
        value: bytes | None = await self._execute("GET", self._watermark_key)
        return value

    async def oldest_needed(self) -> tuple[str, int]:
        """The id below which all entries are acknowledged, and Redis's time in milliseconds."""
        ((entry_id, now),) = await self._in_this_generation(self._lease_command(_ShardAction.OLDEST, self.name))
        return entry_id.decode(), now

    async def deliver_again(self, first: str) -> int:
        """Make the entries from this id on pending again, for ``claim``. Returns how many.

        What this member has read before cannot be acknowledged any more.
        """
        self._rewinds += 1
        count = 0
        while True:
            command = self._lease_command(_ShardAction.AGAIN, self.name, self.member, first, _MAX_IDS_PER_CLAIM)
            (ids,) = await self._in_this_generation(command)
            count += len(ids)
            if len(ids) < _MAX_IDS_PER_CLAIM:
                return count
            first = f"({ids[-1].decode()}"

    async def count_delivery(self, received: Collection[Received]) -> None:
        """Store in Redis how often these entries were delivered, for a member that takes them over."""
        await self._store_deliveries(received, less=0)

    async def refund(self, received: Collection[Received]) -> None:
        """Take back the present delivery of these entries. A member that takes them over then adds no attempt."""
        await self._store_deliveries(received, less=1)

    async def _store_deliveries(self, received: Collection[Received], *, less: int) -> None:
        ids_by_count: dict[int, list[str]] = {}
        for one in received:
            if one.generation == self.generation:
                ids_by_count.setdefault(one.deliveries - less, []).append(one.id)
        commands = [
            ("EVAL", _STORE_DELIVERIES, 1, self.key, self.name, self.member, count, *some)
            for count, ids in ids_by_count.items()
            for some in batched(ids, _MAX_IDS_PER_CLAIM)
        ]
        if commands:
            await self._pipeline(*commands)

    async def fetch(self, ids: Sequence[str], *, more_deliveries: int = 0) -> list[Received]:
        """Read pending entries by id."""
        if not ids:
            return []
        replies = await self._in_this_generation(
            *(("XRANGE", self.key, id_, id_) for id_ in ids),
            *(("XPENDING", self.key, self.name, id_, id_, 1) for id_ in ids),
        )
        entries = replies[: len(ids)]
        pending = replies[len(ids) :]
        received = []
        for id_, found, held in zip(ids, entries, pending, strict=True):
            counted = int(held[0][3]) if held else 1
            fields = found[0][1] if found else None
            received.append(self._received(id_, fields, counted, more_deliveries))
        return received

    async def pending(self, first: str, last: str, count: int) -> list[Received]:
        """Up to ``count`` pending entries from the id ``first`` to ``last``, in order."""
        generation = self.generation
        held = await self._execute("XPENDING", self.key, self.name, first, last, count)
        entries = await self._in_this_generation(
            *(("XRANGE", self.key, one[0], one[0]) for one in held), generation=generation
        )
        received = []
        for one, found in zip(held, entries, strict=True):
            fields = found[0][1] if found else None
            received.append(self._received(one[0], fields, int(one[3])))
        return received

    async def begin_replay(self, replay: str, token: str, ended: Collection[str]) -> int:
        """Record that the process ``token`` has ``ended`` some replays, and begins one.

        Returns how many other processes have begun it, and not ended it.
        """
        key = self._replay_key(replay)
        replies = await self._pipeline(
            *(("HDEL", self._replay_key(each), token) for each in ended),
            ("HSET", key, token, 1),
            ("PEXPIRE", key, _KEEP_REPLAY_MS),
            ("HLEN", key),
        )
        unfinished = int(replies[-1])
        return unfinished - 1

    async def end_replay(self, replay: str, token: str) -> None:
        await self._execute("HDEL", self._replay_key(replay), token)

    async def state(self) -> GroupLag:
        """How far the group is behind."""
        stream = await self._execute("EVAL", STREAM_STATE, 1, self.key)
        groups = stream[2] if stream else ()
        for name, *figures in groups:
            if name.decode() == self.name:
                return group_lag(self.name, *figures)
        return GroupLag(self.name, consumers=0, pending=0, lag=None, behind=0.0)

    async def trim(
        self, retention: float, known: ShardState | None = None, bookmarks: Mapping[str, str] | None = None
    ) -> Trimmed:
        """Drop entries that are older than ``retention`` seconds and that every group of the stream has handled.

        Drops nothing while a group that is ``known`` to the database is lost, and nothing from a group's committed
        offset on.
        """
        if known is not None and await self.lost_groups(known):
            return Trimmed(0, 0.0)
        dropped = 0
        while True:
            count, by_time = await self._execute(*trim_command(self.key, retention, bookmarks or {}))
            dropped += count
            if not count:
                return Trimmed(dropped, by_time / 1000)

    async def take_name(self, name: str, token: str) -> bool:
        """Lease a member name. Returns False if another process has it."""
        return bool(await self._names(name, _NameAction.TAKE, token, self._lease_ms))

    async def keep_name(self, token: str) -> bool:
        """Extend the lease. Returns False if another process has the name now."""
        return bool(await self._names(self.member, _NameAction.KEEP, token, self._lease_ms))

    async def release_name(self, token: str) -> None:
        """End the lease."""
        await self._names(self.member, _NameAction.RELEASE, token, 0)

    async def forget_names(self, idle: float) -> None:
        """Delete member names that nobody leases, that have nothing pending, and were idle for ``idle`` seconds."""
        for name, member in member_infos(await self._execute("XINFO", "CONSUMERS", self.key, self.name)).items():
            if name != self.member and not member.pending and member.idle_ms >= idle * 1000:
                await self._names(name, _NameAction.FORGET, self.name, name)

    async def close(self) -> None:
        """Close the connections."""
        self._waiting.close()
        self._client.close()

    @property
    def _watermark_key(self) -> str:
        # "proof" is the stored name of the commit watermark.
        return f"{self.key}:group:{self.name}:proof"

    def _replay_key(self, replay: str) -> str:
        return f"{self.key}:group:{self.name}:replay:{replay}"

    async def _ack(self, ids: Sequence[str], watermark: StoredWatermark, skipped: NewerVersion | None = None) -> None:
        kept_ms = max(1, round(watermark.seconds * 1000))
        common = (self.name, self._shard_generation, watermark.value, kept_ms)
        if skipped is None:
            await self._lease_script(_ShardAction.ACK, *common, *ids)
        else:
            await self._lease_script(_ShardAction.SKIP, *common, _KEEP_SKIPPED_MS, skipped.type, skipped.version, *ids)

    def _received(self, id_: bytes | str, fields: Any, counted: int = 1, more: int = 0) -> Received:
        text = id_ if isinstance(id_, str) else id_.decode()
        entry = None if fields is None else Entry(text, fields)
        return Received(self.key, text, entry, max(1, counted + more), self.generation, is_counted=counted > 0)

    async def _positions(self) -> dict[str, str]:
        """By group, the last entry that it has read."""
        groups = group_infos(await self._execute("XINFO", "GROUPS", self.key))
        return {name: group.last_read for name, group in groups.items()}

    async def _in_this_generation(self, *commands: Command, generation: str | None = None) -> list[Any]:
        expected = self.generation if generation is None else generation
        *replies, found = await self._pipeline(*commands, self._lease_command(_ShardAction.LIFE))
        if expected != self.generation or found.decode() != self._shard_generation:
            raise GroupGone("Redis was emptied, restarted or replaced")
        return replies

    async def _lease_script(
        self, action: _ShardAction, *arguments: str | bytes | int, token: str = "", lease: int = 0
    ) -> Any:
        command = self._lease_command(action, *arguments, token=token, lease=lease)
        (reply,) = await self._pipeline(command)
        return reply

    def _lease_command(
        self, action: _ShardAction, *arguments: str | bytes | int, token: str = "", lease: int = 0
    ) -> Command:
        group = f"{self.key}:group:{self.name}"
        # The key "turn" holds the lease of the shard. Earlier releases use that name too.
        keys = [self.key, f"{group}:turn", f"{group}:members", ShardKeys(self.key).shard, self._watermark_key]
        if action is _ShardAction.SKIP:
            keys.append(ShardKeys(self.key).skipped(self.name))
        return ("EVAL", _SHARD_LEASE, len(keys), *keys, action.value, token, lease, *arguments)

    async def _names(self, name: str, action: _NameAction, *arguments: str | int) -> Any:
        lease = f"{self.key}:member:{self.name}:{name}"
        return await self._execute("EVAL", _MEMBER_LEASE, 2, self.key, lease, action.value, *arguments)

    async def _execute(self, *command: str | bytes | int) -> Any:
        return (await self._pipeline(command))[0]

    async def _pipeline(self, *commands: Command) -> list[Any]:
        try:
            return await self._client.execute(*commands)
        except ResponseError as error:
            if "NOGROUP" in str(error):
                raise GroupGone(str(error)) from error
            raise

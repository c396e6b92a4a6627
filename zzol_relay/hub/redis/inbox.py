"""Route a client's command from the hub that received it to the hub that holds the client's connection.

Each hub registers its sessions in Redis, and its inbox only accepts commands for those sessions. Each session has its
own quota, so neither a flooding client nor an unknown one affects the others. ``inbox.lua`` describes the keys.

Sessions are identified by a digest, so their secret IDs never reach Redis.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
from collections import Counter, deque
from collections.abc import Collection
from typing import NamedTuple

from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.connections.node_clients import NodeClients
from zzol_relay.base.redis.connections.url import Address
from zzol_relay.base.redis.scripts import read_script

_ENTRY_COST_BYTES = 1024
"""The overhead charged to the quota for each command. Must match ``ENTRY_COST`` in ``inbox.lua``."""
_SESSION_QUOTA_BYTES = 512 * 1024
"""Reject a session's commands while this many bytes are queued for it: 4 large commands, or about 500 small ones."""
_MAX_UNCHECKED_BYTES = 1024
"""Before sending a larger command to Redis, check that its session exists and has quota left."""
_MAX_COMMANDS_PER_READ = 500
"""About as many commands as one session can queue, so a flooding session delays the others by at most one read."""
_MAX_COMMANDS_PER_SEND = 200
_MAX_REMEMBERED_COMMANDS = 100_000
"""How many of the latest commands a hub recognizes if a failover restores them."""
_BLOCK_SECONDS = 1.0
_INBOX = read_script(__package__, "inbox.lua")


class InboxReply(enum.Enum):
    ACCEPTED = b"accepted"
    NO_HUB = b"no hub"
    NO_SESSION = b"no session"
    FULL = b"full"


class _Keys(NamedTuple):
    sessions: str
    commands: str

    @classmethod
    def of(cls, prefix: str, hub: str) -> _Keys:
        return cls(sessions=f"{prefix}:inbox:{{{hub}}}:sessions", commands=f"{prefix}:inbox:{{{hub}}}:commands")

    def script(self, action: str, *arguments: str | bytes | int) -> Command:
        return ("EVAL", _INBOX, 2, *self, action, *arguments)


class _Entry(NamedTuple):
    """A stored command. Its ID alone doesn't identify it, because Redis may reuse IDs after data loss."""

    id: bytes
    session: bytes
    data: bytes


class HubInbox:
    """Receives the commands for this hub's sessions. Async methods may raise ``BrokerError``."""

    def __init__(self, settings: Settings, hub: str) -> None:
        self._keys = _Keys.of(settings.key_prefix, hub)
        # Use separate connections, because the blocking read ties one up.
        self._reader = NodeClients(settings)
        self._writer = NodeClients(settings)
        self._versions = itertools.count(1)
        self._written: int | None = None
        """The session list version that Redis should have, or None if unknown."""
        self._last_read: _Entry | None = None
        self._seen: set[int] = set()
        """The hashes of the latest entries. A failover may bring back commands that have already run."""
        self._seen_in_order: deque[int] = deque()

    async def write(self, sessions: Collection[str], changed: Collection[str]) -> None:
        """Register ``sessions`` in Redis. Call this every second.

        Normally, this only writes ``changed``: the sessions that started or ended since the last call. It rewrites the
        full list after an error, or if Redis was emptied or has lost writes.
        """
        expected = self._written
        self._written = None
        version = next(self._versions)
        is_written = False
        if expected is not None:
            new = [each for each in changed if each in sessions]
            ended = [each for each in changed if each not in sessions]
            is_written = await self._write(expected, version, len(new), *new, *ended)
        if not is_written:
            await self._write("", version, len(sessions), *sessions)
        self._written = version

    async def read(self) -> list[tuple[str, bytes]]:
        """Wait briefly for new commands, and return them as (session, data) pairs."""
        key = self._keys.commands
        remove = [self._keys.script("remove", *self._last_read)] if self._last_read else []
        # Read from the start rather than from the last ID, because Redis may assign lower IDs after data loss.
        read = ("XREAD", "COUNT", _MAX_COMMANDS_PER_READ, "BLOCK", round(_BLOCK_SECONDS * 1000), "STREAMS", key, 0)
        (node,) = await self._reader.split([key])
        *_, found = await self._reader.run(node, *remove, read, wait=_BLOCK_SECONDS)
        stored = found[0][1] if found else []
        entries = [_Entry(entry_id, fields[1], fields[3]) for entry_id, fields in stored]
        self._last_read = entries[-1] if entries else None
        new = [entry for entry in entries if hash(entry) not in self._seen]
        self._remember(new)
        return [(entry.session.decode(), entry.data) for entry in new]

    def close(self) -> None:
        """Close the connections. The keys expire by themselves."""
        self._reader.close()
        self._writer.close()

    def _remember(self, entries: list[_Entry]) -> None:
        hashes = list(map(hash, entries))
        self._seen.update(hashes)
        self._seen_in_order.extend(hashes)
        while len(self._seen_in_order) > _MAX_REMEMBERED_COMMANDS:
            self._seen.discard(self._seen_in_order.popleft())

    async def _write(self, *arguments: str | int) -> bool:
        (reply,) = await self._writer.run_at(self._keys.sessions, self._keys.script("write", *arguments))
        return bool(reply)


class InboxSender:
    """Sends commands to other hubs' inboxes. Pending commands for the same Redis server share a round trip.

    The queue is bounded, because each command belongs to an open request and times out after a few seconds.
    """

    def __init__(self, settings: Settings) -> None:
        self._prefix = settings.key_prefix
        # Allow for two round trips (one already in flight, then ours), each of which may have to connect first.
        self.timeout = 4 * settings.redis_timeout
        self._clients = NodeClients(settings)
        self._waiting: dict[Address | None, dict[asyncio.Future[bytes], Command]] = {}
        self._in_flight: Counter[str] = Counter()
        """The number of bytes in flight to Redis, by session."""
        self._tasks = TaskSet()

    async def send(self, hub: str, session: str, data: bytes) -> InboxReply:
        """Send a command to a hub's inbox. The command may still arrive even if this raises ``BrokerError``."""
        if self._in_flight[session] >= _SESSION_QUOTA_BYTES:
            return InboxReply.FULL
        keys = _Keys.of(self._prefix, hub)
        size = len(data) + _ENTRY_COST_BYTES
        self._in_flight[session] += size
        try:
            async with asyncio.timeout(self.timeout):
                if len(data) > _MAX_UNCHECKED_BYTES:
                    outcome = await self._run(keys, keys.script("ask", session, _SESSION_QUOTA_BYTES))
                    if outcome is not InboxReply.ACCEPTED:
                        return outcome
                return await self._run(keys, keys.script("send", session, _SESSION_QUOTA_BYTES, data))
        except TimeoutError:
            raise BrokerUnavailableError("Redis has not taken a client's command in time") from None
        finally:
            self._in_flight[session] -= size
            if not self._in_flight[session]:
                del self._in_flight[session]

    async def close(self) -> None:
        await self._tasks.end()
        self._clients.close()

    async def _run(self, keys: _Keys, command: Command) -> InboxReply:
        (node,) = await self._clients.split([keys.sessions])
        if node not in self._waiting:
            self._waiting[node] = {}
            self._tasks.start(self._send_waiting(node), name="zzol-relay-hub-inbox")
        waiting = self._waiting[node]
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        waiting[reply] = command
        try:
            return InboxReply(await reply)
        finally:
            waiting.pop(reply, None)

    async def _send_waiting(self, node: Address | None) -> None:
        waiting = self._waiting[node]
        try:
            while waiting:
                futures = list(itertools.islice(waiting, _MAX_COMMANDS_PER_SEND))
                commands = [waiting.pop(future) for future in futures]
                await self._exchange(node, futures, commands)
        finally:
            del self._waiting[node]

    async def _exchange(
        self, node: Address | None, futures: list[asyncio.Future[bytes]], commands: list[Command]
    ) -> None:
        try:
            replies = await self._clients.run(node, *commands)
        except BrokerError as error:
            for future in futures:
                if not future.done():
                    future.set_exception(BrokerUnavailableError(str(error)))
            return
        for future, reply in zip(futures, replies, strict=True):
            if not future.done():
                future.set_result(reply)

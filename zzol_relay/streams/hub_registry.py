"""What all hubs share in Redis: which of them are alive, who is in which channel, and announcements.

``hub_registry.lua`` lists the keys. On a cluster they are all in one slot.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Struct
from redis.exceptions import RedisError

from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.settings import Settings
from zzol_relay.streams import scripts
from zzol_relay.streams.cluster import Servers
from zzol_relay.streams.connection import AsyncClient, Command
from zzol_relay.streams.redis_client import exchange
from zzol_relay.streams.redis_errors import describe

__all__ = [
    "ClientInfo",
    "Disconnect",
    "HubDirectory",
    "HubRegistry",
    "HubReport",
    "Place",
    "PresenceChange",
    "SlowClient",
]

Place = tuple[str, str]
"""A client's id, and a channel that it is in."""

_LIFETIME = 6.0
"""A hub without a heartbeat for so many seconds is dead."""
_PATIENCE = 3.0
"""After an outage of Redis all hubs look dead. They have so many seconds to come back."""
_BLOCK = 2.0


class ClientInfo(Struct, frozen=True):
    """A client in a channel. ``conn_info`` and ``chan_info`` are the ``info`` of its two tokens."""

    client: str
    user: str
    conn_info: Any = None
    chan_info: Any = None

    @property
    def hub(self) -> str:
        """The id of the hub that it is connected to."""
        return self.client.partition("-")[0]


class PresenceChange(Struct, frozen=True):
    channel: str
    joined: bool
    info: ClientInfo


class Disconnect(Struct, frozen=True):
    """Asks all hubs to close the connections of a user, or one connection."""

    user: str | None
    client: str | None
    code: int
    reason: str

    def __post_init__(self) -> None:
        if not self.user and not self.client:
            raise ValueError("name the user or the client to disconnect")

    def concerns(self, client: str, users: Collection[str]) -> bool:
        return (not self.client or self.client == client) and (not self.user or self.user in users)


class SlowClient(Struct, frozen=True):
    client: str
    user: str
    unsent: int


class HubReport(Struct, frozen=True):
    """``streams`` has the number of shards of each. ``closed`` counts connections since the start, by reason."""

    name: str
    streams: dict[str, int]
    connections: int
    subscriptions: int
    deliveries_per_second: float
    slow: int
    slowest: list[SlowClient]
    closed: dict[str, int]


class HubRegistry:
    """One hub's side, for asyncio. The methods raise ``BrokerError``."""

    def __init__(self, settings: Settings, *, announces: bool) -> None:
        self.announces = announces
        self._key = _key(settings)
        # Questions of clients must not delay the heartbeat, and waiting for news occupies a connection.
        self._writer, self._reader, self._follower = (
            AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=self._key) for _ in range(3)
        )
        self._versions = itertools.count(1)
        self.begin()

    def begin(self) -> None:
        """Take a new id. A hub that was created before a fork must not share one with its siblings."""
        self._hub = secrets.token_hex(6)
        self._version = 0
        self._news_position: bytes | None = None
        self._written_at = self._healthy_since = -math.inf

    def new_client_id(self) -> str:
        return f"{self._hub}-{secrets.token_hex(8)}"

    def owns(self, client: str) -> bool:
        return client.startswith(self._hub)

    async def write(self, changes: Mapping[Place, ClientInfo | None], report: HubReport | None) -> bool:
        """Write who has joined and who has left (None). Returns False if Redis has lost earlier writes."""
        if self._news_position is None:
            (last,) = await self._writer.run(("XREVRANGE", f"{self._key}:news", "+", "-", "COUNT", 1))
            self._news_position = last[0][0] if last else b"0-0"
        pairs = [part for place, info in changes.items() for part in (" ".join(place), _encoded(info))]
        return await self._beat(_LIFETIME, _encoded(report), pairs)

    async def sign_off(self) -> None:
        """Remove this hub and its members."""
        await self._beat(0, b"", ())

    async def own_places(self) -> list[Place]:
        """The members that Redis has for this hub."""
        (fields,) = await self._writer.run(("HGETALL", f"{self._key}:hub:{self._hub}"))
        return [field.decode().partition(" ")[::2] for field in fields[::2]]

    async def others(self) -> dict[str, bytes | None]:
        """The other hubs that are alive, with the number of their last write. While it stays, so do their members."""
        now, hubs, versions = await self._reader.run(*_with_hubs(self._key, "versions"))
        written = dict(_pairs(versions))
        return {hub: written.get(hub) for hub in _alive(now, hubs) if hub != self._hub}

    async def members(self, channel: str) -> list[ClientInfo]:
        """Who is in the channel on the other hubs."""
        replies = await self._reader.run(*_with_hubs(self._key, f"channel:{channel}"))
        return [each for each in _members(replies) if not self.owns(each.client)]

    async def announce(self, disconnect: Disconnect) -> None:
        await self._reader.run(_announcement(self._key, disconnect))

    async def news(self) -> list[PresenceChange | Disconnect]:
        """The next announcements. Waits for some for a moment."""
        if self._news_position is None:
            # The first write finds out where to begin.
            await asyncio.sleep(0.1)
            return []
        read = ("XREAD", "COUNT", 200, "BLOCK", round(_BLOCK * 1000), "STREAMS", f"{self._key}:news")
        (reply,) = await self._follower.run((*read, self._news_position), wait=_BLOCK)
        found: list[PresenceChange | Disconnect] = []
        for entry_id, (kind, value, *rest) in reply[0][1] if reply else ():
            self._news_position = entry_id
            if kind == b"disconnect":
                found.append(msgspec.json.decode(value, type=Disconnect))
            elif kind in (b"join", b"leave"):
                info = msgspec.json.decode(value, type=ClientInfo)
                found.append(PresenceChange(rest[1].decode(), kind == b"join", info))
        return found

    def close(self) -> None:
        for client in (self._writer, self._reader, self._follower):
            client.close()

    async def _beat(self, lifetime: float, report: bytes, pairs: Sequence[str | bytes]) -> bool:
        intact = more = True
        while more:
            now, version = time.monotonic(), next(self._versions)
            removes = now - self._written_at < _PATIENCE < now - self._healthy_since
            own = (self._hub, round(lifetime * 1000), version, report, int(self.announces), int(removes))
            ((before, more, expired),) = await self._writer.run(
                ("EVAL", scripts.HUB_REGISTRY, 1, self._key, *own, *pairs)
            )
            if expired or time.monotonic() - self._written_at >= _PATIENCE:
                self._healthy_since = time.monotonic()
            intact = intact and int(before) == self._version
            self._version, self._written_at, pairs = version, time.monotonic(), ()
        return intact


class HubDirectory:
    """The operator's side, for threads. The methods raise ``BrokerUnavailableError``."""

    def __init__(self, settings: Settings, servers: Servers) -> None:
        self._key = _key(settings)
        self._servers = servers

    def hubs(self) -> dict[str, HubReport]:
        """The figures of each hub that is alive, by its id."""
        now, hubs, reports = self._run(*_with_hubs(self._key, "reports"))
        alive = _alive(now, hubs)
        return {hub: msgspec.json.decode(report, type=HubReport) for hub, report in _pairs(reports) if hub in alive}

    def channels(self, first: int, count: int) -> tuple[int, list[tuple[str, int]]]:
        """How many channels have members, and some of them with their number of members, the largest first."""
        key = f"{self._key}:channels"
        total, page = self._run(("ZCARD", key), ("ZRANGE", key, first, first + count - 1, "REV", "WITHSCORES"))
        return total, [(channel, int(members)) for channel, members in _pairs(page)]

    def members(self, channel: str) -> list[ClientInfo]:
        return _members(self._run(*_with_hubs(self._key, f"channel:{channel}")))

    def announce(self, disconnect: Disconnect) -> None:
        self._run(_announcement(self._key, disconnect))

    def _run(self, *commands: Command) -> list[Any]:
        try:
            replies = exchange(self._servers.of(self._key), commands)
        except RedisError as error:
            replies = [error]
        for reply in replies:
            if isinstance(reply, Exception):
                self._servers.refresh()
                raise BrokerUnavailableError(f"Redis cannot be asked for the hubs: {describe(reply)}") from reply
        return replies


def _key(settings: Settings) -> str:
    return f"{settings.key_prefix}:{{hubs}}"


def _encoded(value: Struct | None) -> bytes:
    return b"" if value is None else msgspec.json.encode(value)


def _announcement(key: str, disconnect: Disconnect) -> Command:
    return ("XADD", f"{key}:news", "MAXLEN", "~", 20_000, "*", "disconnect", _encoded(disconnect))


def _with_hubs(key: str, name: str) -> tuple[Command, ...]:
    """Read a hash, and which hubs are alive: if all have died, nobody has removed what they wrote."""
    return ("TIME",), ("ZRANGE", key, 0, -1, "WITHSCORES"), ("HGETALL", f"{key}:{name}")


def _pairs(flat: Sequence[Any]) -> list[tuple[str, Any]]:
    names = (name if isinstance(name, str) else name.decode() for name in flat[::2])
    return list(zip(names, flat[1::2], strict=True))


def _alive(now: Sequence[Any], hubs: Sequence[Any]) -> set[str]:
    return {hub for hub, until in _pairs(hubs) if float(until) > int(now[0]) * 1000}


def _members(replies: Sequence[Any]) -> list[ClientInfo]:
    now, hubs, members = replies
    alive = _alive(now, hubs)
    found = (msgspec.json.decode(info, type=ClientInfo) for info in members[1::2])
    return [each for each in found if each.hub in alive]

"""Who is in which channel, on all servers. It costs Redis one write for each join and leave, and none for messages."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from msgspec import Raw

from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import HubRefused, Observer
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.connection import Frames
from zzol_relay.hub.protocol import Codec, Reply, as_json
from zzol_relay.hub.rooms import Rooms
from zzol_relay.streams.hub_registry import ClientInfo, Disconnect, HubRegistry, HubReport, Place, PresenceChange

__all__ = ["Presence", "PresenceListener", "info_as_reply"]

_log = get_logger("zzol_relay.hub")

PresenceListener = Callable[[str, bool, ClientInfo], object]
"""Called with the channel, whether the client has joined (or else left), and who it is."""

_HEARTBEAT = 1.0
_GATHER = 0.1
"""The pause after a write. Changes meanwhile are written together, because each write wakes all hubs."""
_BATCH = 200
_MAX_CHANGED = 100_000
"""If Redis is away for more changes than this, they are forgotten, and everything is compared when it is back."""


class Presence:
    """Keeps the members of this hub in Redis, and passes on what other hubs and operators announce there.

    ``public``: clients may see who is there, and joins and leaves are announced. Operators always see it.
    """

    def __init__(
        self,
        registry: HubRegistry,
        clients: Mapping[str, Client],
        rooms: Rooms,
        report: Callable[[], HubReport],
        observe: Observer,
    ) -> None:
        self.public = registry.announces
        self.listeners: list[PresenceListener] = []
        self._registry = registry
        self._clients = clients
        self._rooms = rooms
        self._report = report
        self._observe = observe
        self._changed: dict[Place, None] = {}
        self._compare_all = False
        self._reported_at = 0.0
        self._wake = asyncio.Event()

    def changed(self, member: Member) -> None:
        if len(self._changed) < _MAX_CHANGED:
            self._changed[member.client.id, member.channel] = None
        else:
            self._compare_all = True
        self._wake.set()

    async def of(self, channel: str) -> list[ClientInfo]:
        """Who is in the channel. Raises ``BrokerError``."""
        present = [each for each in await self._registry.members(channel) if not self._registry.owns(each.client)]
        # Redis may not know yet who has just come or gone here.
        return present + [_info(member) for member in self._rooms.members(channel)]

    async def wait_and_write(self) -> None:
        """Write as soon as something changes, or when the heartbeat is due."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_HEARTBEAT):
                await self._wake.wait()
        self._wake.clear()
        await self.write()
        await asyncio.sleep(_GATHER)

    async def write(self) -> None:
        """Write all changes, and a heartbeat. Raises ``BrokerError``; the next call then makes up for it."""
        while True:
            if self._compare_all:
                self._changed |= dict.fromkeys(await self._registry.own_places())
                self._changed |= {(id_, name): None for id_, client in self._clients.items() for name in client.members}
            batch = {place: self._info_at(place) for place in itertools.islice(self._changed, _BATCH)}
            for place in batch:
                del self._changed[place]
            self._compare_all = intact = False
            try:
                intact = await self._registry.write(batch, self._report_if_due())
            finally:
                self._compare_all |= not intact
            if not self._changed and not self._compare_all:
                return

    async def follow(self) -> None:
        """Wait for announcements for a moment, and act on them."""
        changes: list[PresenceChange] = []
        for news in await self._registry.news():
            if isinstance(news, Disconnect):
                for client in tuple(self._clients.values()):
                    if news.concerns(client.id, {client.user, *(each.user for each in client.members.values())}):
                        client.close(news.code, news.reason)
            elif self.public:
                changes.append(news)
        by_channel: dict[str, list[PresenceChange]] = {}
        for change in changes:
            by_channel.setdefault(change.channel, []).append(change)
        for channel, of_channel in by_channel.items():
            self._tell_members(channel, of_channel)
        for change in changes:
            self._tell_listeners(change)

    def _tell_members(self, channel: str, changes: list[PresenceChange]) -> None:
        """Encode once, and write once to each member: a whole room may come or go at the same time."""
        encoded: dict[Codec, Frames] = {}
        for member in self._rooms.members(channel):
            if member.wants_join_leave:
                codec = member.client.codec
                if codec not in encoded:
                    encoded[codec] = Frames([codec.encode(_as_push(each)) for each in changes], codec.binary)
                member.client.write(encoded[codec])

    def _tell_listeners(self, change: PresenceChange) -> None:
        for listener in self.listeners:
            try:
                listener(change.channel, change.joined, change.info)
            except Exception:
                _log.exception("a listener of presence failed")
                self._observe(HubRefused("internal"))

    def _info_at(self, place: Place) -> ClientInfo | None:
        client = self._clients.get(place[0])
        member = None if client is None else client.members.get(place[1])
        return None if member is None else _info(member)

    def _report_if_due(self) -> HubReport | None:
        if time.monotonic() - self._reported_at < _HEARTBEAT:
            return None
        self._reported_at = time.monotonic()
        return self._report()


def _info(member: Member) -> ClientInfo:
    return ClientInfo(member.client.id, member.user, member.client.info, member.grant and member.grant.info)


def _as_push(change: PresenceChange) -> Reply:
    kind = "join" if change.joined else "leave"
    return {"push": {"channel": change.channel, kind: {"info": info_as_reply(change.info)}}}


def info_as_reply(info: ClientInfo) -> Reply:
    extras = {"conn_info": info.conn_info, "chan_info": info.chan_info}
    given = {name: Raw(as_json(value)) for name, value in extras.items() if value is not None}
    return {"client": info.client, "user": info.user, **given}

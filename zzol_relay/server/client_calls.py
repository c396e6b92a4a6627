"""The calls of the HTTP API that look at clients, or give orders for them. The formats are those of Centrifugo."""

from __future__ import annotations

import asyncio
import fnmatch
import re
from collections.abc import Awaitable
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from zzol_relay.app import Relay
from zzol_relay.hub import CloseCode, Hub, RefusedError
from zzol_relay.hub.codes import ErrorCode
from zzol_relay.hub.protocol import Reply
from zzol_relay.server.config import Config

__all__ = ["CLIENT_REQUESTS", "ClientCalls", "Position"]

_SEARCHED = 50_000
"""A pattern is compared with so many channels, the largest first."""


class Position(Struct):
    offset: Annotated[int, Meta(ge=0, lt=1 << 53)] = 0
    epoch: str = ""


class Close(Struct):
    code: Annotated[int, Meta(ge=3000, le=4999)] = 3503
    # A close frame has room for 123 bytes.
    reason: Annotated[str, Meta(pattern=r"\A[ -~]{0,123}\Z")] = "force disconnect"


class Connections(Struct, kw_only=True):
    user: str | int = ""
    client: str | None = None


class Disconnect(Connections, kw_only=True):
    disconnect: Close | None = None
    whitelist: Annotated[list[Annotated[str, Meta(max_length=64)]], Meta(max_length=100)] | None = None


class Unsubscribe(Connections, kw_only=True):
    channel: str


class Subscribe(Unsubscribe, kw_only=True):
    info: Any = None
    data: msgspec.Raw = msgspec.Raw(b"null")
    recover_since: Position | None = None
    expire_at: float | None = None


class Refresh(Connections, kw_only=True):
    expired: bool | None = None
    expire_at: float | None = None


class Unblock(Struct, kw_only=True):
    user: str | int
    channel: str | None = None


class Block(Unblock, kw_only=True):
    expire_at: float | None = None


class Channel(Struct):
    channel: str


class Channels(Struct):
    pattern: Annotated[str, Meta(max_length=256)] | None = None


class Info(Struct):
    pass


CLIENT_REQUESTS: dict[str, type[Struct]] = {
    "disconnect": Disconnect,
    "subscribe": Subscribe,
    "unsubscribe": Unsubscribe,
    "block_user": Block,
    "unblock_user": Unblock,
    "refresh": Refresh,
    "presence_stats": Channel,
    "channels": Channels,
    "info": Info,
    "history_remove": Channel,
}
"""The request of each method of ``ClientCalls``."""


class ClientCalls:
    def __init__(self, relay: Relay, hub: Hub, config: Config) -> None:
        self._relay = relay
        self._hub = hub
        self._most = config.limits.api_channels
        # These questions take a thread, and may take long in a large deployment.
        self._looking = asyncio.Lock()

    async def disconnect(self, request: Disconnect) -> Reply:
        if not str(request.user) and not request.client:
            raise RefusedError("name a user or a client", ErrorCode.BAD_REQUEST)
        close, keep = request.disconnect or Close(), request.whitelist or ()
        return await _done(self._hub.disconnect(str(request.user), request.client, close.code, close.reason, keep=keep))

    async def subscribe(self, request: Subscribe) -> Reply:
        data, since = bytes(request.data), request.recover_since
        order = self._hub.subscribe(
            request.channel, str(request.user), request.client, info=request.info,
            data=None if data == b"null" else data,
            since=None if since is None else (since.offset, since.epoch), until=request.expire_at,
        )  # fmt: skip
        return await _done(order)

    async def unsubscribe(self, request: Unsubscribe) -> Reply:
        return await _done(self._hub.unsubscribe(request.channel, str(request.user), request.client))

    async def block_user(self, request: Block) -> Reply:
        return await _done(self._hub.block(str(request.user), request.channel or None, until=request.expire_at or None))

    async def unblock_user(self, request: Unblock) -> Reply:
        return await _done(self._hub.unblock(str(request.user), request.channel or None))

    async def refresh(self, request: Refresh) -> Reply:
        if request.expired:
            return await _done(
                self._hub.disconnect(str(request.user), request.client, CloseCode.EXPIRED, "connection expired")
            )
        return await _done(self._hub.refresh(str(request.user), request.client, until=request.expire_at))

    async def presence_stats(self, request: Channel) -> Reply:
        present = await self._hub.presence(request.channel)
        return {"num_clients": len(present), "num_users": len({each.user for each in present})}

    async def channels(self, request: Channels) -> Reply:
        async with self._looking:
            return await asyncio.to_thread(self._channels, request.pattern)

    async def info(self, request: Info) -> Reply:
        async with self._looking:
            hubs = await asyncio.to_thread(self._relay.clients.hubs)
        nodes = [
            {
                "uid": uid, "name": hub.name, "version": hub.version, "uptime": hub.uptime,
                "num_clients": hub.connections, "num_users": hub.users, "num_subs": hub.subscriptions,
                "num_channels": hub.channels,
            }
            for uid, hub in sorted(hubs.items())[: self._most]
        ]  # fmt: skip
        return {"nodes": nodes, "truncated": len(nodes) < len(hubs)}

    async def history_remove(self, request: Channel) -> Reply:
        text = (
            "a history cannot be removed: consumers read the same events; they end with the stream's retention or keep"
        )
        raise RefusedError(text, ErrorCode.NOT_AVAILABLE)

    def _channels(self, pattern: str | None) -> Reply:
        total, found = self._relay.clients.rooms(0, max(self._most, _SEARCHED) if pattern else self._most)
        searched = len(found)
        if pattern:
            matches = re.compile(fnmatch.translate(pattern)).match
            found = [each for each in found if matches(each[0])]
        channels = {channel: {"num_clients": members} for channel, members in found[: self._most]}
        return {"channels": channels, "truncated": searched < total or len(channels) < len(found)}


async def _done(order: Awaitable[None]) -> Reply:
    try:
        await order
    except ValueError as error:
        raise RefusedError(str(error), ErrorCode.BAD_REQUEST) from None
    return {}

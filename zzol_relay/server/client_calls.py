"""The HTTP API methods that inspect clients or send directives (control commands), using Centrifugo's formats."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.errors import is_outage
from zzol_relay.hub import CloseCode, Hub, RefusedError
from zzol_relay.hub.wire.codes import ErrorCode, try_again
from zzol_relay.hub.wire.protocol import Reply
from zzol_relay.server.config import Config
from zzol_relay.server.patterns import matcher

_MAX_SEARCHED_CHANNELS = 50_000
"""Maximum number of channels to match against a pattern, starting with those that have the most members."""


# Client libraries send null for unused fields, so these request types treat null like an omitted field.


class GivenPosition(Struct):
    offset: Annotated[int, Meta(ge=0, lt=1 << 53)] | None = None
    epoch: str | None = None

    @property
    def pair(self) -> tuple[int, str]:
        return self.offset or 0, self.epoch or ""


class Close(Struct):
    code: int | None = None
    reason: str | None = None

    def __post_init__(self) -> None:
        reason = self.reason or ""
        # A WebSocket close frame limits the reason to 123 bytes.
        if len(reason) > 123 or not reason.isascii() or not reason.isprintable():
            raise ValueError("reason may have up to 123 printable ASCII characters")
        # Allow code 0, which client libraries send when the caller specifies only a reason.
        if self.code and not 3000 <= self.code <= 4999:
            raise ValueError("Expected a `code` from 3000 to 4999")


class Connections(Struct, kw_only=True):
    user: str | int | None = None
    client: str | None = None


class Disconnect(Connections, kw_only=True):
    disconnect: Close | None = None
    whitelist: Annotated[list[Annotated[str, Meta(max_length=64)]], Meta(max_length=100)] | None = None


class Unsubscribe(Connections, kw_only=True):
    channel: str


class Subscribe(Unsubscribe, kw_only=True):
    info: Any = None
    data: msgspec.Raw = msgspec.Raw(b"null")
    recover_since: GivenPosition | None = None
    start_offset: int | None = None
    expire_at: float | None = None


class Refresh(Connections, kw_only=True):
    expired: bool | None = None
    expire_at: float | None = None


class Unblock(Struct, kw_only=True):
    user: str | int | None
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
"""The request type for each ``ClientCalls`` method."""


class ClientCalls:
    def __init__(self, relay: Relay, hub: Hub, config: Config) -> None:
        self._relay = relay
        self._hub = hub
        self._max_results = config.limits.api_channels
        # Run channels and info queries one at a time: each occupies a thread, and can be slow in a large deployment.
        self._query_lock = asyncio.Lock()
        self._thread = ThreadPool("api")

    async def disconnect(self, request: Disconnect) -> Reply:
        close = request.disconnect or Close()
        code = close.code or CloseCode.FORCE_DISCONNECT
        reason = "force disconnect" if close.reason is None else close.reason
        return await _done(
            self._hub.disconnect(request.user, request.client, code, reason, keep=request.whitelist or ())
        )

    async def subscribe(self, request: Subscribe) -> Reply:
        data = bytes(request.data)
        directive = self._hub.subscribe(
            request.channel,
            request.user,
            request.client,
            info=request.info,
            data=None if data == b"null" else data,
            since=None if request.recover_since is None else request.recover_since.pair,
            until=request.expire_at,
            start_offset=request.start_offset or 0,
        )
        return await _done(directive)

    async def unsubscribe(self, request: Unsubscribe) -> Reply:
        return await _done(self._hub.unsubscribe(request.channel, request.user, request.client))

    async def block_user(self, request: Block) -> Reply:
        return await _done(self._hub.block(_user(request), request.channel or None, until=request.expire_at or None))

    async def unblock_user(self, request: Unblock) -> Reply:
        return await _done(self._hub.unblock(_user(request), request.channel or None))

    async def refresh(self, request: Refresh) -> Reply:
        if request.expired:
            return await _done(
                self._hub.disconnect(request.user, request.client, CloseCode.EXPIRED, "connection expired")
            )
        return await _done(self._hub.refresh(request.user, request.client, until=request.expire_at))

    async def presence_stats(self, request: Channel) -> Reply:
        present = await self._hub.presence(request.channel)
        return {"num_clients": len(present), "num_users": len({each.user for each in present})}

    async def channels(self, request: Channels) -> Reply:
        try:
            matches = matcher(request.pattern) if request.pattern else None
        except ValueError as error:
            raise RefusedError(str(error), ErrorCode.BAD_REQUEST) from None
        async with self._query_lock:
            return await self._thread.run(self._channels, matches)

    async def info(self, request: Info) -> Reply:
        async with self._query_lock:
            hubs = await self._thread.run(self._relay.clients.hubs)
        nodes = [
            {
                "uid": uid, "name": hub.name, "version": hub.version, "uptime": hub.uptime,
                "num_clients": hub.connections, "num_users": hub.users, "num_subs": hub.subscriptions,
                "num_channels": hub.channels,
            }
            for uid, hub in sorted(hubs.items())[: self._max_results]
        ]  # fmt: skip
        return {"nodes": nodes, "truncated": len(nodes) < len(hubs)}

    async def history_remove(self, request: Channel) -> Reply:
        text = (
            "a history cannot be removed: consumers read the same events; they end with the stream's retention or keep"
        )
        raise RefusedError(text, ErrorCode.NOT_AVAILABLE)

    def _channels(self, matches: Callable[[str], object] | None) -> Reply:
        total, found = self._relay.clients.rooms(
            0, max(self._max_results, _MAX_SEARCHED_CHANNELS) if matches else self._max_results
        )
        searched = len(found)
        if matches:
            found = [each for each in found if matches(each[0])]
        channels = {channel: {"num_clients": members} for channel, members in found[: self._max_results]}
        return {"channels": channels, "truncated": searched < total or len(channels) < len(found)}


def _user(request: Unblock) -> str | int:
    return "" if request.user is None else request.user


async def _done(directive: Awaitable[None]) -> Reply:
    try:
        await directive
    except ValueError as error:
        raise RefusedError(str(error), ErrorCode.BAD_REQUEST) from None
    except SQLAlchemyError as error:
        if not is_outage(error):
            raise
        raise try_again("the database is unavailable, so only Redis has this change; try again") from None
    return {}

"""The HTTP API methods that publish to and read from channels, using Centrifugo's formats and error codes.

Events go straight to Redis, bypassing the outbox. "Client libraries" here means Centrifugo's API clients.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.batches import batched
from zzol_relay.base.errors import BrokerError, InvalidEventError, UnknownStreamError
from zzol_relay.base.events.data import JsonText
from zzol_relay.base.events.event import MAX_TYPE, Event, validate_channel, validate_name
from zzol_relay.base.log import get_logger
from zzol_relay.hub import Hub, RefusedError
from zzol_relay.hub.hub import check_accepts_direct, full_channel_name
from zzol_relay.server.client_calls import CLIENT_REQUESTS, ClientCalls, GivenPosition
from zzol_relay.server.config import Config

_log = get_logger("zzol_relay.server")

Reply = dict[str, Any]

INTERNAL, UNKNOWN_CHANNEL, LIMIT_EXCEEDED, BAD_REQUEST = 100, 102, 106, 107

_BROADCAST_CONCURRENCY = 32
"""Concurrent publishes per broadcast, limited so that all calls fit in ``direct_queue`` and none starves the others."""
_SMALL_EVENT_BYTES = 1024
"""Events above this size wait on a semaphore, so that together they use at most half of ``direct_queue_bytes``."""

# Never change this value: every release must map an idempotency key to the same event ID.
_EVENT_ID_NAMESPACE = uuid.UUID("6f1d3c0e-52b7-4a8e-9c41-7e0a5d2b8f63")


class Message(msgspec.Struct, kw_only=True):
    # Keep the JSON raw, because decoding and re-encoding it would alter large numbers.
    data: msgspec.Raw = msgspec.Raw()
    b64data: bytes | None = None
    tags: dict[str, str | None] | None = None
    idempotency_key: str | None = None
    delta: bool | None = None
    """Accepted but ignored, because the hub never enables delta compression for a client."""

    def __post_init__(self) -> None:
        if not self.data and self.b64data is None:
            raise ValueError("Object missing required field `data`")

    def content(self) -> JsonText | bytes:
        """Return the JSON in ``data`` or the bytes in ``b64data``. Raise ``InvalidEventError`` if both are set."""
        data = bytes(self.data)
        # Client libraries also send the unused field, with an empty or null value.
        if self.b64data is None or (data and not self.b64data):
            return JsonText(data)
        if data not in (b"", b"null"):
            raise InvalidEventError("data", "give data or b64data, not both")
        return self.b64data


class Publish(Message, kw_only=True):
    channel: str


class Broadcast(Message, kw_only=True):
    channels: Annotated[list[str], Meta(min_length=1)]


class Presence(msgspec.Struct):
    channel: str


class HistoryRequest(msgspec.Struct):
    channel: str
    limit: Annotated[int, Meta(ge=-1)] | None = None
    since: GivenPosition | None = None
    reverse: bool | None = None


class Batch(msgspec.Struct):
    commands: list[dict[str, msgspec.Raw]]
    parallel: bool | None = None


REQUESTS: dict[str, type[msgspec.Struct]] = {
    "publish": Publish,
    "broadcast": Broadcast,
    "presence": Presence,
    "history": HistoryRequest,
    **CLIENT_REQUESTS,
    "batch": Batch,
}
"""The request type for each ``Calls`` method, and for ``batch``."""


def error_reply(code: int, message: str) -> Reply:
    if code == UNKNOWN_CHANNEL:
        # Client libraries match on this exact message.
        return {"error": {"code": code, "message": "unknown channel", "detail": message}}
    return {"error": {"code": code, "message": message}}


async def reply_of(call: Awaitable[Reply]) -> Reply:
    """Await a call, and wrap its result or error in an API reply."""
    try:
        return {"result": await call}
    except RefusedError as error:
        return error_reply(error.code, str(error))
    except UnknownStreamError as error:
        return error_reply(UNKNOWN_CHANNEL, str(error))
    except InvalidEventError as error:
        return error_reply(BAD_REQUEST, str(error))
    except BrokerError as error:
        return error_reply(INTERNAL, str(error))


class Calls(ClientCalls):
    def __init__(self, relay: Relay, hub: Hub, config: Config) -> None:
        super().__init__(relay, hub, config)
        self._streams = config.streams
        self._limits = config.limits
        settings = relay.settings
        self._large_event_slots = asyncio.Semaphore(
            max(1, settings.direct_queue_bytes // 2 // settings.max_payload_bytes)
        )

    async def publish(self, request: Publish) -> Reply:
        return await self._publish(request.channel, request, request.content())

    async def broadcast(self, request: Broadcast) -> Reply:
        if len(request.channels) > self._limits.api_channels:
            text = f"more than {self._limits.api_channels} channels; split the call, or raise the limit api_channels"
            raise RefusedError(text, code=LIMIT_EXCEEDED)
        data = request.content()
        responses: list[Reply] = []
        for channels in batched(request.channels, _BROADCAST_CONCURRENCY):
            responses += await asyncio.gather(*(reply_of(self._publish(each, request, data)) for each in channels))
        return {"responses": responses}

    async def presence(self, request: Presence) -> Reply:
        channel = self._channel(request.channel)
        return {"presence": {info.client: info for info in await self._hub.presence(channel)}}

    async def history(self, request: HistoryRequest) -> Reply:
        channel = self._channel(request.channel)
        since = None if request.since is None else request.since.pair
        return await self._hub.history(channel, limit=request.limit or 0, since=since, reverse=bool(request.reverse))

    async def _publish(self, name: str, message: Message, data: JsonText | bytes) -> Reply:
        channel = self._channel(name)
        check_accepts_direct(self._hub, channel)
        if len(message.b64data or message.data) > _SMALL_EVENT_BYTES:
            async with self._large_event_slots:
                entry_id = await self._send(channel, message, data)
        else:
            entry_id = await self._send(channel, message, data)
        if self._streams[channel.partition(":")[0]].durable:
            # Return no position: in a durable stream only recorded events have offsets, and this call must not wait for
            # the database.
            return {}
        try:
            offset, epoch = await self._hub.position(channel, entry_id)
        except (BrokerError, RefusedError) as error:
            # The event is already published, so returning an error would make the caller send a duplicate.
            _log.warning("an event was published, but its position is unknown", extra={"error": str(error)})
            return {}
        return {"offset": offset, "epoch": epoch}

    def _send(self, channel: str, message: Message, data: JsonText | bytes) -> Awaitable[str]:
        tags = {name: value for name, value in (message.tags or {}).items() if value is not None}
        type_, latest, key = tags.pop("type", "message"), tags.pop("latest", None), message.idempotency_key
        if key or tags or latest is not None or isinstance(data, bytes):
            event_id = uuid.uuid5(_EVENT_ID_NAMESPACE, f"{channel}\n{key}") if key else None
            event = Event(channel, type_, data, event_id=event_id, latest=latest, tags=tags)
            return self._relay.publish(event, once=bool(key))
        # The fast path, which client inputs use too.
        validate_name("type", type_, MAX_TYPE)
        entry_id: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        process_of(self._relay).realtime.direct.forward(channel, type_, data.text, entry_id)
        return entry_id

    def _channel(self, name: str) -> str:
        """Validate a channel name and return it in full, adding the default stream if it has no stream prefix."""
        channel = full_channel_name(self._hub, name)
        validate_channel(channel)
        stream, _, key = channel.partition(":")
        if stream not in self._streams:
            raise UnknownStreamError(stream, tuple(self._streams))
        if not key:
            raise InvalidEventError("channel", f"{channel!r} has no key; write '{channel}:KEY'")
        return channel

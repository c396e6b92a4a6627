"""Serve an ``attach`` client: validate its first message and token, then pass its session to the ``play`` callback."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, Self

import msgspec

from zzol_relay.base.log import get_logger
from zzol_relay.compat.hub import codes, messages
from zzol_relay.compat.hub.attachments import Attached, Attachments
from zzol_relay.compat.hub.client import AttachClient
from zzol_relay.compat.hub.codes import AttachRefusedError, DisconnectedError
from zzol_relay.compat.hub.connections import OldConnection
from zzol_relay.compat.hub.tokens import room_of
from zzol_relay.compat.hub.values import timeouts_of
from zzol_relay.hub.auth.tokens import Grant, TokenError, TokenExpiredError
from zzol_relay.hub.limits import TokenBucket, input_bucket
from zzol_relay.hub.wire.codes import CloseCode, RefusedError

_log = get_logger("zzol_relay.hub")

_ATTACH = msgspec.json.Decoder(messages.Attach)


class Session:
    """A client in a room. Iterating over the session yields the client's decoded messages until it leaves.

    Invalid or rate-limited messages get an error reply. After too many of them, the client is disconnected.
    """

    attached: Attached

    def __init__(self, attachments: Attachments, client: AttachClient) -> None:
        self.connection = client.own
        self.subject: str | None = None
        self._attachments = attachments
        self._client = client
        self._limits = limits = attachments.hub.limits
        now = time.monotonic()
        self._messages = input_bucket(limits, now)
        self._strikes = TokenBucket(limits.strikes / 20.0, limits.strikes, now)

    @property
    def room(self) -> str:
        return self.attached.room

    def send(self, message: bytes | dict[str, Any] | msgspec.Struct) -> bool:
        """Send text, or an object as JSON, to this client only. Return False if the client is closed."""
        text = messages.as_text(message) if isinstance(message, bytes) else messages.encode(message)
        return self._client.send_now(self._attachments.view(text, self._client.user))

    def refuse(self, code: str, message: str, ref: int | str | None = None) -> None:
        """Tell the client that one of its messages was refused."""
        self._attachments.hub._refused(code)
        self._send_error(code, message, ref)

    def close(self, code: int = codes.CLOSE_ENDED, reason: str = "") -> None:
        self._client.flush_all()
        self.connection.close(code, reason)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        try:
            while True:
                message = await self._receive(timeouts_of(self._limits)[0] or None)
                if self._is_kicked:
                    continue
                if not self._messages.take(time.monotonic()):
                    self.refuse("rate", f"more than {self._limits.messages_per_second:g} messages a second")
                    if not self._messages.take_delayed(time.monotonic()):
                        self._strike(codes.CLOSE_FLOOD, "far too many messages")
                    continue
                decoded, problem = messages.decode(message, self._attachments.decoder)
                if not problem:
                    return decoded
                self.refuse("invalid", problem)
                self._strike(codes.CLOSE_PROTOCOL, "too many invalid messages")
        except TimeoutError:
            self.close(codes.CLOSE_IDLE, "no message came for too long")
        except DisconnectedError:
            pass
        raise StopAsyncIteration

    @property
    def _is_kicked(self) -> bool:
        """Whether the server closed the client for good, in which case its pending messages are ignored.

        A client that was asked to reconnect, as in a drain, doesn't count as kicked.
        """
        return self._client.ignore_messages and not 3000 <= (self._client.closed_with or 0) < 3500

    async def _open(self) -> None:
        """Perform the attach handshake. Raises ``DisconnectedError`` or ``AttachRefusedError``."""
        try:
            first = await self._receive(self._limits.handshake_timeout)
        except TimeoutError:
            self._end("handshake", codes.CLOSE_HANDSHAKE, "no attach message came")
        self._messages.take(time.monotonic())
        request, problem = messages.decode(first, _ATTACH)
        if problem:
            self._send_error("invalid", problem)
            self._end("invalid", codes.CLOSE_PROTOCOL, "the first message must be an attach")
        attachments = self._attachments
        attachments.admit(self._client, await self._grant(request))
        self.subject = None if attachments.authenticator.tokens is None else self._client.user
        self.attached = await attachments.attach(self._client, request.room, request.resume, attachments.snapshot)

    async def _grant(self, request: messages.Attach) -> Grant:
        authenticator = self._attachments.authenticator
        try:
            grant = await authenticator.with_new_keys(lambda: authenticator.connection(request.token))
        except TokenExpiredError:
            self._end("expired", codes.CLOSE_EXPIRED, "the token has expired")
        except TokenError as error:
            self._end("token", codes.CLOSE_UNAUTHORIZED, str(error))
        except RefusedError as error:
            self._end("token", codes.CLOSE_TRY_LATER, str(error))
        if (room := room_of(grant)) is None:
            return grant
        if room != request.room:
            self._end("token", codes.CLOSE_FORBIDDEN, "the token is for another room")
        # Old-format tokens are only checked on attach, so the grant never expires.
        return Grant(grant.user, allow=(self._attachments.channel(room),), info=grant.info)

    async def _receive(self, seconds: float | None) -> str | bytes:
        async with asyncio.timeout(seconds):
            message = await self.connection.receive()
        size = len(message if isinstance(message, bytes) else message.encode(errors="surrogatepass"))
        if size > self._limits.max_message:
            self._end("size", codes.CLOSE_TOO_BIG, f"over {self._limits.max_message} bytes")
        return message

    def _send_error(self, code: str, message: str, ref: int | str | None = None) -> None:
        self.send({"op": "error", "code": code, "message": message} | ({} if ref is None else {"ref": ref}))

    def _strike(self, code: int, reason: str) -> None:
        if not self._strikes.take(time.monotonic()):
            self._end("flood", code, reason)

    def _end(self, counted: str, code: int, reason: str) -> NoReturn:
        self._attachments.hub._refused(counted)
        self.close(code, reason)
        raise DisconnectedError(code) from None


Play = Callable[[Session], Awaitable[None]]


async def serve(attachments: Attachments, connection: OldConnection, play: Play) -> None:
    """Serve one client until it is gone. Nothing that the client or ``play`` does makes this raise."""
    with attachments.client_of(connection) as client:
        if attachments.hub.draining:
            # The client connected just before the drain began, so drain() may have missed it.
            client.close(CloseCode.SHUTDOWN, "the server restarts")
        session = Session(attachments, client)
        try:
            await session._open()
            await play(session)
            session.close()
        except DisconnectedError:
            pass
        except AttachRefusedError as error:
            attachments.hub._refused("closed")
            session.close(error.code, error.reason)
        except Exception:
            _log.exception("a session failed", extra={"stream": attachments.stream})
            client.close(CloseCode.SERVER_ERROR, "the server failed")
        finally:
            attachments.detach(connection, "")

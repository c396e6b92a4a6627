"""The interface for streaming HTTP responses, and an implementation that works on any ASGI server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.asgi_server import ConnectionHandle

_log = get_logger("zzol_relay.hub")

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Headers = Sequence[tuple[bytes, bytes]]

CLOSE_TIMEOUT_SECONDS = 5.0
SOCKET_OFFER = "zzol_relay.socket_offer"
"""The ASGI scope key under which a request's ``SocketOffer`` is stored."""

_CHUNK_BYTES = 64 * 1024
"""Maximum size of one ASGI send. The server accepts a whole chunk at once, after which ``buffered`` can't count it."""
_LAST_SEND_TIMEOUT_SECONDS = 0.1
_NOT_TO_BE_COMPRESSED = (b"content-encoding", b"identity")
"""Bypasses the application's gzip middleware, which would keep a compressor per client and might buffer messages."""


class ResponseStream(Protocol):
    """A streaming 200 response. Headers are sent with the first write. No method raises if the client disconnects."""

    @property
    def buffered(self) -> int:
        """The number of bytes written but not yet sent."""
        ...

    @property
    def closed(self) -> bool:
        """Whether the response has stopped accepting writes."""
        ...

    def write(self, data: bytes) -> None:
        """Write without waiting. The hub watches ``buffered``, and aborts a client that does not read."""
        ...

    def close(self) -> None:
        """End the response once all written data is sent. Abort if the client doesn't read it within a few seconds."""
        ...

    def abort(self) -> None:
        """End the response immediately, discarding unsent data."""
        ...

    async def wait(self) -> None:
        """Wait until the response ends or the client disconnects."""
        ...

    async def finish(self) -> None:
        """Close the response and release its resources. This takes a few seconds at most."""
        ...


class SocketOffer(Protocol):
    """Operations beyond ASGI that the web server in ``serve`` provides for a request."""

    async def wait_for_turn(self) -> bool:
        """Wait in the queue that paces handshakes. Returns False if the queue is full."""
        ...

    def take(self, headers: Headers) -> ResponseStream:
        """Take over the socket from the web server. The request must have been read completely."""
        ...


class AsgiResponse:
    """A ``ResponseStream`` that is sent through ASGI.

    ASGI's ``send`` waits for slow clients, which the hub must never do, so a background task sends the written data.
    ``buffered`` doesn't include the server's own buffer (in uvicorn, 64 KiB plus one chunk).
    """

    def __init__(self, receive: Receive, send: Send, headers: Headers, server: ConnectionHandle) -> None:
        self._send = send
        self._server = server
        self._client_has_left = False
        headers = [*headers, _NOT_TO_BE_COMPRESSED]
        self._head: Message | None = {"type": "http.response.start", "status": 200, "headers": headers}
        self._unsent = bytearray()
        self._being_sent = 0
        self._closing: asyncio.TimerHandle | None = None
        self._is_complete = False
        self._wake_sender = asyncio.Event()
        self._ended = asyncio.Event()
        self._tasks = (
            start_task(self._keep_sending(), name="zzol-relay-hub-http"),
            start_task(self._wait_for_disconnect(receive), name="zzol-relay-hub-http-receive"),
        )

    @property
    def buffered(self) -> int:
        return len(self._unsent) + self._being_sent

    @property
    def closed(self) -> bool:
        return self._closing is not None or self._ended.is_set()

    def write(self, data: bytes) -> None:
        if not self.closed:
            self._unsent += data
            self._wake_sender.set()

    def close(self) -> None:
        if not self.closed:
            self._closing = asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_SECONDS, self.abort)
            self._wake_sender.set()

    def abort(self) -> None:
        # ASGI can't abort a connection. ``finish`` makes sure that the server closes the socket.
        self._unsent.clear()
        self._ended.set()

    async def wait(self) -> None:
        await self._ended.wait()

    async def finish(self) -> None:
        self.close()
        try:
            await self.wait()
        finally:
            if self._closing is not None:
                self._closing.cancel()
            await end_tasks(self._tasks)
        if not self._client_has_left:
            self._server.abort_if_unread(after=CLOSE_TIMEOUT_SECONDS if self._is_complete else 0)
        if not self._is_complete:
            # Try to complete the response anyway. Otherwise servers log an error, and Daphne keeps the socket open.
            with suppress(Exception):
                async with asyncio.timeout(_LAST_SEND_TIMEOUT_SECONDS):
                    await self._send_body(b"", more=False)

    async def _keep_sending(self) -> None:
        try:
            while self._unsent or self._closing is None:
                if self._unsent:
                    await self._send_piece()
                else:
                    self._wake_sender.clear()
                    await self._wake_sender.wait()
            self._is_complete = True
            await self._send_body(b"", more=False)
        except Exception as error:
            # Each server raises a different exception when the client has disconnected.
            _log.debug("sending over ASGI failed", extra={"error": type(error).__name__})
        finally:
            self.abort()

    async def _send_piece(self) -> None:
        piece = bytes(self._unsent[:_CHUNK_BYTES])
        del self._unsent[:_CHUNK_BYTES]
        self._being_sent = len(piece)
        await self._send_body(piece, more=True)
        self._being_sent = 0

    async def _send_body(self, body: bytes, *, more: bool) -> None:
        head = self._head
        if head is not None:
            self._head = None
            await self._send(head)
        await self._send({"type": "http.response.body", "body": body, "more_body": more})

    async def _wait_for_disconnect(self, receive: Receive) -> None:
        try:
            while (await receive())["type"] != "http.disconnect":
                # Discard the unread body of a GET request.
                await asyncio.sleep(0)
            # Servers also send http.disconnect when the response is complete.
            self._client_has_left = not self._is_complete
        finally:
            self.abort()

"""A streaming HTTP response, and how it is sent through any ASGI server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.asgi_server import ConnectionHandle

_log = get_logger("zzol_relay.hub")

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Headers = Sequence[tuple[bytes, bytes]]

CLOSE_TIMEOUT_SECONDS = 5.0
SOCKET_OFFER = "zzol_relay.socket_offer"
"""The key of a ``SocketOffer`` in the scope of a request."""

_CHUNK_BYTES = 64 * 1024
"""The server takes each piece whole, and then hides it from ``buffered``."""
_LAST_SEND_TIMEOUT_SECONDS = 0.1
_NOT_TO_BE_COMPRESSED = (b"content-encoding", b"identity")
"""For an application's gzip middleware. It would keep a compressor for each client, and may hold messages back."""


class EndlessResponse(Protocol):
    """A response with the status 200. Its head is sent with the first write. Nothing raises if the client has gone."""

    @property
    def buffered(self) -> int:
        """Bytes that were written and that the network has not taken yet."""
        ...

    @property
    def closed(self) -> bool:
        """Whether the client can get nothing further."""
        ...

    def write(self, data: bytes) -> None:
        """Write without waiting. The hub watches ``buffered``, and aborts a client that does not read."""
        ...

    def close(self) -> None:
        """End the response after all that was written. Aborts if the client has not read that in a few seconds."""
        ...

    def abort(self) -> None:
        """End at once, and drop what is not sent."""
        ...

    async def wait(self) -> None:
        """Wait until the response has ended, or the client has gone."""
        ...

    async def finish(self) -> None:
        """Close it, and free all that it has. Takes a few seconds at most."""
        ...


class SocketOffer(Protocol):
    """What the listener of ``serve`` can do for a request, beyond ASGI."""

    async def wait_for_turn(self) -> bool:
        """Wait in the queue that paces handshakes. Returns False if the queue is full."""
        ...

    def take(self, headers: Headers) -> EndlessResponse:
        """Take the socket away from the web server. The request must have been read."""
        ...


class AsgiResponse:
    """ASGI's ``send`` waits for a slow client, but the hub must not. So a task sends what has been written.

    ``buffered`` does not include the server's own buffer (uvicorn: 64 KiB and one piece).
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
            asyncio.create_task(self._keep_sending(), name="zzol-relay-hub-http"),
            asyncio.create_task(self._wait_for_disconnect(receive), name="zzol-relay-hub-http-receive"),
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
        # ASGI has no abort. ``finish`` sees to it that the server closes the socket.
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
            # Servers log an error for a response that was left open, and Daphne keeps its socket.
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
            # Each server raises another error when the client has gone.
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
                # The body of a GET, which nobody needs.
                await asyncio.sleep(0)
            # A server also says this when the response is complete.
            self._client_has_left = not self._is_complete
        finally:
            self.abort()

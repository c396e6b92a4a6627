"""Adapter for Starlette, FastAPI and plain ASGI WebSockets.

ASGI's ``send`` waits for slow clients, which the hub must never do, so each connection has an outgoing queue and a task
that drains it. The hub closes the connection if the queue grows too long.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, Protocol

from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.asgi_server import ConnectionHandle, find_transport
from zzol_relay.hub.wire.codes import CloseCode
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.send_queue import unsent_in_kernel

_log = get_logger("zzol_relay.hub")

_CLOSE_TIMEOUT_SECONDS = 5.0


class AsgiSocket(Protocol):
    """A Starlette or FastAPI WebSocket, or any other object with these three members."""

    @property
    def scope(self) -> MutableMapping[str, Any]: ...
    async def receive(self) -> MutableMapping[str, Any]: ...
    async def send(self, message: Any) -> None: ...


class AsgiConnection:
    """Adapts an accepted ASGI WebSocket to the hub's ``Connection`` interface.

    Create it inside a running event loop, and await ``finish`` when done. ``buffered`` doesn't include the server's own
    buffer (64 KiB in uvicorn).
    """

    def __init__(self, socket: AsgiSocket) -> None:
        self._socket = socket
        self._server = ConnectionHandle(getattr(socket, "scope", {}))
        self._transport = find_transport(socket)
        self._queue: deque[bytes] = deque()
        self._bytes = 0
        self._binary = False
        self._ending: tuple[int, str] | None = None
        self._loop = asyncio.get_running_loop()
        # Use a future, because waiting for an asyncio.Event costs a system call before Python 3.12.
        self._has_work: asyncio.Future[None] = self._loop.create_future()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._sender = start_task(self._send(), name="zzol-relay-hub-asgi")

    @property
    def buffered(self) -> int:
        return self._bytes

    def _unsent_downstream(self) -> int:
        transport = self._transport
        if transport is None or transport.is_closing():
            return 0
        return transport.get_write_buffer_size() + unsent_in_kernel(transport)

    @property
    def closed(self) -> bool:
        return self._ending is not None or self._ended.done()

    def write(self, frames: Frames) -> None:
        if self.closed:
            return
        self._binary = frames.binary
        self._queue.extend(frames.messages)
        self._bytes += sum(map(len, frames.messages))
        self._wake_sender()

    def close(self, code: int, reason: str) -> None:
        if not self.closed:
            self._ending = (code, reason)
            # The close frame is queued behind all unsent messages, so time out in case the client has stopped reading.
            asyncio.get_running_loop().call_later(_CLOSE_TIMEOUT_SECONDS, self.abort, code, reason)
            self._wake_sender()

    def abort(self, code: int, reason: str) -> None:
        self._queue.clear()
        self._bytes = 0
        # ASGI has no abort. Making read() return ends the application's handler, and the server then closes the socket.
        self._end()
        if not self._sender.done():
            self._sender.cancel()

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        receiver = start_task(self._receive(on_message), name="zzol-relay-hub-asgi-receive")
        try:
            await asyncio.wait((receiver, self._ended), return_when=asyncio.FIRST_COMPLETED)
            if receiver.done():
                receiver.result()
        finally:
            if not receiver.done():
                await _cancel_and_wait(receiver)

    async def finish(self) -> None:
        """Flush the queue, close the connection and stop the sender task. This takes a few seconds at most."""
        self.close(CloseCode.SERVER_ERROR.value, "")
        if not self._ended.done():
            await asyncio.wait((self._sender,), timeout=_CLOSE_TIMEOUT_SECONDS)
        await _cancel_and_wait(self._sender)
        self._queue.clear()
        self._bytes = 0
        self._end()
        # The server waits for the client to read the remaining data, even if the client has sent a close frame.
        self._server.abort_if_unread(after=_CLOSE_TIMEOUT_SECONDS)

    async def _receive(self, on_message: Callable[[bytes], None]) -> None:
        while (message := await self._socket.receive())["type"] == "websocket.receive":
            text = message.get("text")
            if text is not None:
                on_message(text.encode(errors="replace"))
            else:
                on_message(message.get("bytes") or b"")
            # The server may have buffered thousands of messages from this client, so yield to the other clients.
            await asyncio.sleep(0)
        self._end()

    async def _send(self) -> None:
        try:
            while True:
                while self._queue:
                    message = self._queue.popleft()
                    if self._binary:
                        await self._socket.send({"type": "websocket.send", "bytes": message})
                    else:
                        await self._socket.send({"type": "websocket.send", "text": message.decode()})
                    self._bytes -= len(message)
                if self._ending is not None:
                    code, reason = self._ending
                    await self._socket.send({"type": "websocket.close", "code": code, "reason": reason})
                    self._end()
                    return
                self._has_work = self._loop.create_future()
                await self._has_work
        except asyncio.CancelledError:
            raise
        except Exception as error:
            # Every server raises a different exception when the client has disconnected. Nothing more can be sent.
            _log.debug("sending over ASGI failed", extra={"error": type(error).__name__})
            self._queue.clear()
            self._bytes = 0
            self._end()

    def _wake_sender(self) -> None:
        if not self._has_work.done():
            self._has_work.set_result(None)

    def _end(self) -> None:
        if not self._ended.done():
            self._ended.set_result(None)


async def _cancel_and_wait(task: asyncio.Future[Any]) -> None:
    """Cancel ``task`` and wait until it has ended."""
    task.cancel()
    # Avoid gather(): if the caller is canceled while waiting, it raises the task's CancelledError instead of the
    # caller's. anyio's cancel scopes, used by Starlette's test client, don't recognize that exception.
    await asyncio.wait((task,))
    if not task.cancelled():
        task.exception()


def headers(scope: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    return ((name.decode("latin-1"), value.decode("latin-1")) for name, value in scope.get("headers", ()))


def header(scope: Mapping[str, Any], name: str) -> str | None:
    """Return the header with this lowercase name, or None. Repeats are joined so that they match no allowed value."""
    values = [value.decode("latin-1") for key, value in scope.get("headers", ()) if key == name.encode()]
    return ", ".join(values) if values else None


async def refuse(socket: AsgiSocket, status: int, text: str) -> None:
    """Refuse the handshake with an HTTP status. Servers that do not support this answer 403."""
    if "websocket.http.response" in socket.scope.get("extensions", ()):
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"retry-after", b"1")]
        await socket.send({"type": "websocket.http.response.start", "status": status, "headers": headers})
        await socket.send({"type": "websocket.http.response.body", "body": text.encode() + b"\n"})
    else:
        # These close codes mean "try again later" and "policy violation".
        code = 1013 if status == 503 else 1008
        await socket.send({"type": "websocket.close", "code": code, "reason": text})

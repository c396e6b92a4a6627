"""The WebSocket of a bot. It uses picows, because a thousand bots share their machine with the server."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable
from typing import Any

import msgspec
from picows import WSCloseCode, WSError, WSFrame, WSListener, WSMsgType, WSTransport, ws_connect

__all__ = ["BotSocket"]

_log = logging.getLogger("game_server")

_OPEN_TIMEOUT = 10.0
_CLOSE_TIMEOUT = 1.0
_decode = functools.lru_cache(32)(msgspec.json.Decoder().decode_lines)
"""All bots of a room get the same bytes, and none changes a message. So they share the work."""


class BotSocket(WSListener):
    """Calls ``receive`` with each message. Like a browser, it sends no pings of its own."""

    def __init__(self, receive: Callable[[dict[str, Any]], None]) -> None:
        self._receive = receive
        self._parts = b""
        self._close_code = 1006
        self._opened = self._abandoned = False

    async def open(self, url: str) -> None:
        """Raises ``OSError`` or ``TimeoutError``."""
        try:
            async with asyncio.timeout(_OPEN_TIMEOUT):
                await ws_connect(lambda: self, url, websocket_handshake_timeout=_OPEN_TIMEOUT, use_aiofastnet=False)
        except WSError as error:
            raise ConnectionError(f"no handshake: {error}") from error
        except BaseException:
            # picows goes on with the handshake after a cancellation.
            self._abandoned = True
            if self._opened:
                self.transport.abort()
            raise
        if not self._opened:
            raise ConnectionError("no handshake: the server closed the connection")

    def send(self, message: dict[str, Any]) -> None:
        """This does not wait. It does nothing if the connection has ended."""
        if not self.transport.is_closing():
            self._websocket.send(WSMsgType.TEXT, msgspec.json.encode(message))

    async def close(self) -> None:
        """Say goodbye, and wait a moment for the answer."""
        try:
            if not self.transport.is_closing():
                self._websocket.send_close(WSCloseCode.OK)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT):
                    await self.wait_closed()
        finally:
            self.transport.abort()

    async def wait_closed(self) -> int:
        """Returns the server's close code, or 1006."""
        try:
            await self._websocket.wait_disconnected()
        except Exception:
            _log.exception("a bot could not handle a message, and closed its connection")
        return self._close_code

    def on_ws_connected(self, transport: WSTransport) -> None:
        """picows calls this."""
        self._websocket, self.transport = transport, transport.underlying_transport
        self._opened = True
        if self._abandoned:
            self.transport.abort()

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        """picows calls this, except for pings."""
        kind = frame.msg_type
        if kind == WSMsgType.CLOSE:
            self._close_code = int.from_bytes(frame.get_payload_as_bytes()[:2], "big") or 1005
            transport.send_close(WSCloseCode.OK)
            transport.disconnect()
        elif kind != WSMsgType.PONG:
            self._parts += frame.get_payload_as_bytes()
            if frame.fin:
                message, self._parts = self._parts, b""
                for reply in _decode(message):
                    self._receive(reply)

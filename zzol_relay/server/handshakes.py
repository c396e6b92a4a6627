"""Spreads the WebSocket handshakes of a crowd over the turns of the event loop, so that connected clients go on.

A handshake costs as much as several inputs, also if the hub refuses it. Thousands in one turn would take seconds.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

__all__ = ["PER_TURN", "Handshakes"]

PER_TURN = 8
_MAX_WAITING = 1000
_TEXT = b"the server is overloaded; come back\n"
_REFUSAL = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n"
    b"Content-Type: text/plain; charset=utf-8\r\nContent-Length: %d\r\n\r\n%b" % (len(_TEXT), _TEXT)
)


class Handshakes:
    """If too many wait, further ones get 503 at once, and ``refused`` is called."""

    def __init__(self, refused: Callable[[], None]) -> None:
        self._refused = refused
        self._waiting: deque[tuple[asyncio.Transport, Callable[[], None]]] = deque()
        self._begun = 0
        """In this turn. Unless it is 0, ``_next_turn`` is scheduled."""

    def add(self, transport: asyncio.Transport, begin: Callable[[], None]) -> None:
        if self._begun < PER_TURN and not self._waiting:
            self._count()
            begin()
        elif len(self._waiting) < _MAX_WAITING:
            transport.pause_reading()
            self._waiting.append((transport, begin))
        else:
            self._refused()
            transport.write(_REFUSAL)
            transport.close()

    def _count(self) -> None:
        if not self._begun:
            asyncio.get_running_loop().call_soon(self._next_turn)
        self._begun += 1

    def _next_turn(self) -> None:
        self._begun = 0
        while self._waiting and self._begun < PER_TURN:
            transport, begin = self._waiting.popleft()
            if not transport.is_closing():
                self._count()
                transport.resume_reading()
                begin()

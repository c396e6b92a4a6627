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
_REFUSALS_PER_TURN = 32
"""More than the listener accepts in a turn, so the queue cannot grow for long."""
_TEXT = b"the server is overloaded; come back\n"
_REFUSAL = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n"
    b"Content-Type: text/plain; charset=utf-8\r\nContent-Length: %d\r\n\r\n%b" % (len(_TEXT), _TEXT)
)


class Handshakes:
    """If too many wait, the newest get 503, and ``refused`` is called for each."""

    def __init__(self, refused: Callable[[], None]) -> None:
        self._refused = refused
        self._waiting: deque[tuple[asyncio.Transport, Callable[[], None]]] = deque()
        self._begun = 0
        """In this turn."""
        self._scheduled = False

    def add(self, transport: asyncio.Transport, begin: Callable[[], None]) -> None:
        self._schedule()
        if self._begun < PER_TURN and not self._waiting:
            self._begun += 1
            begin()
        else:
            transport.pause_reading()
            self._waiting.append((transport, begin))

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._begun, self._scheduled = 0, False
        if self._waiting:
            self._schedule()
        for _number in range(min(_REFUSALS_PER_TURN, len(self._waiting) - _MAX_WAITING)):
            transport, _ = self._waiting.pop()
            self._refused()
            if not transport.is_closing():
                transport.write(_REFUSAL)
                transport.close()
        while self._waiting and self._begun < PER_TURN:
            transport, begin = self._waiting.popleft()
            if not transport.is_closing():
                self._begun += 1
                transport.resume_reading()
                begin()

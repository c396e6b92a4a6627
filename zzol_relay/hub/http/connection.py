"""A streaming response as a ``Connection`` of the hub."""

from __future__ import annotations

import abc
import contextvars
from collections.abc import Callable

from zzol_relay.hub.http.response import EndlessResponse
from zzol_relay.hub.wire.connection import Frames


class ResponseConnection(abc.ABC):
    """Base class of the HTTP connections. A subclass frames the messages. ``first_commands`` came with the request."""

    def __init__(self, response: EndlessResponse, first_commands: bytes = b"") -> None:
        self.response = response
        self._first_commands = first_commands
        self._on_message: Callable[[bytes], None] | None = None

    @abc.abstractmethod
    def write(self, frames: Frames) -> None:
        """Write the messages to ``response``."""

    @abc.abstractmethod
    def close_message(self, code: int, reason: str) -> bytes:
        """The last bytes of the response. HTTP has no close frame, so they tell the client whether to reconnect."""

    @property
    def buffered(self) -> int:
        return self.response.buffered

    @property
    def closed(self) -> bool:
        return self.response.closed

    def close(self, code: int, reason: str) -> None:
        if not self.closed:
            self.response.write(self.close_message(code, reason))
            self.response.close()

    def abort(self, code: int, reason: str) -> None:
        # The close message is usually lost too. The client then sees a network error, and reconnects.
        self.close(code, reason)
        self.response.abort()

    def deliver(self, message: bytes) -> None:
        """Give the hub commands of this client. Does nothing unless the hub is reading."""
        if self._on_message is not None:
            self._on_message(message)

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        # The application's callbacks see the context variables of this request, whichever request brings the command.
        context = contextvars.copy_context()
        self._on_message = lambda message: context.run(on_message, message)
        try:
            if self._first_commands:
                self.deliver(self._first_commands)
                self._first_commands = b""
            await self.response.wait()
        finally:
            self._on_message = None

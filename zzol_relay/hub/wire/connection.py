"""The hub's connection interface and outgoing frames. See ``websockets`` and ``asgi`` for implementations."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Protocol

PROTOBUF_SUBPROTOCOL = "centrifuge-protobuf"


def select_subprotocol(offered: Sequence[str]) -> str | None:
    """Return the first offered subprotocol that the hub supports, if any. Most JSON clients offer none."""
    return next((each for each in offered if each in (PROTOBUF_SUBPROTOCOL, "centrifuge-json")), None)


class Frames:
    """A sequence of messages, encoded once and shared by all the connections that receive them.

    Each message gets its own frame. The protocol allows several per frame, but centrifuge-js before 5.8 may process
    those out of order.

    Args:
        messages: The encoded messages. Send each one as a separate WebSocket message.
        binary: Whether the messages are binary rather than text.
        kinds: Maps the index of each "latest only" message to its kind.

    Attributes:
        wire (bytes): The messages as raw WebSocket frames, for connections that use no extensions.
    """

    __slots__ = ("binary", "channel", "kinds", "messages", "wire")

    def __init__(self, messages: Sequence[bytes], binary: bool = False, kinds: Mapping[int, Hashable] = {}) -> None:
        self.messages = messages
        self.binary = binary
        self.kinds = kinds
        # If the messages are publications, joins or leaves, their channel as the client names it.
        self.channel = ""
        self.wire = b"".join([_header(len(message), binary) + message for message in messages])


def join_frames(parts: Sequence[Frames]) -> Frames:
    """Concatenate frames without encoding them again."""
    messages: list[bytes] = []
    kinds: dict[int, Hashable] = {}
    for part in parts:
        if part.kinds:
            kinds |= {len(messages) + index: kind for index, kind in part.kinds.items()}
        messages += part.messages
    joined = Frames.__new__(Frames)
    joined.messages = messages
    joined.binary = parts[0].binary
    joined.kinds = kinds
    joined.channel = ""
    joined.wire = b"".join([part.wire for part in parts])
    return joined


@functools.lru_cache(4096)
def _header(size: int, binary: bool) -> bytes:
    """Build the header of an unmasked server-to-client frame (RFC 6455, section 5.2)."""
    kind = b"\x82" if binary else b"\x81"
    if size < 126:
        return kind + size.to_bytes(1, "big")
    if size < 65536:
        return kind + b"\x7e" + size.to_bytes(2, "big")
    return kind + b"\x7f" + size.to_bytes(8, "big")


class Connection(Protocol):
    """The WebSocket interface that ``Hub.serve`` expects.

    Only ``read`` may wait. Using a closed connection must not raise an exception.
    """

    @property
    def buffered(self) -> int:
        """The number of bytes written but not yet handed to the network."""
        ...

    @property
    def closed(self) -> bool:
        """Whether the connection is closing or closed, and so accepts no new messages."""
        ...

    def write(self, frames: Frames) -> None:
        """Write the messages without waiting. Does nothing if the connection is closing."""
        ...

    def close(self, code: int, reason: str) -> None:
        """Send all buffered messages, then close. Abort after a few seconds if the client doesn't respond."""
        ...

    def abort(self, code: int, reason: str) -> None:
        """Close immediately, discarding any unsent messages."""
        ...

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        """Pass each incoming message to ``on_message`` until the connection closes. Text is passed as UTF-8 bytes."""
        ...


def unsent_downstream(connection: Connection) -> int:
    """Return the number of unsent bytes in the web server or kernel that ``buffered`` doesn't include.

    This costs a system call. The result is 0 for connections that can't measure it, such as custom implementations.
    """
    measure = getattr(connection, "_unsent_downstream", None)
    return 0 if measure is None else int(measure())

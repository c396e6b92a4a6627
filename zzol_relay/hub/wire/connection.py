"""What the hub needs from a connection, and the messages that it writes. ``websockets`` and ``asgi`` have adapters."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Protocol

PROTOBUF_SUBPROTOCOL = "centrifuge-protobuf"


def select_subprotocol(offered: Sequence[str]) -> str | None:
    """The first offered subprotocol that the hub supports. Most JSON clients offer none."""
    return next((each for each in offered if each in (PROTOBUF_SUBPROTOCOL, "centrifuge-json")), None)


class Frames:
    """Encoded messages, in order. They are prepared once, however many connections get them.

    The protocol allows several messages in one frame, but centrifuge-js before 5.8 may then mix up their order.

    Args:
        messages: Send each of these as one WebSocket message.
        binary: Whether they are binary messages, or text.
        kinds: Marks the "latest only" messages by their index.

    Attributes:
        wire (bytes): The messages as frames, for connections without extensions.
    """

    __slots__ = ("binary", "kinds", "messages", "wire")

    def __init__(self, messages: Sequence[bytes], binary: bool = False, kinds: Mapping[int, Hashable] = {}) -> None:
        self.messages = messages
        self.binary = binary
        self.kinds = kinds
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
    joined.wire = b"".join([part.wire for part in parts])
    return joined


@functools.lru_cache(4096)
def _header(size: int, binary: bool) -> bytes:
    """The beginning of an unmasked frame, as a server sends it (RFC 6455, section 5.2)."""
    kind = b"\x82" if binary else b"\x81"
    if size < 126:
        return kind + size.to_bytes(1, "big")
    if size < 65536:
        return kind + b"\x7e" + size.to_bytes(2, "big")
    return kind + b"\x7f" + size.to_bytes(8, "big")


class Connection(Protocol):
    """A WebSocket for ``Hub.serve``. Only ``read`` waits. Nothing raises if the connection is closed."""

    @property
    def buffered(self) -> int:
        """Bytes that were written and that the network has not taken yet."""
        ...

    @property
    def closed(self) -> bool:
        """Whether the client can get no further message."""
        ...

    def write(self, frames: Frames) -> None:
        """Write the messages without waiting. Does nothing if the connection is closing."""
        ...

    def close(self, code: int, reason: str) -> None:
        """Close after everything that was written is sent. Aborts after a few seconds if the client does not answer."""
        ...

    def abort(self, code: int, reason: str) -> None:
        """Close at once and drop what is not sent."""
        ...

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        """Call ``on_message`` with each message, text as UTF-8. Returns when the connection is closed."""
        ...


def unsent_downstream(connection: Connection) -> int:
    """The bytes that have left ``buffered``, and still wait in the web server or the kernel. It takes a system call.

    0 for a connection that cannot measure them, such as an application's own.
    """
    measure = getattr(connection, "_unsent_downstream", None)
    return 0 if measure is None else int(measure())

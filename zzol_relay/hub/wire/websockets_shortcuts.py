"""For speed: three shortcuts past the ``websockets`` library. The hub is correct without this file.

A shortcut must save a twentieth of the server's CPU time for a tap in ``bench taps``, or it should go:

- Frames are encoded once for a room, and written to the transport. That saves 7 to 10 % with five players in a room.
- A read with exactly one message does not go through the library's parser. That saves 5 to 6 %.
- A message goes to a callback, so no task wakes up for it. That saves about 5 %, and the second shortcut needs it.

Private names of the library that this file relies on: a connection's ``protocol``, ``transport``, ``send_data``,
``data_received`` and ``recv_messages.frames``; ``frames.apply_mask``; and the generators of ``protocol.parser``, of
which one is named ``at_eof``. ``test_websockets_library.py`` covers them. With a newer version, ``libraries``
turns the shortcuts off.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from websockets.frames import DATA_OPCODES, Frame, apply_mask  # type: ignore[attr-defined]
from websockets.protocol import OPEN, Event, Protocol

from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.websockets_guards import BoundedServerConnection

if TYPE_CHECKING:
    from websockets.asyncio.connection import Connection as WebSocket


# The header of a frame: RFC 6455, section 5.2.
_FINAL_TEXT_OR_BINARY = (0x81, 0x82)
_MASKED = 0x80
_LENGTH_FOLLOWS = 126
"""In place of a length of 126 or more, which is then in the next two bytes."""
_SHORT_HEADER = 6
_LONG_HEADER = 8
"""Bytes. The last four of each header are the mask."""


class DirectServerConnection(BoundedServerConnection):
    """Can give each message to a callback instead of ``recv()``. The guards count its frame first."""

    _on_message: Callable[[bytes], None] | None = None
    _between_frames = False

    def deliver_directly(self, on_message: Callable[[bytes], None]) -> None:
        """Call this before each ``recv()``. It has no effect while earlier messages wait for ``recv()``."""
        if not self.recv_messages.frames:
            self._on_message = on_message

    def deliver_by_recv(self) -> None:
        self._on_message = None

    def data_received(self, data: bytes) -> None:
        if self._between_frames and self._on_message is not None:
            message = _whole_message(data)
            if message is not None:
                if self._admits_frame(is_message=True):
                    self._on_message(message)
                return
        self._between_frames = False
        super().data_received(data)
        self._between_frames = _expects_a_frame(self.protocol)

    def _process_admitted(self, event: Event) -> None:
        if self._on_message is not None and isinstance(event, Frame) and event.opcode in DATA_OPCODES:
            if event.fin:
                self._on_message(bytes(event.data))
                return
            # The library joins the parts of this message. Later messages must not overtake it.
            self.deliver_by_recv()
        super()._process_admitted(event)


def _expects_a_frame(protocol: Protocol) -> bool:
    """Whether the library's parser, a chain of generators, waits for the first byte of a frame."""
    step: Any = protocol.parser
    while step.gi_yieldfrom is not None:
        step = step.gi_yieldfrom
    return step.__name__ == "at_eof" and protocol.state is OPEN


def _whole_message(data: bytes) -> bytes | None:
    """The message, if ``data`` is exactly one masked, uncompressed frame with all of it."""
    size = len(data)
    if size < _LONG_HEADER or data[0] not in _FINAL_TEXT_OR_BINARY:
        return None
    if size - _SHORT_HEADER < _LENGTH_FOLLOWS:
        header = _SHORT_HEADER
        is_whole = data[1] == _MASKED + size - header
    else:
        header = _LONG_HEADER
        length = int.from_bytes(data[2:4], "big")
        is_whole = data[1] == _MASKED + _LENGTH_FOLLOWS and length == size - header
    if not is_whole:
        return None
    return apply_mask(data[header:], data[header - 4 : header])


def write_frames(websocket: WebSocket, frames: Frames) -> None:
    """Write the frames that were encoded once for the whole room. With compression, the library must encode them."""
    if websocket.protocol.extensions:
        send_frames(websocket, frames)
    else:
        websocket.transport.write(frames.wire)


def send_frames(websocket: WebSocket, frames: Frames) -> None:
    """Send the messages through the library's encoder, without the shortcut."""
    protocol = websocket.protocol
    send = protocol.send_binary if frames.binary else protocol.send_text
    for payload in frames.messages:
        send(payload)
    websocket.send_data()

"""Spreads a mass disconnect over several event loop iterations, so that the other clients are still served.

The ``websockets`` library needs as long for a disconnect as the hub needs for an input. Thousands in one iteration
would take most of a second. So the library is notified of a disconnect only when the scheduler runs it. To the library
and the hub, this looks like a slower network.

This file relies on the same private names of the library as ``websockets_guards``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from websockets.protocol import CONNECTING

from zzol_relay.hub.scheduler import DISCONNECT_COST_BYTES, HubScheduler
from zzol_relay.hub.wire.websockets_shortcuts import DirectServerConnection

_CLOSE_FRAME = 0x88
"""Its first byte: RFC 6455, section 5.2."""


class DepartingServerConnection(DirectServerConnection):
    """Defers the up to three events of a disconnect: the close frame, EOF, and the loss of the connection.

    The first one queues a step in the scheduler. They all keep their order, and those that come after the step do not
    wait. A connection that waits is still a client of the hub, so ``Limits.connections`` bounds the queue.
    """

    _held: tuple[Callable[[], None], ...] = ()
    _is_released = False

    def __init__(self, *arguments: Any, scheduler: HubScheduler, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._scheduler = scheduler

    def data_received(self, data: bytes) -> None:
        if self._held:
            # Data does not pile up here. Only a faulty client sends any after its close frame.
            self._depart()
        if self._between_frames and data[0] == _CLOSE_FRAME:
            self._defer(functools.partial(super().data_received, data))
        else:
            super().data_received(data)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Returns whether the transport stays open for now. With TLS it cannot."""
        can_stay_open = self.transport.can_write_eof()
        self._defer(super().eof_received)
        if can_stay_open:
            self._defer(self.transport.close)
        return can_stay_open

    def connection_lost(self, exc: Exception | None) -> None:
        self._defer(functools.partial(super().connection_lost, exc))

    def send_data(self) -> None:
        if self.transport.is_closing():
            # The library may not know that yet. uvloop would raise, and asyncio would log.
            self.protocol.data_to_send()
        else:
            super().send_data()

    def _defer(self, event: Callable[[], None]) -> None:
        # Refused handshakes do not wait. No limit counts them, so they could fill the queue.
        if self.protocol.state is CONNECTING:
            self._is_released = True
        if self._is_released:
            event()
            return
        self._held += (event,)
        if len(self._held) == 1:
            self._scheduler.call_or_run("", self._depart)

    def _depart(self) -> int:
        events = self._held
        self._held = ()
        self._is_released = True
        for event in events:
            event()
        return DISCONNECT_COST_BYTES

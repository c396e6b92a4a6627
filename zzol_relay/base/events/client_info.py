"""Who a WebSocket client is: in presence, and as the sender of an event."""

from __future__ import annotations

from typing import Any, Protocol

from msgspec import Struct


class ClientInfo(Struct, frozen=True):
    """A client in a channel.

    Attributes:
        client: The id of its connection.
        user: Its user, or ``""`` if it is anonymous.
        conn_info: The ``info`` of its connection's token.
        chan_info: The ``info`` of its subscription's token.
    """

    client: str
    user: str
    conn_info: Any = None
    chan_info: Any = None

    @property
    def hub(self) -> str:
        """The id of the hub that it is connected to."""
        return self.client.partition("-")[0]


class Sends(Protocol):
    """A ``Member`` or a ``Client`` of a hub."""

    @property
    def sender(self) -> ClientInfo: ...

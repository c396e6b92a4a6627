"""WebSocket clients in rooms, with the official Centrifugo SDKs. ``Relay.hub()`` creates a ``Hub``.

``docs/websockets.md`` shows how to use it.
"""

from __future__ import annotations

from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.codes import CloseCode, RefusedError
from zzol_relay.hub.connection import Connection, Frames
from zzol_relay.hub.drain import DrainSignal
from zzol_relay.hub.forwarding import Forward
from zzol_relay.hub.hub import Hub
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.publication import NotRecoverableError
from zzol_relay.hub.recovery import Snapshot
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.tokens import Grant, TokenError, TokenExpiredError, Tokens
from zzol_relay.streams.hub.registry import ClientInfo

__all__ = [
    "Client",
    "ClientInfo",
    "CloseCode",
    "Connection",
    "DrainSignal",
    "Forward",
    "Frames",
    "Grant",
    "Hub",
    "Limits",
    "Member",
    "NotRecoverableError",
    "RefusedError",
    "Rules",
    "Snapshot",
    "TokenError",
    "TokenExpiredError",
    "Tokens",
]

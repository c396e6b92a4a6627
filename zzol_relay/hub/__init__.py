"""WebSocket clients in rooms, with the official Centrifugo SDKs. ``Relay.hub()`` creates a ``Hub``.

``docs/websockets.md`` shows how to use it. ``hub`` wires the parts. A client's command, file by file:

1. ``websockets`` or ``asgi``: adapts the web server's socket to a ``connection``. ``origins`` checks the handshake.
2. ``protocol`` or ``protobuf``: decodes the message. ``codes`` has the errors and close codes.
3. ``session``: applies ``limits``, asks ``overload``, and turns errors into answers.
4. ``commands``: checks ``tokens`` and ``client_data``, and calls your ``callbacks``. ``forwarding`` passes inputs on.
   ``rules`` says what each stream allows, and ``jwks`` fetches keys for tokens.
5. ``membership``: lets the client into a room, with what ``recovery`` finds by its ``positions``.
   Clients that ask for the same thing get a ``shared_read``.

An entry's way from Redis to the clients:

1. ``shard``: how far the hub has read a shard, and what came before.
2. ``rooms``: finds the room of each entry, and has it rendered as a ``publication``.
3. ``room``: encodes it once for all members, and keeps it in the ``replay_buffer``. ``repairs`` leaves out repeats.
4. ``client``: writes all that it gets in one of the loop's ``turns`` at once, and closes a client that is too slow.

Asking the backend over HTTP: ``backend``, ``backend_calls``, ``backend_endpoint`` and ``backend_state``.

What the server does to clients: ``orders``, ``server_subscriptions``, and ``last_events`` before a kick. ``visits``
records their joins and leaves.

Rooms of durable streams also read the database: ``durable_streams``, ``durable_room``, ``room_log``, ``log_reader`` and
``durable_recovery``. Beside all this run ``presence`` with its ``roster``, ``keepalive``, ``statistics`` and ``drain``.
"""

from __future__ import annotations

from zzol_relay.hub.auth.tokens import Grant, TokenError, TokenExpiredError, Tokens
from zzol_relay.hub.backend.backend import Backend
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.drain import DrainSignal
from zzol_relay.hub.forwarding import Forward
from zzol_relay.hub.hub import Hub
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.publication import NotRecoverableError
from zzol_relay.hub.rooms.recovery import Snapshot
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.wire.codes import CloseCode, RefusedError
from zzol_relay.hub.wire.connection import Connection, Frames
from zzol_relay.streams.hub.registry import ClientInfo

__all__ = [
    "Backend",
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

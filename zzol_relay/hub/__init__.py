"""The hub: a WebSocket gateway that delivers events to clients using the official Centrifugo SDKs.

``Relay.hub()`` creates a ``Hub``; see ``docs/clients/websockets.md`` for usage. The ``hub`` module wires the components
together, and ``context`` defines what they need from the relay. Each subpackage has its own design note.

A *room* is a channel together with its subscribers (*members*) on this server. An *input* is a client command with side
effects: ``publish``, ``rpc`` or ``send``.

How a client's command is processed:

1. ``wire/`` checks the handshake, adapts the web server's socket and decodes the message. ``http/`` does the same for
   clients without a WebSocket.
2. ``commands/`` checks the ``limits``, the token and the stream's ``rules``. It then calls the application's
   ``callbacks`` or HTTP ``backend/``, or publishes the input directly.
3. ``clients/`` adds a subscribing client to its room.

How an entry gets from Redis to the clients:

1. ``rooms/`` finds the entry's room and encodes the entry once for all members. Rooms of ``durable/`` streams also read
   from the database. ``private_data/`` separates each user's private data.
2. ``clients/`` batches and writes each client's messages. The ``scheduler`` spreads a large room's writes over several
   iterations, so that other rooms are served in between.

``control/`` implements server-side commands such as disconnecting a user, ``blocks/`` knows who is banned, and
``presence/`` tracks who is in each channel. ``statistics`` reports to the dashboard, and ``snapshots`` implements
``Relay.snapshot``. ``stalls`` holds back writes until a stalled hub has caught up with the commands.
SQL queries are in ``sql/``; Redis commands and scripts are in ``redis/``.

Design decisions:

- **The hub runs on the application's event loop,** unlike the outbox, which uses threads. Hub state needs no locks,
  because code can only be interrupted at an ``await``. Only database calls run on threads.
- **Writes are batched per loop iteration,** because a system call costs more than processing a message. Everything that
  clients publish in one iteration goes to Redis in one write, and each client normally gets one write too.
- **A client can resume on any hub.** The client remembers its own position, and the events are in Redis or the outbox.
  The events that a hub keeps in memory are only a cache.
- **Writing to a client never blocks or skips an event,** unless a newer "latest only" event replaces it. A client that
  can't keep up is disconnected, and recovers the missed events when it reconnects.
- **A hub reads only the shards in which it has rooms.** Clients stay connected during a Redis outage.
- **The package is imported lazily,** because most processes have no hub. The first use of anything in ``names`` imports
  the whole package, so that no client has to wait for an import later.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay.base.lazy_names import load_on_first_use

if TYPE_CHECKING:
    from zzol_relay.hub.names import *  # noqa: F403

# ruff: noqa: F405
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


def _names(name: str) -> ModuleType:
    import zzol_relay.hub.names as names

    return names


load_on_first_use(__name__, _names)

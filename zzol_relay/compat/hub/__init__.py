"""The hub of the pre-release and 0.1, as an adapter over today's rooms.

A client of the ``attach`` protocol is an ordinary member of an ordinary room, with another codec.

1. ``methods``: the old methods and arguments of a hub. They lead to ``session`` and ``attachments``.
2. ``session``: checks a client's first message, and gives its further ones to the application.
3. ``attachments``: lets a connection into a room through today's ``Membership``.
4. ``client``: today's ``Client`` and ``Member`` with the old ``codes``. ``messages`` has their codec.

``room_types`` says which channel a room is.
``connections``, ``rooms``, ``tokens`` and ``values`` have the other old classes and arguments.
"""

from zzol_relay.compat.hub.attachments import Attached
from zzol_relay.compat.hub.connections import AsgiConnection, WebSocketConnection
from zzol_relay.compat.hub.messages import render_event, text_frame
from zzol_relay.compat.hub.rooms import MAX_BUFFERED, Rooms
from zzol_relay.compat.hub.session import Session
from zzol_relay.hub.hub import Hub
from zzol_relay.hub.wire.origins import origin_allowed

__all__ = [
    "MAX_BUFFERED", "AsgiConnection", "Attached", "RoomHub", "Rooms", "Session", "StreamHub", "WebSocketConnection",
    "origin_allowed", "render_event", "text_frame",
]  # fmt: skip

RoomHub = StreamHub = Hub

"""The state of a room that the backend gives with a subscription."""

from __future__ import annotations

from typing import NamedTuple

from zzol_relay.hub.rooms.positions import Moment
from zzol_relay.hub.wire.protocol import Reply


class BackendState(NamedTuple):
    """``start`` goes into the reply. ``offset`` and ``epoch`` are the position that the backend has named, if any.

    ``asked`` is the room's position before the call.
    """

    start: Reply
    offset: int | None
    epoch: str
    asked: Moment

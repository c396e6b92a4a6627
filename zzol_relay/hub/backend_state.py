"""The state of a room that the backend gives with a subscription, and where the client goes on from it."""

from __future__ import annotations

from typing import NamedTuple

from zzol_relay.core.log import get_logger
from zzol_relay.hub import durable_recovery, recovery
from zzol_relay.hub.codes import try_again
from zzol_relay.hub.durable_room import DurableRoom
from zzol_relay.hub.positions import entry_id_of, parse_epoch
from zzol_relay.hub.protocol import Reply
from zzol_relay.hub.room import Room

__all__ = ["BackendState"]

_log = get_logger("zzol_relay.hub")


class BackendState(NamedTuple):
    """``start`` goes into the reply. ``offset`` and ``epoch`` are the position that the backend has named, if any.

    ``entry`` and ``head`` say how far the room was before the call. The methods raise a temporary ``RefusedError``, or
    ``BrokerUnavailableError``.
    """

    start: Reply
    offset: int | None
    epoch: str
    entry: str
    head: int

    async def following(self, room: Room, max_bytes: int) -> recovery.Missed:
        """In an ordinary stream. A backend may keep the position of a quiet room for longer than Redis does."""
        after = None
        if self.offset is not None and parse_epoch(self.epoch)[0] == room.shard.epoch:
            after = entry_id_of(self.offset)
        return await recovery.after_loaded_state(room, after, self.entry, max_bytes)

    async def sequence(self, room: DurableRoom) -> int:
        """In a durable stream: the last event that is in the state."""
        if self.offset is None:
            return self.head
        if self.epoch not in ("", room.epoch) or not await durable_recovery.can_begin_at(room, self.offset):
            _log.warning(
                "the backend gave a position that the outbox lacks",
                extra={
                    "stream": room.shard.stream,
                    "offset": self.offset,
                    "fix": "answer with what zzol_position returns",
                },
            )
            raise try_again("the state of the room does not fit its events; try again")
        return self.offset

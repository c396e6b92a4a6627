"""Tells a room which of its players are away.

The hub knows who is subscribed, at all processes. If a room says something else, an event corrects it. This one rule
covers second tabs, restarts, processes that were killed, and outages of Redis.
"""

from __future__ import annotations

import random
import time

from game_server.rules.events import Connected, Disconnected, PlayerEvent, deterministic_id
from game_server.rules.state import Room, Status
from game_server.streams import channel_of, room_event
from zzol_relay import Relay
from zzol_relay.hub import ClientInfo, Hub
from zzol_relay.projections import Projection

__all__ = ["Presence"]

GRACE = 3.0
"""Seconds in which a player can come back without being shown as away."""
_INTERVAL = (5.0, 10.0)
"""Seconds between two looks at a room in which nobody comes or goes."""
_SEARCHED_AT_ONCE = 500


class Presence:
    """Call ``correct_rooms`` several times a second."""

    def __init__(self, relay: Relay, rooms: Projection[Room], hub: Hub) -> None:
        self._relay = relay
        self._rooms = rooms
        self._hub = hub
        self._unsearched: list[Room] = []
        self._next_look: dict[str, float] = {}
        self._missing_since: dict[str, dict[str, float]] = {}
        hub.watch_presence(self._came_or_went)

    async def correct_rooms(self) -> None:
        """Look at the rooms that are due. Raises ``BrokerError``."""
        now = time.monotonic()
        self._find_open_rooms()
        missing, self._missing_since = self._missing_since, {}
        for code in [code for code, due in self._next_look.items() if due <= now or missing.get(code)]:
            room = self._rooms.get(code)
            if room is None or room.status is Status.DONE:
                del self._next_look[code]
            else:
                self._next_look[code] = now + random.uniform(*_INTERVAL)
                self._missing_since[code] = await self._correct(room, missing.get(code, {}))

    def _find_open_rooms(self) -> None:
        """Go on through all rooms. Most of them are over, and there may be tens of thousands."""
        self._unsearched = self._unsearched or list(self._rooms.values())
        for room in self._unsearched[-_SEARCHED_AT_ONCE:]:
            if room.status is not Status.DONE:
                self._next_look.setdefault(room.code, 0.0)
        del self._unsearched[-_SEARCHED_AT_ONCE:]

    def _came_or_went(self, channel: str, joined: bool, info: ClientInfo) -> None:
        self._next_look[channel.partition(":")[2]] = 0.0

    async def _correct(self, room: Room, missing_since: dict[str, float]) -> dict[str, float]:
        """Returns since when each player is missing whom the room takes for connected."""
        here = {member.user for member in self._hub.members(channel_of(room.code))}
        if any(player.id not in here and not player.left for player in room.players):
            # They may be at another process.
            here = {info.user for info in await self._hub.presence(channel_of(room.code))}
        now, missing = time.monotonic(), {}
        for player in room.players:
            if player.connection is None and player.id in here and not player.left:
                back = Connected(player=player.id, source=f"{player.id}/{player.absences}", number=0)
                await self._publish(room, "player.connected", back)
            elif player.connection is not None and player.id not in here:
                missing[player.id] = missing_since.get(player.id, now)
                if now - missing[player.id] >= GRACE:
                    away = Disconnected(player=player.id, source=player.connection, number=1)
                    await self._publish(room, "player.disconnected", away)
        return missing

    async def _publish(self, room: Room, type_: str, data: PlayerEvent) -> None:
        # Every process that holds the room publishes the same event. Redis adds it once.
        event_id = deterministic_id(room.id, type_, data.source)
        await self._relay.publish(room_event(type_, room.code, data, event_id=event_id), once=True)

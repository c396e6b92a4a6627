"""Keep track of which players are *away* (disconnected).

The hub knows who is subscribed across all processes. Whenever a room's state disagrees with the hub, this module
publishes an event to correct the room. That covers multiple tabs, restarts, killed processes and Redis outages.
"""

from __future__ import annotations

import random
import time

from game_server.rooms import is_waiting
from game_server.rules.events import Connected, Disconnected, PlayerEvent, deterministic_id
from game_server.rules.state import Room, Status
from game_server.streams import channel_of, room_event
from zzol_relay import Relay
from zzol_relay.hub import ClientInfo, Hub
from zzol_relay.projections import Projection

__all__ = ["Presence"]

GRACE = 3.0
"""How many seconds a player has to reconnect before being marked as away."""
_INTERVAL = (5.0, 10.0)
"""Minimum and maximum seconds between checks of a room in which nobody joins or leaves."""
_SEARCHED_AT_ONCE = 500


class Presence:
    """Reconciles rooms with the hub's presence data. Call ``correct_rooms`` several times per second."""

    def __init__(self, relay: Relay, rooms: Projection[Room], hub: Hub) -> None:
        self._relay = relay
        self._rooms = rooms
        self._hub = hub
        self._unsearched: list[Room] = []
        self._next_check: dict[str, float] = {}
        self._missing_since: dict[str, dict[str, float]] = {}
        hub.watch_presence(self._on_presence_change)

    async def correct_rooms(self) -> None:
        """Reconcile the rooms that are due for a check. Raise ``BrokerError`` if Redis fails."""
        now = time.monotonic()
        self._find_open_rooms()
        missing, self._missing_since = self._missing_since, {}
        for code in [code for code, due in self._next_check.items() if due <= now or missing.get(code)]:
            room = self._rooms.get(code)
            if room is None or room.status is Status.DONE:
                del self._next_check[code]
            elif not is_waiting(self._rooms, room):
                self._next_check[code] = now + random.uniform(*_INTERVAL)
                self._missing_since[code] = await self._correct(room, missing.get(code, {}))

    def _find_open_rooms(self) -> None:
        """Scan the next batch of rooms for open ones. There may be tens of thousands of rooms, mostly finished."""
        self._unsearched = self._unsearched or list(self._rooms.values())
        for room in self._unsearched[-_SEARCHED_AT_ONCE:]:
            if room.status is not Status.DONE:
                self._next_check.setdefault(room.code, 0.0)
        del self._unsearched[-_SEARCHED_AT_ONCE:]

    def _on_presence_change(self, channel: str, joined: bool, info: ClientInfo) -> None:
        self._next_check[channel.partition(":")[2]] = 0.0

    async def _correct(self, room: Room, missing_since: dict[str, float]) -> dict[str, float]:
        """Publish corrections for one room.

        For each absent player who is still marked as connected, return the time when the absence was first noticed.
        """
        here = {member.user for member in self._hub.members(channel_of(room.code))}
        if any(player.id not in here and not player.left for player in room.players):
            # The missing players may be connected to another process.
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
        # Every process that holds the room publishes this event. The shared ID lets Redis drop the duplicates.
        event_id = deterministic_id(room.id, type_, data.source)
        await self._relay.publish(room_event(type_, room.code, data, event_id=event_id), once=True)

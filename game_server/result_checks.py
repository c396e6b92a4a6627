"""Compare rooms with the results in the database, after Redis may have lost events.

The relay resends lost confirmations only within the stream's retention period, and rooms live longer. So the server
reads the saved results itself, and publishes them as ``Recorded`` events. The reducer then closes a room that lacks
one. It applies them after all earlier entries, so a server that lags behind can't close a healthy room.

A room that no server had in memory waits for this check (see ``rooms.is_waiting``). The others go on meanwhile.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import time
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import Engine

from game_server.rooms import is_waiting
from game_server.rules.events import Checked, Recorded
from game_server.rules.losses import has_result, is_settled
from game_server.rules.state import Room
from game_server.storage import DATABASE_OUTAGES, saved_results
from game_server.streams import room_event
from zzol_relay.projections import Projection

__all__ = ["ResultChecks"]

_log = logging.getLogger("game_server")

_BATCH_SIZE = 500
_CATCH_UP_SECONDS = 5.0
"""How long after an outage the servers need to agree on the best copy of the rooms."""


class ResultChecks:
    """Checks the rooms whose join codes are in ``due``. Call ``check_rooms`` several times per second."""

    def __init__(self, engine: Engine, rooms: Projection[Room], due: set[str]) -> None:
        self._engine = engine
        self._rooms = rooms
        self._due = due
        self._check_all_at = math.inf
        self._has_warned = False
        # Use a separate thread, so that a hung database can't block the threads that resolve Redis's host name.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="game-check")

    def close(self) -> None:
        """Release the thread."""
        self._thread.shutdown(wait=False)

    async def check_rooms(self) -> None:
        """Check the next batch of due rooms. Raise ``BrokerError`` if Redis fails."""
        if not self._rooms.available:
            self._check_all_at = time.monotonic() + _CATCH_UP_SECONDS
            return
        if time.monotonic() >= self._check_all_at:
            self._check_all_at = math.inf
            self._due.update(room.code for room in self._rooms.values() if not is_settled(room))
        unchecked = set(itertools.islice(self._due, _BATCH_SIZE))
        # Remove them first, because a room may become due again during the check.
        self._due -= unchecked
        try:
            if rooms := [self._rooms[code] for code in unchecked if code in self._rooms]:
                await self._check(rooms)
            unchecked.clear()
            self._has_warned = False
        except DATABASE_OUTAGES as error:
            if not self._has_warned:
                _log.warning("could not check rooms, because the database is unavailable: %s", type(error).__name__)
            self._has_warned = True
        finally:
            self._due |= unchecked

    async def _check(self, rooms: list[Room]) -> None:
        # Read these first, because the database's answer says nothing about a later loss.
        rewound_at = {room.id: self._rooms.rewound_at(room.code) for room in rooms if is_waiting(self._rooms, room)}
        query = self._thread.submit(saved_results, self._engine, [room.id for room in rooms])
        saved = await asyncio.wrap_future(query)
        await asyncio.gather(*(self._report(room, saved[room.id], rewound_at.get(room.id)) for room in rooms))

    async def _report(self, room: Room, saved: list[Recorded], rewound_at: int | None) -> None:
        """Publish the database's answer. ``rewound_at`` is None if the room isn't waiting for it."""
        for result in saved:
            # A waiting room may have the result, but have lost its confirmation.
            is_unconfirmed = rewound_at is not None and result.game not in room.recorded
            if is_unconfirmed or not has_result(room, result):
                type_ = "minigame.recorded" if result.game else "roulette.recorded"
                await self._rooms.publish(room_event(type_, room.code, result))
        if rewound_at is not None:
            checked = Checked(room=room.id, rewound_at=rewound_at)
            await self._rooms.publish(room_event("room.checked", room.code, checked))

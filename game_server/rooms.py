"""The projection of the ``room`` stream, which holds each room's state by join code."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from game_server.rules.deadlines import next_deadline
from game_server.rules.events import Closed, Heartbeat
from game_server.rules.losses import needs_check
from game_server.rules.outages import next_heartbeat
from game_server.rules.phases import unrecorded_results
from game_server.rules.reducer import apply_entry
from game_server.rules.restoring import restore
from game_server.rules.state import Room
from game_server.streams import RESULTS, ROOM
from zzol_relay import Relay
from zzol_relay.projections import Change, Projection, Timer

__all__ = ["is_waiting", "project_rooms"]


def project_rooms(
    relay: Relay, on_change: Callable[[Change[Room]], None], in_use: Callable[[str], bool], waiting: set[str]
) -> Projection[Room]:
    """Create the projection. Each change's outcome is a tuple of effects (see ``rules.effects``).

    The process keeps a shard in memory while ``in_use`` returns True for any room accessed in it. The projection
    adds each waiting room's join code to ``waiting``.
    """

    def timers(room: Room) -> Iterator[Timer]:
        if is_waiting(rooms, room):
            waiting.add(room.code)
            yield Timer(room.closes, "room.closed", Closed(room=room.id))
        else:
            yield from _timers(room)

    rooms = relay.projection(
        "rooms",
        stream=ROOM,
        state=Room,
        apply=apply_entry,
        timers=timers,
        on_change=on_change,
        in_use=in_use,
        restore=restore,
        # Rooms are short-lived, so the game starts without them if Redis and every server have lost them.
        incomplete_version=1,
    )
    return rooms


def is_waiting(rooms: Projection[Room], room: Room) -> bool:
    """Whether the room stands still until ``result_checks`` has compared it with the database."""
    return needs_check(room, rooms.rewound_at(room.code))


def _timers(room: Room) -> Iterator[Timer]:
    """Yield timers for the room's next deadline, its next heartbeat and its unsaved results."""
    deadline = next_deadline(room)
    yield Timer(*deadline)
    heartbeat = next_heartbeat(room)
    if heartbeat is not None and heartbeat < deadline.at:
        yield Timer(heartbeat, "room.heartbeat", Heartbeat(room=room.id))
    # Result timers are due immediately and remain until the result is saved, so a crash can't lose a result.
    for result in unrecorded_results(room):
        yield Timer(result.data.at, result.type, result.data, stream=RESULTS)

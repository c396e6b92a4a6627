"""The rooms by join code: a projection of the stream ``room``. The library loads, saves and shares them."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from game_server.rules.deadlines import next_deadline
from game_server.rules.phases import unrecorded_results
from game_server.rules.reducer import apply_entry
from game_server.rules.restoring import restore
from game_server.rules.state import Room
from game_server.streams import RESULTS, ROOM
from zzol_relay import Relay
from zzol_relay.projections import Change, Projection, Timer

__all__ = ["project_rooms"]


def project_rooms(
    relay: Relay, on_change: Callable[[Change[Room]], None], in_use: Callable[[str], bool]
) -> Projection[Room]:
    """The outcome of each change is a tuple of ``rules.effects``. A process holds the shards of rooms ``in_use``."""
    return relay.projection(
        "rooms",
        stream=ROOM,
        state=Room,
        apply=apply_entry,
        timers=_timers,
        on_change=on_change,
        in_use=in_use,
        restore=restore,
    )


def _timers(room: Room) -> Iterator[Timer]:
    """What must happen in a room although no player does anything."""
    yield Timer(*next_deadline(room))
    # A result is due at once. It stays a timer until the database has it, so it survives any crash.
    for result in unrecorded_results(room):
        yield Timer(result.data.at, result.type, result.data, stream=RESULTS)

"""Close a room whose events Redis has lost while no server had the room in memory.

Only ``room.created`` and the confirmations of saved results come back. The lost joins and moves are gone. If the room
went on, it would play those games again under its old ID, and its new results would pass for the saved ones. A room
that lacks no saved result goes on, once ``room.checked`` has confirmed that.
"""

from __future__ import annotations

from msgspec.structs import replace

from game_server.rules.entry import Entry
from game_server.rules.events import Recorded
from game_server.rules.phases import unrecorded_results
from game_server.rules.state import Room, Status

__all__ = ["close_as_lost", "has_result", "is_resent", "is_settled", "needs_check"]


def is_resent(entry: Entry) -> bool:
    """Whether Redis had this event before, and the relay or an operator has sent it again."""
    return not {"formerids", "restoredfrom"}.isdisjoint(entry.fields)


def has_result(room: Room, saved: Recorded) -> bool:
    """Whether the room has reached the result that the database holds. If not, it has lost events."""
    if saved.game:
        return saved.game <= len(room.results)
    # Earlier releases didn't name the payer.
    return room.payer is not None and saved.payer in (None, room.payer)


def is_settled(room: Room) -> bool:
    """Whether the room has ended, and knows that all its results are saved."""
    return room.status is Status.DONE and not unrecorded_results(room)


def needs_check(room: Room, rewound_at: int) -> bool:
    """Whether the room may have lost events at the time ``rewound_at``, and hasn't been checked since."""
    return max(room.created, room.checked) < rewound_at and not is_settled(room)


def close_as_lost(room: Room) -> Room:
    """End the room, and drop its results so that no timer saves them. It stays until it closes, to refuse players."""
    room = replace(room, results=(), payer=None, playing=None, game=None)
    return replace(room, status=Status.DONE, ends=None, ended="expired", lost=True)

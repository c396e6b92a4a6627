"""Compute a room's next deadline. A projection timer publishes the deadline's event when it is due."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from game_server.rules import events
from game_server.rules.phases import phase_closes
from game_server.rules.state import Room, Status

__all__ = ["Deadline", "host_deadline", "next_deadline"]


class Deadline(NamedTuple):
    """An event that is due at ``at``, in Unix milliseconds on the stream's clock."""

    at: int
    type: str
    data: events.PhaseElapsed | events.GraceElapsed | events.HostElapsed | events.Expired | events.Closed


def next_deadline(room: Room) -> Deadline:
    """The earliest deadline. It may change with every entry."""
    if room.status is Status.DONE:
        return Deadline(room.closes, "room.closed", events.Closed(room=room.id))
    return min(_deadlines(room), key=lambda deadline: deadline.at)


def host_deadline(room: Room) -> Deadline | None:
    """When an away host's role passes on. None if the host is here, or if nobody else is."""
    host = room.player(room.host)
    if room.edition < 2 or host is None or host.away_since is None:
        return None
    heir = next((player for player in room.players if player.connection is not None), None)
    if heir is None:
        return None
    data = events.HostElapsed(room=room.id, heir=heir.id, absences=heir.absences)
    return Deadline(host.away_since + room.rules.host_away, "host.elapsed", data)


def _deadlines(room: Room) -> Iterator[Deadline]:
    yield Deadline(room.expires, "room.expired", events.Expired(room=room.id))
    if (closes := phase_closes(room)) is not None:
        yield Deadline(closes, "phase.elapsed", events.PhaseElapsed(room=room.id, phase=room.phase))
    if room.status is Status.READY:
        for player in room.players:
            if player.away_since is not None:
                data = events.GraceElapsed(room=room.id, player=player.id, absence=player.absences)
                yield Deadline(player.away_since + room.rules.away, "grace.elapsed", data)
    if handover := host_deadline(room):
        yield handover

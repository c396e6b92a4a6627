"""The reducer, ``apply_entry(room, entry)``, which makes every change to a room.

It is a pure function that never raises. It silently ignores:

- entries that were already applied, and duplicate events;
- deadline events that are early, obsolete, or meant for another room with the same join code;
- unknown event types, and events for rooms that don't exist.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from game_server.rules import events, losses, outages, phases, players
from game_server.rules.deadlines import host_deadline
from game_server.rules.effects import Announced, Effect, Lost, Refused
from game_server.rules.entry import Entry, entry_order
from game_server.rules.games.registry import GAMES, MOVE_EVENTS, game_settings
from game_server.rules.join_codes import is_code
from game_server.rules.names import clean_name
from game_server.rules.phases import Step
from game_server.rules.refusals import Refusal
from game_server.rules.restoring import Restored, restore
from game_server.rules.state import Player, Room, Status

__all__ = ["EVENT_TYPES", "apply_entry"]

_MAX_SOURCES = 16
"""For deduplication, remember the last event number of up to this many sources per player."""

_PLAYER_EVENTS: dict[str, tuple[type[events.PlayerEvent], Callable[[Room, Any, Entry], Step | Refusal]]] = {
    "player.joined": (events.Joined, players.joined),
    "player.connected": (events.Connected, players.connected),
    "player.disconnected": (events.Disconnected, players.disconnected),
    "player.ready": (events.Readied, players.readied),
    "player.left": (events.Left, players.left),
    "player.kicked": (events.Kicked, players.kicked),
    "player.emoted": (events.Emoted, players.emoted),
    "room.host_given": (events.HostGiven, players.host_given),
    "room.settings_changed": (events.SettingsChanged, players.settings_changed),
    "room.started": (events.Started, players.started),
    "room.went_on": (events.WentOn, players.went_on),
    **dict.fromkeys(MOVE_EVENTS, (events.GameInput, players.moved)),
}
EVENT_TYPES: dict[str, type[msgspec.Struct]] = {
    "room.created": events.Created,
    "room.restored": Restored,
    **{type_: data for type_, (data, _) in _PLAYER_EVENTS.items()},
    "phase.elapsed": events.PhaseElapsed,
    "grace.elapsed": events.GraceElapsed,
    "host.elapsed": events.HostElapsed,
    "room.heartbeat": events.Heartbeat,
    "room.expired": events.Expired,
    "room.closed": events.Closed,
    "room.checked": events.Checked,
    "minigame.recorded": events.Recorded,
    "roulette.recorded": events.Recorded,
}
"""Maps every event type that can change a room to its data class."""

_DECODERS = {type_: msgspec.json.Decoder[Any](data) for type_, data in EVENT_TYPES.items()}


def apply_entry(room: Room | None, entry: Entry) -> tuple[Room | None, tuple[Effect, ...]]:
    """Return the room's state after ``entry``, and the resulting effects. None means that the room doesn't exist."""
    decoder = _DECODERS.get(entry.type)
    if decoder is None or (room is None and entry.type not in ("room.created", "room.restored")):
        return room, ()
    if room is not None:
        order = entry_order(entry.id)
        if order <= room.last:
            return room, ()
        room = replace(room, last=order)
    try:
        data = decoder.decode(entry.data)
        if isinstance(data, events.Created):
            return _create(room, data, entry)
        if isinstance(data, Restored):
            is_known = room is not None and room.created >= data.room.created
            return room if is_known else replace(restore(data.room), last=entry_order(entry.id)), ()
        assert room is not None
        if isinstance(data, events.Closed) and entry.milliseconds >= room.closes:
            return None, ()
        return _resume_and_change(room, data, entry)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        # A broken entry must not stop the room.
        return room, (Refused(entry.event_id, "", Refusal.MALFORMED),)


def _create(room: Room | None, data: events.Created, entry: Entry) -> tuple[Room | None, tuple[Effect, ...]]:
    now = entry.milliseconds
    if now >= data.at + data.rules.lifetime:
        # A late or duplicate event must not open a room whose lifetime has ended.
        return room, ()
    if room is not None:
        if data.room == room.id:
            return room, ()
        if room.status is not Status.DONE and now < room.expires:
            return room, (Refused(entry.event_id, data.player, Refusal.CODE_TAKEN),)
    if not (_is_uuid(data.room) and is_code(data.code) and clean_name(data.name) == data.name):
        raise msgspec.ValidationError("room.created has an invalid id, join code or name")
    for game in GAMES:
        game_settings(data.rules, game)
    host = Player(id=data.player, name=data.name, connection=data.source, seen={data.source: 0})
    created = Room(
        id=data.room,
        code=data.code,
        secret=data.secret,
        rules=data.rules,
        edition=data.edition,
        created=data.at,
        last=entry_order(entry.id),
        began=now,
        host=host.id,
        players=(host,),
    )
    if losses.is_resent(entry):
        # A resent event opens nothing. The room was open before, and we have lost track of it.
        return losses.close_as_lost(created), (Lost(),)
    return created, (Announced(entry.type, {"player": host.id, "name": host.name}),)


def _resume_and_change(room: Room, data: Any, entry: Entry) -> Step:
    """Apply an event, after pausing the room if the event is the first one since an outage."""
    # Other events prove nothing about input. For example, results are saved by a process that may not serve players.
    is_timer = isinstance(data, events.Heartbeat | events.PhaseElapsed | events.HostElapsed) and data.room == room.id
    if room.edition < 2 or not (is_timer or isinstance(data, events.PlayerEvent)):
        return _change(room, data, entry)
    was_outage = outages.is_overdue(room, entry.milliseconds)
    room, effects = _change(outages.note_entry(room, entry.milliseconds), data, entry)
    # Clients get one message per entry, and any announcement shows them the new deadline.
    if was_outage and not any(isinstance(effect, Announced) for effect in effects):
        return room, (*effects, Announced("room.resuming", {}))
    return room, effects


def _change(room: Room, data: Any, entry: Entry) -> Step:
    expired: tuple[Effect, ...] = ()
    if room.status is not Status.DONE and entry.milliseconds >= room.expires:
        # Once the lifetime has passed, any event ends the room, not just room.expired.
        room = phases.end(room, "expired", entry)
        expired = (Announced("room.expired", {}),)
    if not isinstance(data, events.PlayerEvent):
        room, effects = _change_without_player(room, data, entry)
        return room, (*expired, *effects)
    player = room.player(data.player)
    if player is not None and data.number <= player.seen.get(data.source, -1):
        return room, expired
    if room.status is Status.DONE:
        return room, (*expired, Refused(entry.event_id, data.player, Refusal.ROOM_OVER))
    is_join = isinstance(data, events.Joined)
    if (player is None and not is_join) or (player is not None and player.left):
        return room, (Refused(entry.event_id, data.player, Refusal.NOT_IN_ROOM),)
    if player is not None:
        if is_join:
            return room, ()
        room = _remember_number(room, player, data)
    outcome = _PLAYER_EVENTS[entry.type][1](room, data, entry)
    if isinstance(outcome, Refusal):
        return room, (Refused(entry.event_id, data.player, outcome),)
    return outcome


def _change_without_player(room: Room, data: Any, entry: Entry) -> Step:
    if data.room != room.id:
        # The event belongs to an earlier room with the same join code.
        return room, ()
    match data:
        case events.Recorded():
            if room.lost or data.game in room.recorded:
                return room, ()
            if not losses.has_result(room, data):
                return losses.close_as_lost(room), (Lost(),)
            return replace(room, recorded=(*room.recorded, data.game)), (Announced(entry.type, {"game": data.game}),)
        case events.Checked():
            if not losses.needs_check(room, data.rewound_at):
                return room, ()
            return phases.redeal(replace(room, checked=data.rewound_at), entry), (Announced(entry.type, {}),)
        case events.PhaseElapsed():
            closes = phases.phase_closes(room)
            if data.phase != room.phase or closes is None or entry.milliseconds < closes:
                return room, ()
            room, effects = phases.end_phase(room, entry)
            return room, (*effects, Announced(entry.type, {}))
        case events.GraceElapsed():
            player = room.player(data.player)
            if room.status is not Status.READY or player is None or player.away_since is None:
                return room, ()
            if player.absences != data.absence or entry.milliseconds < player.away_since + room.rules.away:
                return room, ()
            return players.remove(room, player.id, "away", entry)
        case events.HostElapsed():
            due = host_deadline(room)
            if room.status is Status.DONE or due is None or due.data != data or entry.milliseconds < due.at:
                return room, ()
            return replace(room, host=data.heir), (Announced(entry.type, {"player": data.heir}),)
    # room.expired needs no handling here: _change() has already ended the room if it was due.
    return room, ()


def _remember_number(room: Room, player: Player, event: events.PlayerEvent) -> Room:
    """Store the event's number for deduplication, even if the event is later refused."""
    numbers = player.seen.copy()
    # Reinsert the source, so that the least recently used one is evicted first.
    numbers.pop(event.source, None)
    numbers[event.source] = event.number
    if len(numbers) > _MAX_SOURCES:
        del numbers[next(iter(numbers))]
    return players.change_player(room, player, seen=numbers)


def _is_uuid(text: str) -> bool:
    try:
        return str(uuid.UUID(text)) == text
    except ValueError:
        return False

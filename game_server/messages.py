"""What clients and the server say to each other, inside the hub's protocol: calls, answers, publications and errors.

game_server/PROTOCOL.md is written from these definitions.
"""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from game_server.rules import events
from game_server.rules.games.registry import MOVE_EVENTS
from game_server.rules.refusals import Refusal
from game_server.rules.view import RoomView
from zzol_relay.hub import RefusedError

VERSION = 2

Phase = Annotated[int, Meta(ge=0, lt=1 << 53)]
TypedName = Annotated[str, Meta(min_length=1, max_length=200)]
TypedCode = Annotated[str, Meta(min_length=4, max_length=20)]
PlayerId = Annotated[str, Meta(min_length=1, max_length=40)]


# Calls. The tag is the method of the RPC.


class _Call(msgspec.Struct, frozen=True, gc=False, kw_only=True, tag_field="op", forbid_unknown_fields=True):
    pass


class Create(_Call, frozen=True, kw_only=True, tag="create"):
    """Make a room and be its host. The answer is a `Seat`."""

    v: int
    name: TypedName


class Join(_Call, frozen=True, kw_only=True, tag="join"):
    """Take a seat in a room. Case, blanks and hyphens in its code do not matter. The answer is a `Seat`."""

    v: int
    code: TypedCode
    name: TypedName


class Renew(_Call, frozen=True, kw_only=True, tag="renew"):
    """Exchange the token of a seat that a page of version 1 has kept. The answer is a `Seat`."""

    token: Annotated[str, Meta(max_length=2048)]


class Locate(_Call, frozen=True, kw_only=True, tag="locate"):
    """Before `join`, ask where the players of a room meet. The answer is a `Location`."""

    code: TypedCode


class Ready(_Call, frozen=True, kw_only=True, tag="ready"):
    """Be ready, or no longer. The host need not be."""

    ready: bool = True


class Settings(_Call, frozen=True, kw_only=True, tag="settings"):
    """The host changes what is given. `weight`: how much the games move the wheel, in per cent."""

    weight: Annotated[int, Meta(ge=10, le=90)] | None = None
    rounds: Annotated[int, Meta(ge=1, le=10)] | None = None
    games: Annotated[tuple[Annotated[str, Meta(max_length=32)], ...], Meta(min_length=1, max_length=10)] | None = None


class Kick(_Call, frozen=True, kw_only=True, tag="kick"):
    """The host removes a player from the lobby."""

    target: PlayerId = msgspec.field(name="player")


class GiveHost(_Call, frozen=True, kw_only=True, tag="host"):
    """The host makes another player host."""

    target: PlayerId = msgspec.field(name="player")


class Start(_Call, frozen=True, kw_only=True, tag="start"):
    """The host begins the first game."""

    phase: Phase


class Next(_Call, frozen=True, kw_only=True, tag="next"):
    """The host goes on: from the score board to the wheel, then to the next game or, after the last, spins."""

    phase: Phase


class Emote(_Call, frozen=True, kw_only=True, tag="emote"):
    """Wave to the others; shown as text."""

    emote: Annotated[str, Meta(min_length=1, max_length=16)]


class Leave(_Call, frozen=True, kw_only=True, tag="leave"):
    """Leave for good. After the start the seat stays, and may still have to pay."""


class Time(_Call, frozen=True, kw_only=True, tag="time"):
    """Ask for the server's clock. The answer is a `Clock`."""


EVENTS: dict[type[msgspec.Struct], tuple[str, type[events.PlayerEvent]]] = {
    Ready: ("player.ready", events.Readied),
    Settings: ("room.settings_changed", events.SettingsChanged),
    Kick: ("player.kicked", events.Kicked),
    GiveHost: ("room.host_given", events.HostGiven),
    Start: ("room.started", events.Started),
    Next: ("room.went_on", events.WentOn),
    Emote: ("player.emoted", events.Emoted),
    Leave: ("player.left", events.Left),
}
"""The event that each of these calls becomes. It has the call's fields."""

_CALLS: tuple[type[msgspec.Struct], ...] = (Create, Join, Renew, Locate, Time, *EVENTS, *MOVE_EVENTS.values())
CALLS = {str(kind.__struct_config__.tag): kind for kind in _CALLS}
"""All calls by method, with the moves of the minigames."""

# Answers


class Location(msgspec.Struct, frozen=True, kw_only=True):
    """Unless `shard` is null, connect to `/ws?shard=<shard>`. Any server works, but that one has the room in memory."""

    shard: int | None


class Seat(Location, frozen=True, kw_only=True):
    """Subscribe to `room:<code>` with this `token`. Keep it secret: it is the player, also in another tab.

    `waiting`: the room is saved, but Redis is away. The subscription succeeds when it is back.
    """

    code: str
    player: str
    token: str
    waiting: bool


class Clock(msgspec.Struct, frozen=True, kw_only=True):
    """`now` is in Unix milliseconds. `stalled`: Redis is away, and the game waits for it."""

    now: int
    stalled: bool


class Done(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The answer to all other calls. The rules have accepted the event, which is in the stream as `id`."""

    id: str


# What the subscribers of a room get


class _Message(msgspec.Struct, frozen=True, gc=False, kw_only=True, tag_field="op"):
    pass


class Welcome(_Message, frozen=True, kw_only=True, tag="welcome"):
    """The `data` of the reply to a subscription that was not recovered: the whole room after the entry `id`."""

    id: str
    now: int
    room: RoomView


class Event(_Message, frozen=True, kw_only=True, tag="event"):
    """Something happened. `id` is its entry in the stream, and `room` is the whole room after it."""

    id: str
    type: str
    data: dict[str, Any]
    room: RoomView


class Live(_Message, frozen=True, kw_only=True, tag="live"):
    """What moves by itself, at `at` (Unix milliseconds), up to ten times a second: in a race, as `room.game.racers`."""

    at: int
    game: dict[str, Any]


class Stalled(_Message, frozen=True, kw_only=True, tag="stalled"):
    """Redis is away, and the game waits for it. Call `time` to learn when it is back."""


# Errors


class ErrorKind(NamedTuple):
    """``message``: for the player's developer; clients translate by code."""

    message: str
    retryable: bool = False


ERRORS: dict[str, ErrorKind] = {
    "invalid": ErrorKind("not a message of this protocol"),
    "version": ErrorKind(f"this server speaks version {VERSION}; load the page again"),
    "no_room": ErrorKind("no room has this code"),
    "not_joined": ErrorKind("subscribe to your room first"),
    "already_joined": ErrorKind("this connection is in a room already"),
    "unavailable": ErrorKind("the game waits for its message broker; nothing was sent, try again", True),
    "uncertain": ErrorKind("nobody knows whether this went through; look at the room, then try again", True),
    "database": ErrorKind("rooms cannot be created while the database is away; try again", True),
    Refusal.CODE_TAKEN.value: ErrorKind("another room has this code; create again", True),
    Refusal.NAME_INVALID.value: ErrorKind("a name has 1 to 10 visible characters"),
    Refusal.NAME_TAKEN.value: ErrorKind("somebody in the room has this name"),
    Refusal.ROOM_FULL.value: ErrorKind("the room is full"),
    Refusal.ROOM_OVER.value: ErrorKind("the room is over"),
    Refusal.ALREADY_STARTED.value: ErrorKind("the game has begun without you"),
    Refusal.NOT_IN_ROOM.value: ErrorKind("you are not, or no longer, in this room"),
    Refusal.NOT_HOST.value: ErrorKind("only the host can do this"),
    Refusal.NO_SUCH_PLAYER.value: ErrorKind("no such player"),
    Refusal.TOO_FEW_PLAYERS.value: ErrorKind("it takes two to play", True),
    Refusal.NOT_READY.value: ErrorKind("somebody is not ready", True),
    Refusal.UNKNOWN_GAME.value: ErrorKind("there is no such game"),
    Refusal.WRONG_STATE.value: ErrorKind("not possible in this state of the room"),
    Refusal.TOO_EARLY.value: ErrorKind("players cannot move yet", True),
    Refusal.TOO_LATE.value: ErrorKind("that phase is over"),
    Refusal.CARD_TAKEN.value: ErrorKind("somebody was faster; pick another card"),
    Refusal.ALREADY_PICKED.value: ErrorKind("you have picked a card already"),
    Refusal.MALFORMED.value: ErrorKind("not a move of the running game"),
}
"""By code: what went wrong, and whether the same message may succeed later."""


def refusal(name: str, detail: str = "") -> RefusedError:
    """One of ``ERRORS``. Raise it, and the hub sends it to the client."""
    kind = ERRORS[name]
    return RefusedError(f"{name}: {detail or kind.message}", code=400, temporary=kind.retryable)


def check_version(data: Any) -> None:
    """Refuse a client that names another version than ours."""
    if isinstance(data, dict) and data.get("v", VERSION) != VERSION:
        raise refusal("version")


def decode(method: str, data: Any) -> msgspec.Struct:
    """Check a call. Raises ``RefusedError``."""
    check_version(data)
    if method not in CALLS:
        raise refusal("invalid", "there is no such method")
    try:
        return msgspec.convert({} if data is None else data, CALLS[method])
    except msgspec.ValidationError as error:
        raise refusal("invalid", str(error)) from None

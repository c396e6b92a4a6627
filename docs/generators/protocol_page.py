"""Writes the page of the game's protocol: ``python -m docs.generators.protocol_page > game_server/PROTOCOL.md``."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from game_server import messages
from game_server.messages import CALLS, ERRORS, VERSION
from game_server.rules.events import MinigameFinished, RouletteFinished
from game_server.rules.games.registry import GAMES, MOVE_EVENTS, op
from game_server.rules.reducer import EVENT_TYPES
from game_server.rules.settings import RoomSettings, Rules
from game_server.rules.view import PlayerView, ResultView, RoomView, StandingView
from game_server.storage import OUTBOX_EVENTS

__all__ = ["render"]

_INTRODUCTION = f"""\
# The game's protocol, version {VERSION}

This page is generated from `game_server/messages.py` and `game_server/rules`.

Players compete in minigames, and a roulette wheel then picks who pays for coffee. The server uses the
[hub](../docs/clients/websockets.md) (the WebSocket gateway), so any Centrifuge client can play:

1. Connect to `/ws` without a token.
2. Call the `create` or `join` RPC with `"v": {VERSION}` to get a join code and a token.
3. Subscribe to `room:<code>` with that token and the data `{{"v": {VERSION}}}`. You receive a `welcome` snapshot,
   followed by updates. A connection can be in only one room at a time.
4. Call the other RPCs to play. The server refuses unknown fields.

If you don't need a response to a move (`pick` or `tap`), use `send` instead, with the method name in the `op` field.

The server unsubscribes you with the reason `left`, `kicked`, `away` (disconnected too long) or `over` (room closed).
If you lost your seat while disconnected, subscribing fails with the same reason, as in `not_in_room: kicked`.
Once you have seen the room, add `"returning": true` to the subscription's data. Otherwise, the server may mistake a
lost room for one that hasn't opened yet.
Timestamps are Unix milliseconds on Redis's clock. Call `time` to measure your clock's offset.

**Escape names and emotes before displaying them,** because they are user input. Isolate their text direction with
`<bdi>`.
"""

_ANSWERS = (
    ("A new room's join code is taken", "The server generates another. If two rooms with the same code still reach "
     "the stream, only the first opens."),
    ("A name is taken", "`name_taken`. The comparison ignores case, character width, joiners and types of space."),
    ("A name has non-Latin characters or emoji", "It may have 1 to 10 visible characters. Combining marks (up to four "
     "per character), joined emoji and skin tones add no length. Directional and invisible marks are removed. Control "
     "characters or a leading combining mark cause `name_invalid`."),
    ("The room has 9 players, or has had 200 in total", "`room_full`"),
    ("A player joins after the start", "`already_started`"),
    ("No room has the code", "`no_room`"),
    ("A player clicks twice", "If the first click ended the phase, the second gets `too_late`. Picking the same card "
     "again changes nothing."),
    ("An event is duplicated", "It is applied once."),
    ("The host leaves or is removed", "The player who joined earliest becomes the host. Connected players take "
     "priority."),
    ("The host is away", "After 30 s, the role passes to a connected player as soon as there is one."),
    ("A player leaves the lobby", "The seat becomes free."),
    ("A player leaves after the start", "Nobody waits for the player, who gets random cards, doesn't finish the race "
     "and may still have to pay."),
    ("A player disconnects after the start", "Until the player returns, they get random cards and race at minimum "
     "speed."),
    ("Everyone leaves", "The room becomes DONE (`ended`: `empty`), and nobody pays."),
    ("A player disconnects in the lobby", "The player is marked as away, and keeps the seat and readiness for five "
     "minutes. The host can start without waiting, and the player is then in the game."),
    ("A move arrives late", "It gets `too_late` if it reaches the stream more than 250 ms after the phase's deadline, "
     "or after the next phase has begun."),
    ("A move arrives early", "`too_early`"),
    ("Two players pick the same card", "The first pick in the stream wins. The other player gets `card_taken` and can "
     "pick again."),
    ("A player has two tabs", "Both can play with the same token. The player is marked as away 3 s after both close."),
    ("A player who left returns", "The token works again once the room is DONE, so that the player can see who pays."),
    (
        "Redis restarts, and no server has the room in memory",
        "The room is `unavailable` until MySQL answers. It then resumes from what Redis has kept, with a new `rewound`"
        " and new face-down cards. If your join was lost, subscribing fails with `not_in_room: forgotten`, and you can"
        " join again.",
    ),
    (
        "Redis has lost that room, or one of its saved results",
        "The room closes for good. Subscribing fails with `not_in_room: lost`.",
    ),
    ("A player is kicked", "The player is unsubscribed, but can rejoin as a new player."),
    ("The room is an hour old", "It becomes DONE (`ended`: `expired`), even during a game."),
    ("Redis is unavailable", "Joins and actions in a room fail with `unavailable`, or with `uncertain` if they may "
     "have reached Redis. Moves sent with `send` are dropped, and `time` reports `stalled`."),
    ("The game can't take input for over 2 s", "The phase is paused. When Redis and a server are back, an event "
     "(usually `room.resuming`) carries the new `ends` and `resumes`. The phase continues where it stopped, 3 s "
     "later."),
    ("MySQL is unavailable", "`create` fails with `database`. Games continue, and their results are saved once MySQL "
     "is back."),
)  # fmt: skip


def render() -> str:
    """The page as Markdown."""
    parts = [_INTRODUCTION]
    parts.append("## Calls\n")
    parts += [_message(op, kind) for op, kind in CALLS.items()]
    parts.append("## Answers\n")
    parts += [_struct(kind) for kind in (messages.Location, messages.Seat, messages.Clock, messages.Done)]
    parts.append("## What subscribers get\n\nThe `op` field identifies the message type.\n")
    published = (messages.Welcome, messages.Event, messages.Live, messages.Stalled)
    parts += [_message(kind.__name__.lower(), kind) for kind in published]
    parts.append("## The room\n")
    parts += [_struct(kind) for kind in (RoomView, PlayerView, RoomSettings, ResultView, StandingView)]
    parts.append("The contents of `room.game` depend on `room.playing`:\n")
    parts.append(
        _table(
            ("playing", "in `game`"), ((name, " ".join(_doc(type(game).view).split())) for name, game in GAMES.items())
        )
        + "\n`room.status` goes from READY (the lobby) through PLAYING → SCORE_BOARD → ROULETTE for each minigame, "
        "and then to DONE. A room can also end early from any status.\n"
    )
    parts.append("## Errors\n\nGame errors have code 400, and a message that starts with a name and a colon.\n")
    rows = ((f"`{code}`", "yes" if kind.retryable else "no", kind.message) for code, kind in ERRORS.items())
    parts.append(_table(("name", "temporary", "meaning"), rows))
    parts.append("## Special cases\n")
    parts.append(_table(("when", "then"), _ANSWERS))
    parts.append(
        "## Events\n\nEvents that accompany a database write are saved in the same transaction, through the "
        "[outbox](../docs/concepts/glossary.md#outbox). "
        "All others go directly to Redis, so players don't wait for the database. Events use the channel "
        "`room:<join code>`, except that `*.finished` events go to `results:<join code>` to be saved.\n\n"
        "This table describes the events in the streams. Clients never receive them directly: an `event` message "
        "contains only the public data.\n"
    )
    parts.append(_table(("type", "path", "meaning"), _events()))
    parts.append("## The rules' settings\n\nSet these with `--rules`. `room.created` carries them to every server.\n")
    parts.append(_struct(Rules))
    for name, game in GAMES.items():
        parts.append(f"`games.{name}`:\n")
        parts.append(_struct(game.settings))
    return "\n".join(parts)


def _events() -> Iterator[tuple[str, str, str]]:
    results = {"minigame.finished": MinigameFinished, "roulette.finished": RouletteFinished}
    for type_, data in (EVENT_TYPES | results).items():
        move = MOVE_EVENTS.get(type_)
        text = _doc(data) if move is None else f"`{op(move)}`: {_doc(move)}"
        yield f"`{type_}`", "outbox" if type_ in OUTBOX_EVENTS else "direct", text.splitlines()[0]


def _message(op: str, kind: type[msgspec.Struct]) -> str:
    return f"### `{op}`\n\n{_doc(kind)}\n\n{_fields(kind)}"


def _struct(kind: type[msgspec.Struct]) -> str:
    return f"### {kind.__name__}\n\n{_doc(kind)}\n\n{_fields(kind)}"


def _fields(kind: type[msgspec.Struct]) -> str:
    _, components = msgspec.json.schema_components([kind])
    schema = components[kind.__name__]
    required = set(schema.get("required", ()))
    rows = [
        (f"`{name}`", _type(field), "" if name in required else f"default {_json(field.get('default'))}")
        for name, field in schema["properties"].items()
        if name != "op"
    ]
    return _table(("field", "type", ""), rows) if rows else "No fields.\n"


def _type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        return str(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return " or ".join(_type(one) for one in schema["anyOf"])
    if "enum" in schema:
        return ", ".join(_json(one) for one in schema["enum"])
    name = str(schema.get("type", "any"))
    if name == "array":
        count = _bounds(schema, "minItems", "maxItems")
        return f"array of {count.strip() + ' ' if count else ''}{_type(schema.get('items') or {})}"
    if name == "object" and isinstance(schema.get("additionalProperties"), dict):
        return f"object of {_type(schema['additionalProperties'])}"
    if name == "string":
        length = _bounds(schema, "minLength", "maxLength")
        return f"string of{length} characters" if length else name
    return name + _bounds(schema, "minimum", "maximum")


def _bounds(schema: dict[str, Any], low: str, high: str) -> str:
    least, most = schema.get(low), schema.get(high)
    if "exclusiveMaximum" in schema:
        most = schema["exclusiveMaximum"] - 1
    if most == (1 << 53) - 1 or most == (1 << 31) - 1:
        # Only there so that every client can hold the number.
        most = None
    if least is not None and most is not None:
        return f" {least}–{most}"
    return f" ≥ {least}" if least is not None else f" ≤ {most}" if most is not None else ""


def _json(value: Any) -> str:
    return f"`{msgspec.json.encode(value).decode()}`"


def _doc(thing: Any) -> str:
    return (inspect.getdoc(thing) or "").replace("``", "`")


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [head, ("---",) * len(head), *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


if __name__ == "__main__":
    sys.stdout.write(render())

"""Writes the page of the game's protocol: ``python -m tests.support.protocol_page > game_server/PROTOCOL.md``."""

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

The game is an application of the [hub](../docs/clients/websockets.md), so any client of the Centrifuge protocol can
play it.

1. Connect to `/ws`. You need no token.
2. Call the RPC `create` or `join`, with `"v": {VERSION}`. The answer has a join code and a token.
3. Subscribe to `room:<code>` with this token, and the data `{{"v": {VERSION}}}`. You get `welcome`, and then
   publications. A connection is in one room at a time.
4. Call the other RPCs to play. Unknown fields are refused.

A move that needs no answer can also be the data of a `send`, with its method as `op`. The page sends taps this way.

When you are out of the room, the server unsubscribes you with the reason `left`, `kicked`, `away` or `over`. Times are
Unix milliseconds by the clock of the room's stream; `time` tells how far yours is off.

Names and emotes are what players typed: escape them wherever they are shown, and isolate their direction (`<bdi>`).
"""

_ANSWERS = (
    ("A new room draws a join code that is in use", "The database refuses the code, and the server draws another. If "
     "two rooms with one code still reach the stream, the first keeps the code, and the second does not open."),
    ("A name is taken", "`name_taken`. Case, width, joiners and kinds of space make no difference."),
    ("A name is in another script, or has emoji", "It may have 1 to 10 characters, as a reader counts them. Combining "
     "marks (at most four on a character), joined emoji and skin tones do not count. Directional and invisible marks "
     "are removed. A control character, or a mark before the first character, gives `name_invalid`."),
    ("The room has 9 players, or 200 have come in all", "`room_full`"),
    ("A player joins after the start", "`already_started`"),
    ("No room has the code", "`no_room`. Events for this code change nothing."),
    ("A player clicks twice", "The second click names a phase that is over: `too_late`. Picking the same card again "
     "changes nothing."),
    ("An event is in the stream twice", "It counts once."),
    ("The host leaves or is removed", "The player in the next seat becomes the host. Connected players come first."),
    ("A player leaves in READY", "The seat is free."),
    ("A player leaves or is away after the start", "The seat stays: its cards are drawn at random, its racer runs at "
     "the lowest speed, and the wheel may stop there. A player who was away can come back. One who has left cannot."),
    ("Everybody leaves", "The room is DONE (`ended`: `empty`), and nobody pays."),
    ("A player is away in READY", "The player is not ready, and is removed after 15 s."),
    ("A move comes at the last moment", "It counts until 250 ms after the end of the phase, by the stream's clock. "
     "After that: `too_late`."),
    ("A move comes before players can move", "`too_early`"),
    ("Two players pick one card", "The first in the stream has it. The other gets `card_taken`, and may pick again."),
    ("A player has two tabs", "The same token is the same player, and both tabs may play. The player is away 3 s after "
     "both are closed."),
    ("A player is kicked", "The server unsubscribes the player, who may join again as somebody new."),
    ("The room is an hour old", "It is DONE (`ended`: `expired`), whatever its state."),
    ("Redis is away", "Calls get the temporary error `unavailable`, and `time` answers `stalled`. Deadlines wait, and "
     "the game goes on when Redis is back."),
    ("MySQL is away", "`create` gets the temporary error `database`. Games go on, and their results are written when "
     "MySQL is back."),
)  # fmt: skip


def render() -> str:
    """The page as Markdown."""
    parts = [_INTRODUCTION]
    parts.append("## Calls\n")
    parts += [_message(op, kind) for op, kind in CALLS.items()]
    parts.append("## Answers\n")
    parts += [_struct(kind) for kind in (messages.Location, messages.Seat, messages.Clock, messages.Done)]
    parts.append("## What subscribers get\n\nThe field `op` tells them apart.\n")
    published = (messages.Welcome, messages.Event, messages.Live, messages.Stalled)
    parts += [_message(kind.__name__.lower(), kind) for kind in published]
    parts.append("## The room\n")
    parts += [_struct(kind) for kind in (RoomView, PlayerView, RoomSettings, ResultView, StandingView)]
    parts.append("`game`, by the minigame that is `playing`:\n")
    parts.append(
        _table(
            ("playing", "in `game`"), ((name, " ".join(_doc(type(game).view).split())) for name, game in GAMES.items())
        )
        + "\nStates: READY → PLAYING → SCORE_BOARD → ROULETTE → (PLAYING … | DONE); DONE from any.\n"
    )
    parts.append("## Errors\n\nThe game's errors have the code 400. Their message begins with a name and a colon.\n")
    rows = ((f"`{code}`", "yes" if kind.retryable else "no", kind.message) for code, kind in ERRORS.items())
    parts.append(_table(("name", "temporary", "meaning"), rows))
    parts.append("## Special cases\n")
    parts.append(_table(("when", "then"), _ANSWERS))
    parts.append(
        "## Events\n\nEvents that belong to a database change go through the outbox: either both exist, or neither. "
        "All others are published directly, because players should not wait for a database. The channel of each is "
        "`room:<join code>`; results go to `results:<join code>` first, from where they are written to the database.\n"
    )
    parts.append(_table(("type", "path", "what"), _events()))
    parts.append("## The rules' settings\n\n`room.created` carries them, so that all servers use the same ones.\n")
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

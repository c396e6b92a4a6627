"""What the server must do after an entry. All processes get the same effects."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from game_server.rules.events import MinigameFinished, RouletteFinished
from game_server.rules.refusals import Refusal

__all__ = ["Announced", "Effect", "Finished", "Refused", "Removed"]


class Announced(msgspec.Struct, frozen=True, gc=False):
    """Tell everybody in the room. ``data`` contains nothing secret."""

    type: str
    data: dict[str, Any]


class Refused(msgspec.Struct, frozen=True, gc=False):
    """Tell the player who sent the event why it changed nothing. ``player`` is empty if nobody sent it."""

    event_id: str
    player: str
    why: Refusal


class Removed(msgspec.Struct, frozen=True, gc=False):
    """The player is out of the room. Tell all connections of the player."""

    player: str
    why: Literal["left", "kicked", "away"]


class Finished(msgspec.Struct, frozen=True, gc=False):
    """Publish this result to ``results``, so that it is written to the database."""

    type: Literal["minigame.finished", "roulette.finished"]
    data: MinigameFinished | RouletteFinished


Effect = Announced | Refused | Removed | Finished

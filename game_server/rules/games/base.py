"""The interface of a minigame. To add one, write a file like ``cards.py`` and name it in ``registry.py``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Protocol, TypeVar

import msgspec
from msgspec import Meta

from game_server.rules.randomness import Randomness
from game_server.rules.refusals import Refusal

__all__ = ["Minigame", "Move", "Now"]

_S = TypeVar("_S", bound=msgspec.Struct)


class Move(
    msgspec.Struct,
    frozen=True,
    gc=False,
    kw_only=True,
    tag_field="op",
    forbid_unknown_fields=True,
    omit_defaults=True,
):
    """A player's move. Each subclass, with a ``tag`` and its fields, is also a message that clients can send.

    ``phase`` is the room's phase that the move is meant for.
    """

    phase: Annotated[int, Meta(ge=0, lt=1 << 53)]


class Now(msgspec.Struct, frozen=True, gc=False):
    """The time of an entry in milliseconds, random numbers for it, and the players who have not left."""

    at: int
    random: Randomness
    present: frozenset[str]


class Minigame(Protocol[_S]):
    """The rules of a minigame. ``_S`` is its state, which is frozen. All methods are pure functions and never raise.

    - ``settings``: the struct with durations and other numbers, which all need defaults.
    - ``moves``: the kinds of moves.
    - ``unannounced``: names of moves that are too frequent to tell everybody about each. ``live`` shows their result.
    - ``low_wins``: whether the lowest score wins.
    """

    name: ClassVar[str]
    settings: ClassVar[type[msgspec.Struct]]
    state: ClassVar[type[msgspec.Struct]]
    moves: ClassVar[tuple[type[Move], ...]]
    unannounced: ClassVar[frozenset[str]]
    low_wins: ClassVar[bool]

    def begin(self, settings: Any, players: tuple[str, ...], now: Now) -> _S:
        """The state at the start."""

    def stage(self, state: _S) -> int:
        """The number of the stage, such as introduction, round or break. It only goes up."""

    def ends(self, state: _S) -> int | None:
        """When the stage is over, in Unix milliseconds. None if the game is over."""

    def takes_moves(self, state: _S) -> bool:
        """Whether players can move in this stage."""

    def play(self, state: _S, player: str, move: Any, now: Now) -> _S | Refusal:
        """Make a move. Only called while players can move. Return the same state if nothing changes."""

    def elapsed(self, state: _S, now: Now) -> _S:
        """The stage's time is up. Go on to the next stage: a game must end even if nobody ever moves."""

    def scores(self, state: _S) -> Mapping[str, int]:
        """Every player's score. Only called after the end."""

    def view(self, state: _S, at: int) -> dict[str, Any]:
        """What players may know at the time ``at``."""

    def live(self, state: _S, at: int) -> dict[str, Any] | None:
        """What moves by itself. Sent up to ten times a second, so keep it small. None if nothing moves."""

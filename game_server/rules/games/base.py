"""The minigame interface. To add a minigame, write a module like ``cards.py`` and list it in ``registry.py``."""

from __future__ import annotations

from collections.abc import Collection, Mapping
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
    """The context for applying an entry: its time in milliseconds, a random source, and who hasn't left the room."""

    at: int
    random: Randomness
    present: frozenset[str]


class Minigame(Protocol[_S]):
    """The rules of a minigame with the immutable state type ``_S``. All methods must be pure and never raise.

    - ``settings``: a struct of durations and other numbers. Every field needs a default.
    - ``moves``: the move classes.
    - ``unannounced``: the names of moves too frequent to broadcast individually. ``live`` shows their effect instead.
    - ``low_wins``: whether the lowest score wins.
    """

    name: ClassVar[str]
    settings: ClassVar[type[msgspec.Struct]]
    state: ClassVar[type[msgspec.Struct]]
    moves: ClassVar[tuple[type[Move], ...]]
    unannounced: ClassVar[frozenset[str]]
    low_wins: ClassVar[bool]

    def begin(self, settings: Any, players: tuple[str, ...], now: Now) -> _S:
        """Return the initial state."""

    def stage(self, state: _S) -> int:
        """Return the number of the current stage (such as an introduction, round or break). It must never decrease."""

    def ends(self, state: _S) -> int | None:
        """When the stage is over, in Unix milliseconds. None if the game is over."""

    def takes_moves(self, state: _S) -> bool:
        """Whether players can move in this stage."""

    def play(self, state: _S, player: str, move: Any, now: Now) -> _S | Refusal:
        """Make a move. Only called while players can move. Return the same state if nothing changes."""

    def elapsed(self, state: _S, now: Now) -> _S:
        """Advance to the next stage after a timeout. The game must eventually end even if nobody moves."""

    def leave(self, state: _S, player: str, now: Now) -> _S:
        """Stop waiting for a player who has left. This must not end the game, but it may bring the deadline forward."""

    def postpone(self, state: _S, delay: int) -> _S:
        """Move every time in the state forward by ``delay`` milliseconds, because the game was paused."""

    def redeal(self, state: _S, now: Now) -> _S:
        """Replace whatever is still hidden, because players may have seen it before Redis lost events."""

    def scores(self, state: _S) -> Mapping[str, int]:
        """Return every player's score. Only called after the game ends."""

    def unfinished(self, state: _S) -> Collection[str]:
        """Return the players who didn't finish. Their scores decide their places, but aren't shown or saved."""

    def view(self, state: _S, at: int) -> dict[str, Any]:
        """Return the state that players may see at time ``at``."""

    def live(self, state: _S, at: int) -> dict[str, Any] | None:
        """Return the state that changes between events, or None. Keep it small: it's sent up to ten times a second."""

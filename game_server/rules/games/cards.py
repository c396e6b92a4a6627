"""The card game: in each round, every player picks one of nine face-down cards. The highest score wins.

Seven cards add a number from −40 to +40, and two multiply the player's total by 4, 2 or −1. A card is revealed to
everyone as soon as it is picked. Players who don't pick in time get a random card.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta

from game_server.rules.games.base import Move, Now
from game_server.rules.refusals import Refusal

__all__ = ["Card", "CardGame", "CardSettings", "CardState", "Pick", "score"]

_CARDS = 9


class Pick(Move, frozen=True, kw_only=True, tag="pick"):
    """Pick the card at index `card`."""

    card: Annotated[int, Meta(ge=0, lt=_CARDS)]


class CardSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """All fields except `rounds` are durations in milliseconds."""

    intro: Annotated[int, Meta(ge=0)] = 4_000
    round: Annotated[int, Meta(ge=0)] = 10_000
    reveal: Annotated[int, Meta(ge=0)] = 4_000
    rounds: Annotated[int, Meta(ge=1, le=5)] = 2


class Card(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """For example ``add`` 15, or ``times`` −1."""

    kind: Literal["add", "times"]
    value: int


_ADDITIONS = tuple(Card("add", value) for value in range(-40, 41, 5))
_FACTORS = tuple(Card("times", value) for value in (4, 2, -1))


class CardState(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The card game's state. Stage 0 is the introduction, odd stages are rounds, and even stages reveal the cards.

    ``owners[i]`` is the player who holds ``deck[i]``, or None.
    """

    settings: CardSettings
    players: tuple[str, ...]
    stage: int = 0
    ends: int | None
    deck: tuple[Card, ...] = ()
    owners: tuple[str | None, ...] = ()
    hands: dict[str, tuple[Card, ...]]


def score(hand: tuple[Card, ...]) -> int:
    """The sum of the additions, times the product of the factors."""
    return sum(card.value for card in hand if card.kind == "add") * math.prod(
        card.value for card in hand if card.kind == "times"
    )


def _draw(now: Now, *, face_up: Collection[Card]) -> list[Card]:
    """Draw the shuffled cards that make a round's deck together with those that are ``face_up``."""
    drawn: list[Card] = []
    for cards, count in ((_ADDITIONS, 7), (_FACTORS, 2)):
        available = [card for card in cards if card not in face_up]
        already_drawn = len(cards) - len(available)
        drawn += now.random.sample(available, count - already_drawn)
    return now.random.sample(drawn, len(drawn))


class CardGame:
    """See ``Minigame`` for the methods."""

    name: ClassVar[str] = "cards"
    settings: ClassVar[type[msgspec.Struct]] = CardSettings
    state: ClassVar[type[msgspec.Struct]] = CardState
    moves: ClassVar[tuple[type[Move], ...]] = (Pick,)
    unannounced: ClassVar[frozenset[str]] = frozenset()
    low_wins: ClassVar[bool] = False

    def begin(self, settings: CardSettings, players: tuple[str, ...], now: Now) -> CardState:
        """Start the introduction. No cards are drawn yet, so none can leak."""
        ends = now.at + settings.intro
        return CardState(settings=settings, players=players, ends=ends, hands=dict.fromkeys(players, ()))

    def stage(self, state: CardState) -> int:
        """See ``CardState``."""
        return state.stage

    def ends(self, state: CardState) -> int | None:
        """Return the stage's deadline, or None after the final reveal."""
        return state.ends

    def takes_moves(self, state: CardState) -> bool:
        """Accept moves only during a round."""
        return state.stage % 2 == 1 and state.ends is not None

    def play(self, state: CardState, player: str, move: Pick, now: Now) -> CardState | Refusal:
        """Give a card to the first player who picks it. End the round once all remaining players have picked."""
        owner = state.owners[move.card]
        if owner == player:
            return state
        if player in state.owners:
            return Refusal.ALREADY_PICKED
        if owner is not None:
            return Refusal.CARD_TAKEN
        owners = (*state.owners[: move.card], player, *state.owners[move.card + 1 :])
        return self._reveal_if_all_picked(msgspec.structs.replace(state, owners=owners), now)

    def leave(self, state: CardState, player: str, now: Now) -> CardState:
        """End the round if it was waiting only for this player."""
        return self._reveal_if_all_picked(state, now) if self.takes_moves(state) else state

    def postpone(self, state: CardState, delay: int) -> CardState:
        """Move the stage's deadline."""
        assert state.ends is not None
        return msgspec.structs.replace(state, ends=state.ends + delay)

    def redeal(self, state: CardState, now: Now) -> CardState:
        """Replace the cards that nobody has picked in this round."""
        if not self.takes_moves(state):
            return state
        places = list(zip(state.deck, state.owners, strict=True))
        new = _draw(now, face_up=[card for card, owner in places if owner is not None])
        return msgspec.structs.replace(
            state, deck=tuple(new.pop() if owner is None else card for card, owner in places)
        )

    def elapsed(self, state: CardState, now: Now) -> CardState:
        """Reveal the cards, start the next round, or end the game."""
        if state.stage % 2:
            return self._reveal(state, now)
        if state.stage == 2 * state.settings.rounds:
            return msgspec.structs.replace(state, stage=state.stage + 1, ends=None)
        return msgspec.structs.replace(
            state,
            stage=state.stage + 1,
            ends=now.at + state.settings.round,
            deck=tuple(_draw(now, face_up=())),
            owners=(None,) * _CARDS,
        )

    def scores(self, state: CardState) -> Mapping[str, int]:
        """Score each player's cards from all rounds."""
        return {player: score(hand) for player, hand in state.hands.items()}

    def unfinished(self, state: CardState) -> Collection[str]:
        """Return nobody, because every player gets cards."""
        return ()

    def view(self, state: CardState, at: int) -> dict[str, Any]:
        """`round` is the current round out of `rounds`, and `picking` is true while players can pick.

        `cards` lists nine `[kind, value]` pairs (null if face down), and `owners` lists who holds each card (or null).
        `hands` holds each player's cards from finished rounds.
        """
        shown = not self.takes_moves(state)
        cards = [
            card if shown or owner is not None else None for card, owner in zip(state.deck, state.owners, strict=True)
        ]
        return {
            "round": (state.stage + 1) // 2,
            "rounds": state.settings.rounds,
            "picking": not shown,
            "cards": cards,
            "owners": list(state.owners),
            "hands": state.hands,
        }

    def live(self, state: CardState, at: int) -> dict[str, Any] | None:
        """Return None, because cards don't change between events."""
        return None

    def _reveal_if_all_picked(self, state: CardState, now: Now) -> CardState:
        waiting = any(player in now.present and player not in state.owners for player in state.players)
        return state if waiting else self._reveal(state, now)

    def _reveal(self, state: CardState, now: Now) -> CardState:
        owners = list(state.owners)
        late = [player for player in state.players if player not in owners]
        free = now.random.sample([index for index, owner in enumerate(owners) if owner is None], len(late))
        for player, index in zip(late, free, strict=True):
            owners[index] = player
        dealt = {owner: state.deck[index] for index, owner in enumerate(owners) if owner is not None}
        return msgspec.structs.replace(
            state,
            stage=state.stage + 1,
            ends=now.at + state.settings.reveal,
            owners=tuple(owners),
            hands={player: (*hand, dealt[player]) for player, hand in state.hands.items()},
        )

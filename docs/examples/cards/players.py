"""Load test players. They play game after game, and fail the run if they receive another player's hand."""

from dataclasses import dataclass
from typing import Any

from db import Game, sessions
from messages import Table
from sqlalchemy import select

from zzol_relay.loadtest import Player

# Two seats in each room are special. The sleeper never moves, so the timer plays its cards.
SLEEPER = 0
SPECTATOR = 4


@dataclass
class Screen:
    """The state that one player's page would show."""

    user: str
    game: str | None = None
    table: Table | None = None

    def show(self, data: dict[str, Any]) -> None:
        self.table = Table.model_validate(data)
        others = self.table.hands.keys() - {self.user}
        assert not others, f"{self.user} has got the hand of {', '.join(others)}"


screens: dict[str, Screen] = {}


async def join(player: Player) -> None:
    screen = screens[player.name] = Screen(player.name)
    player.watch(screen.show)
    await sit_down(player, screen)


async def sit_down(player: Player, screen: Screen) -> None:
    """Find a game and subscribe. If a fault interrupts this, the next call continues with the same game."""
    if screen.game is None and player.seat == SPECTATOR:
        screen.game = player.room["latest game"]
    elif screen.game is None:
        screen.game = player.room["latest game"] = await player.request("POST", f"/lobby/{player.name}")
    token = await player.request("POST", f"/games/{screen.game}/tokens/{player.name}")
    await player.enter(f"table:{screen.game}", token)


async def play(player: Player) -> None:
    screen = screens[player.name]
    if screen.table and len(screen.table.moves) == 6:
        screen.game = screen.table = None
    if screen.table is None:
        await sit_down(player, screen)
    elif screen.table.to_play == player.name and player.seat != SLEEPER:
        card = screen.table.hands[player.name][0]
        with player.step("move"):
            await player.publish({"card": card})
            await player.wait_for("changed", lambda table: card not in table["hands"][player.name])


async def check() -> None:
    async with sessions() as session:
        tables = {game.id: Table.model_validate(game.table) for game in await session.scalars(select(Game))}
    for game, table in tables.items():
        cards = [move.card for move in table.moves] + [card for hand in table.hands.values() for card in hand]
        assert len(set(cards)) == len(cards) == 3 * len(table.hands), f"game {game} has the cards {cards}"
        assert sum(table.tricks.values()) == len(table.moves) // 2, f"game {game} has a wrong number of tricks"
    for screen in screens.values():
        if screen.game and screen.table:
            seen = screen.table.moves
            assert tables[screen.game].moves[: len(seen)] == seen, f"{screen.user} has seen a move that is not saved"

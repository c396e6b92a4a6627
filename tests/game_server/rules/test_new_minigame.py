"""To add a minigame, write one file and add one line to the registry. This test does it in a copy of the package."""

import shutil

import pytest

from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.release]

GUESSING = '''
"""Like the card game, with another name for its move."""

import msgspec

from game_server.rules.games.cards import CardGame, CardState, Pick


class Guess(Pick, frozen=True, kw_only=True, tag="guess"):
    """Guess a card."""


class GuessState(CardState, frozen=True, kw_only=True):
    """A type of its own."""


class GuessingGame(CardGame):
    name, state, moves = "guessing", GuessState, (Guess,)

    def begin(self, settings, players, now):
        return GuessState(**msgspec.structs.asdict(super().begin(settings, players, now)))
'''

EVENING = """
from game_server.messages import decode
from docs.generators.protocol_page import render
from game_server.rules.state import Status
from tests.support.rooms import from_snapshot, started

play = started("guessing", "cards", games={"guessing": {"round": 700}})
play.wait()
assert decode("guess", {"phase": 3, "card": 7}).card == 7
assert play.refusal(play.move("p1", "guess", card=9)) == "malformed"
assert play.refusal(play.move("p1", "guess", card=4)) is None
assert play.state.game.owners[4] == "p1"
assert from_snapshot(play.state) == play.state
play.wait_for(Status.DONE)
assert [result.game for result in play.state.results] == ["guessing", "cards"]
assert "`game.guess` | direct" in render()
"""


def test_a_new_minigame_needs_one_file_and_one_line(tmp_path, run_child):
    copy = tmp_path / "game_server"
    shutil.copytree(ROOT / "game_server", copy, ignore=shutil.ignore_patterns("__pycache__"))
    (copy / "rules" / "games" / "guessing.py").write_text(GUESSING)
    registry = copy / "rules" / "games" / "registry.py"
    text = registry.read_text()
    assert "(CardGame(), RacingGame())" in text
    text = text.replace("(CardGame(), RacingGame())", "(CardGame(), RacingGame(), GuessingGame())")
    line = "from game_server.rules.games.racing import RacingGame\n"
    registry.write_text(text.replace(line, f"{line}from game_server.rules.games.guessing import GuessingGame\n"))
    # Python finds the copy first, because it is beside the program.
    (tmp_path / "evening.py").write_text(EVENING)
    run_child(tmp_path / "evening.py").output(60)

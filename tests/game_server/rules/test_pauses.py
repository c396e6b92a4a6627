"""An outage pauses the game, and costs no player anything."""

from collections import Counter

import pytest
from msgspec.structs import replace

from game_server.rules.effects import Announced
from game_server.rules.state import Status
from game_server.rules.view import live_view, public_view
from tests.support.rooms import Play, from_snapshot, lobby, started

pytestmark = pytest.mark.integration


def end_outage(play: Play) -> None:
    """The overdue timer fires, and the countdown passes."""
    assert play.wait() == [Announced("room.resuming", {})]
    assert public_view(play.state).resumes == play.now + 3_000
    play.append("room.heartbeat", {"room": play.state.id}, after=3_000)


def race(outages: dict[int, int]) -> list[tuple[int, int]]:
    """p1 taps slowly from the start, and p0 faster from second 6. ``outages`` maps a second to an outage's length."""
    play = started("racing", count=2)
    play.wait()
    for second in range(45):
        play.move("p1", "tap", count=7, after=1_000)
        if second >= 6:
            play.move("p0", "tap", count=12, after=0)
        if second in outages:
            play.outage(outages[second])
            end_outage(play)
            play.room = from_snapshot(play.state)
    play.wait_for(Status.SCORE_BOARD)
    return [(line.place, line.score) for line in play.state.results[0].standings]


@pytest.mark.parametrize("outages", [{7: 55_000}, {3: 70_000, 20: 61_234}])
def test_a_race_has_the_same_result_with_and_without_outages(outages):
    assert race(outages) == race({})
    assert [place for place, _ in race({})] == [1, 2]


def test_racers_stand_still_during_an_outage_and_its_countdown():
    play = started("racing")
    play.wait()
    play.move("p1", "tap", count=30, after=500)
    before = live_view(play.state, play.now)
    assert live_view(play.state, play.now + 5_000) == live_view(play.state, play.now + 50_000)
    play.outage(50_000)
    assert play.refusal(play.move("p0", "tap", count=60)) == "too_early"
    assert live_view(play.state, play.now) == live_view(play.state, play.now + 3_000) == before


def test_a_round_of_cards_keeps_its_time_even_if_the_countdown_is_interrupted():
    play = started("cards")
    play.wait()
    play.move("p0", "pick", card=0, after=1_000)
    play.outage(15_000)
    play.wait()
    assert play.refusal(play.move("p1", "pick", card=1, after=1_000)) == "too_early"
    play.outage(15_000)
    end_outage(play)
    assert play.state.ends == play.now + 9_000
    assert play.refusal(play.move("p1", "pick", card=1)) is None
    assert play.state.game.owners == ("p0", "p1", *[None] * 7)


def test_the_scoreboard_keeps_its_time_although_a_result_is_saved_during_the_outage():
    play = started("cards")
    play.wait_for(Status.SCORE_BOARD)
    play.outage(25_000)
    play.append("minigame.recorded", {"room": play.state.id, "game": 1})
    end_outage(play)
    assert (play.state.status, play.state.ends) == (Status.SCORE_BOARD, play.now + 8_000)


def test_a_quiet_lobby_is_no_outage():
    play = lobby()
    play.outage(60_000)
    play.act("room.started", "p0", phase=0)
    assert play.state.resumes is None


@pytest.mark.parametrize("edition", [2, 3])
def test_face_down_cards_are_dealt_again_once_after_a_loss_from_edition_3_on(edition):
    play = started("cards")
    play.room = replace(play.state, edition=edition)
    play.wait()
    play.move("p0", "pick", card=4)
    before = play.state.game
    checked = {"room": play.state.id, "rewound_at": play.now + 1}
    assert play.append("room.checked", checked) == [Announced("room.checked", {})]
    after = play.state.game
    assert (after.deck != before.deck) == (edition == 3)
    assert (after.deck[4], after.owners) == (before.deck[4], before.owners)
    assert Counter(card.kind for card in set(after.deck)) == {"add": 7, "times": 2}
    assert play.append("room.checked", checked) == []
    assert play.state.game == after

"""The card game, the racing game, and what players must not be able to find out."""

import itertools
import math

import msgspec
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from game_server.rules.games.base import Now
from game_server.rules.games.cards import Card, score
from game_server.rules.games.racing import RaceSettings, RacingGame, Tap
from game_server.rules.randomness import Randomness
from game_server.rules.state import Status
from game_server.rules.view import live_view, public_view
from tests.support.rooms import SECRET, created, started

pytestmark = pytest.mark.integration

PLAYERS = ("a", "b")


# The card game


def card_round(**rules):
    play = started("cards", **rules)
    play.wait()
    return play


def test_a_deck_has_seven_additions_and_two_factors_and_is_drawn_when_its_round_begins():
    """It depends on the id of the entry that begins the round, which nobody can know before."""
    decks = set()
    for number in range(60):
        play = started("cards", max_players=9 - number % 2)
        assert play.state.game.deck == ()
        play.wait(late=number)
        deck = play.state.game.deck
        additions = [card.value for card in deck if card.kind == "add"]
        factors = [card.value for card in deck if card.kind == "times"]
        assert (len(additions), len(set(additions)), len(factors), len(set(factors))) == (7, 7, 2, 2)
        assert set(additions) <= set(range(-40, 41, 5))
        assert set(factors) <= {4, 2, -1}
        decks.add(deck)
    assert len(decks) == 60
    assert len({card for deck in decks for card in deck}) == 20


@pytest.mark.parametrize(
    ("hand", "points"),
    [
        ((("add", 40), ("add", 35)), 75),
        ((("add", -40), ("times", -1)), 40),
        ((("times", 4), ("add", 30)), 120),
        ((("times", 4), ("times", 2)), 0),
        ((), 0),
    ],
)
def test_the_score_is_the_sum_of_additions_times_the_factors(hand, points):
    assert score(tuple(Card(*card) for card in hand)) == points


def test_the_first_player_who_picks_a_card_gets_it_and_everybody_picks_once():
    play = card_round()
    assert play.refusal(play.move("p1", "pick", card=4)) is None
    assert play.refusal(play.move("p2", "pick", card=4)) == "card_taken"
    assert play.move("p1", "pick", card=4) == [], "a double click"
    assert play.refusal(play.move("p1", "pick", card=5)) == "already_picked"
    assert play.refusal(play.move("p2", "pick", card=9)) == "malformed"
    assert play.refusal(play.move("p2", "tap", count=1)) == "malformed"
    assert play.state.game.owners[4] == "p1"


def test_a_round_ends_when_everybody_who_is_there_has_picked():
    play = card_round()
    play.act("player.left", "p2")
    play.move("p0", "pick", card=0)
    phase = play.state.phase
    play.move("p1", "pick", card=1)
    assert play.state.phase == phase + 1
    view = public_view(play.state).game
    assert view is not None
    assert not view["picking"]
    assert None not in view["cards"]
    assert len(view["hands"]["p2"]) == 1, "players who have left get a random card"


def test_a_round_ends_when_the_only_player_who_has_not_picked_leaves():
    play = card_round(count=2)
    play.move("p1", "pick", card=0)
    play.act("player.left", "p0")
    assert not public_view(play.state).game["picking"]


def test_the_game_ends_after_two_rounds_even_if_nobody_picks():
    play = started("cards", count=9)
    play.wait_for(Status.SCORE_BOARD)
    hands = [effect for effect in play.log if effect.type == "phase.elapsed"]
    assert len(hands) == 5
    assert {line.player for line in play.state.results[0].standings} == {f"p{number}" for number in range(9)}


def test_a_late_pick_counts_within_the_grace_only():
    """A round takes 10 s, and 250 ms more for picks that are on their way."""
    for late, refusal in ((0, None), (250, None), (251, "too_late")):
        play = card_round()
        ends = play.state.ends
        assert ends is not None
        assert play.due().at == ends + 250 == play.now + 10_250
        assert play.refusal(play.move("p1", "pick", card=0, after=ends + late - play.now)) == refusal
    play = card_round()
    phase = play.state.phase
    play.wait()
    assert play.refusal(play.move("p1", "pick", card=0, phase=phase, after=0)) == "too_late"
    assert play.refusal(play.move("p1", "pick", card=0)) == "too_early", "the cards are being shown"


# The racing game


def race(*taps, length=3000, limit=1_000_000, start=0):
    """A race with these taps: (milliseconds after the start, player, count)."""
    game = RacingGame()
    state = game.begin(RaceSettings(countdown=0, length=length, limit=limit), PLAYERS, at(start))
    state = game.elapsed(state, at(start))
    for moment, player, count in taps:
        state = game.play(state, player, Tap(phase=0, count=count), at(start + moment))
    return game, state


def at(milliseconds):
    return Now(milliseconds, Randomness(SECRET), frozenset(PLAYERS))


def simulate(taps, length):
    """A plain simulation, tick by tick. Returns the finish time."""
    position = 0
    for tick in itertools.count():
        speed = max(3, min(60, sum(count for moment, count in taps if tick * 100 - 1000 < moment <= tick * 100)))
        if position + speed >= length:
            return tick * 100_000 + math.floor(100_000 * (length - position) / speed)
        position += speed
    raise AssertionError


def test_the_speed_is_the_number_of_taps_in_the_last_second():
    game, state = race((0, "a", 10))
    assert [game.view(state, moment)["racers"]["a"][1] for moment in (0, 900, 1000)] == [10, 10, 3]
    game, state = race((0, "a", 10), (500, "a", 20), (500, "b", 1))
    speeds = [game.view(state, moment)["racers"]["a"][1] for moment in (500, 900, 1000, 1400, 1500)]
    assert speeds == [30, 30, 20, 20, 3]
    game, state = race((0, "a", 40), (1, "a", 40))
    assert game.view(state, 100)["racers"]["a"][1] == 60
    assert game.view(state, 600)["racers"]["b"][1] == 3


def test_the_finish_time_is_exact_within_a_tick():
    game, state = race((0, "a", 60), length=100)
    assert game.scores(state)["a"] == 166_666
    assert game.view(state, 166)["racers"]["a"] == (99, 60, None)
    assert game.view(state, 167)["racers"]["a"] == (100, 0, 166)


def test_racers_move_evenly_within_a_tick():
    game, state = race((0, "a", 60))
    assert [game.view(state, moment)["racers"]["a"][0] for moment in (0, 50, 99, 100, 150)] == [0, 30, 59, 60, 90]


@seed(5)
@settings(max_examples=150, deadline=None, database=None)
@given(
    st.lists(st.tuples(st.integers(0, 9_000), st.just("a"), st.integers(1, 60)), max_size=25).map(sorted),
    st.integers(1, 900),
)
def test_the_race_is_the_same_as_in_a_plain_simulation(taps, length):
    game, state = race(*taps, length=length, start=1_234_567)
    finish = simulate([(moment, count) for moment, _, count in taps], length)
    assert game.scores(state)["a"] == finish
    positions = [game.view(state, 1_234_567 + moment)["racers"]["a"][0] for moment in range(9_000, 60_000, 500)]
    assert positions == sorted(positions)


def test_the_race_ends_when_the_last_racer_crosses_the_line():
    play = started("racing")
    play.wait()
    for _ in range(110):
        for player, count in (("p0", 2), ("p1", 9), ("p2", 5)):
            play.move(player, "tap", count=count, after=70)
        if play.due().at <= play.now:
            break
    assert play.due().at < play.state.began + 60_250
    play.wait()
    assert {line.player: line.place for line in play.state.results[0].standings} == {"p1": 1, "p2": 2, "p0": 3}


def test_at_the_time_limit_running_racers_are_placed_by_their_forecast():
    play = started("racing")
    play.wait()
    play.move("p2", "tap", count=10)
    began = play.state.began
    play.wait()
    assert play.now == began + 60_000 + 250
    assert [(line.place, line.score) for line in play.state.results[0].standings] == [(2, -1), (2, -1), (1, -1)]


@pytest.mark.parametrize("leaves_in", ["the previous game", "the countdown", "the race"])
def test_the_race_does_not_wait_for_a_player_who_has_left(leaves_in):
    play = started("cards", "racing", count=3, games={"racing": {"length": 600}})
    for moment, waits in (("the previous game", 7), ("the countdown", 1), ("the race", 0)):
        if moment == leaves_in:
            play.act("player.left", "p0")
        for _ in range(waits):
            play.wait()
    start = play.state.game.start
    for player in ("p1", "p2"):
        play.move(player, "tap", count=60, after=0)
    assert live_view(play.state, play.now + 500)["p0"] == (0, 0, None)
    play.act("player.left", "p2", after=1_150)
    play.wait()
    assert play.now < start + 1_500
    scores = [line.score for line in play.state.results[1].standings]
    assert scores[0] == -1
    assert 1_000_000 <= scores[1] == scores[2] < 1_100_000, "a player who leaves after finishing keeps the time"


def test_taps_are_not_announced_but_change_the_live_view():
    play = started("racing")
    assert play.refusal(play.move("p1", "tap", count=3)) == "too_early"
    assert live_view(play.state, play.now) is None
    play.wait()
    assert play.move("p1", "tap", count=30) == []
    live = live_view(play.state, play.now + 500)
    assert live is not None
    assert live["p1"][0] > live["p2"][0] > 0


# Secrets


def test_views_do_not_depend_on_the_secret_or_on_hidden_cards():
    """With another secret and other hidden cards, players would see the same bytes, at every step of an evening."""
    play = started("cards", "racing", count=4)
    hidden = 0
    while play.state.status is not Status.DONE:
        room = play.state
        other = replace(room, secret=b"x" * 32)
        if room.playing == "cards" and room.game.stage % 2:
            play.move("p1", "pick", card=room.phase % 9)
            room = play.state
            turned = [
                card if owner is not None else Card("add", 1000 + index)
                for index, (card, owner) in enumerate(zip(room.game.deck, room.game.owners, strict=True))
            ]
            assert sum(card.value >= 1000 for card in turned) == 8
            other = replace(room, secret=b"x" * 32, game=replace(room.game, deck=tuple(turned)))
            hidden += 1
        for moment in (room.last[0], room.last[0] + 1234):
            assert msgspec.json.encode(public_view(room, at=moment)) == msgspec.json.encode(
                public_view(other, at=moment)
            )
            assert live_view(room, moment) == live_view(other, moment)
        play.wait()
    assert hidden == 2


def test_effects_and_views_do_not_contain_the_secret_or_the_deck():
    play = started("cards", "racing", count=3)
    encoded = created()["secret"].hex(), msgspec.json.encode(SECRET).decode().strip('"'), SECRET.decode()
    while play.state.status is not Status.DONE:
        told = msgspec.json.encode([play.effects, public_view(play.state, "p1"), live_view(play.state, play.now)])
        for form in encoded:
            assert form.encode() not in told
        assert b"secret" not in told
        assert b"deck" not in told
        play.wait()


def test_who_pays_depends_on_the_entry_that_spins_the_wheel():
    payers = set()
    for late in range(40):
        play = started("racing")
        play.wait_for(Status.ROULETTE)
        play.act("room.went_on", "p0", phase=play.state.phase, after=late)
        payers.add(play.state.payer)
    assert payers == {"p0", "p1", "p2"}


def test_random_cards_and_who_pays_depend_on_the_secret():
    """All entries and their ids are the same. Only the secret differs."""

    def results(secret):
        play = started("cards")
        play.room = replace(play.state, secret=secret)
        play.wait_for(Status.DONE)
        return tuple(line.score for line in play.state.results[0].standings), play.state.payer

    assert results(SECRET) == results(SECRET)
    scores, payers = zip(*(results(bytes([number]) * 32) for number in range(30)), strict=True)
    assert len(set(scores)) > 15
    assert set(payers) == {"p0", "p1", "p2"}

"""The action game of ``bench arena`` counts correctly, and ``rivals --arena`` plays it on each server."""

import functools
import json
import time

import pytest
from typer.testing import CliRunner

from loadtest.arena.players import Player
from loadtest.bench.arena_testbed import QUICK, player_figures
from loadtest.cli import app
from loadtest.rivals import command, installed
from loadtest.rivals.arena import ARENAS, compare_arenas
from zzol_relay.loadtest.errors import PlanError

pytestmark = [pytest.mark.load, pytest.mark.release]


def frame(at: float, ack: int = 0, moves: int = 0) -> dict:
    return {"at": 1000 * at, "players": [{"ack": ack, "moves": moves}]}


def player_who_sent(*times: float) -> Player:
    player = Player("room:A", seat=0)
    player.sent = len(times)
    player.unacknowledged.extend(enumerate(times, 1))
    return player


def test_repeated_frames_and_those_of_other_periods_hide_no_missing_frame():
    player = player_who_sent(10)
    for at in (9, 10, 11, 11, 13, 14):
        player.count_frame(frame(at))
    assert player_figures([player], since=10, until=14, ticks=4)["frames_percent"] == 75


def test_a_later_acknowledgement_hides_no_lost_input():
    player = player_who_sent(10, 11)
    player.count_frame(frame(12, ack=2, moves=1))
    assert player_figures([player], since=10, until=14, ticks=4)["inputs_percent"] == 50


def test_an_input_without_a_frame_counts_in_the_latency():
    now = time.time()
    answered = player_who_sent(now, now)
    answered.count_frame(frame(now, ack=2, moves=2))
    figures = player_figures([answered, player_who_sent(now - 1000)], since=0, until=now, ticks=1)
    assert figures["p50_ms"] < 1_000_000 <= figures["p99_ms"]


@pytest.mark.timeout(120)
@pytest.mark.parametrize("name", ARENAS)
def test_rivals_plays_the_action_game(name, monkeypatch):
    if name in installed.INSTALL:
        try:
            installed.require(name)
        except PlanError as error:
            pytest.skip(str(error))
    monkeypatch.setattr(command, "compare_arenas", functools.partial(compare_arenas, plan=QUICK._replace(seconds=2)))
    result = CliRunner().invoke(app, ["rivals", name, "--arena", "--json", "-"], catch_exceptions=False)
    figures = json.loads(result.stdout)[name]["arena"]
    assert 0 < figures["inputs_percent"] <= 100
    assert figures["frames_percent"] > 0
    assert figures["cpu_ms_per_room_s"] == pytest.approx(figures["cpu_us_per_tick"] * QUICK.ticks_per_second / 1000)


@pytest.mark.parametrize(
    ("arguments", "phrase"),
    [("colyseus", "colyseus needs"), ("pactix --arena", "pactix is none of"), ("--arena --taps", "no taps")],
)
def test_rivals_refuses_what_does_not_fit_the_action_game(arguments, phrase):
    result = CliRunner().invoke(app, ["rivals", *arguments.split()])
    assert result.exit_code == 2
    assert phrase in result.stderr


def test_rivals_needs_no_colyseus_without_arena(monkeypatch):
    required = []
    monkeypatch.setattr(command, "require", required.append)
    result = CliRunner().invoke(app, ["rivals", "--no-speed", "--no-faults", "--json", "-"], catch_exceptions=False)
    assert "socket.io" in required
    assert "colyseus" not in [*required, *json.loads(result.stdout)]

"""Without any threshold, a run passes only if its requests worked and it applied its load. No server is needed."""

from unittest.mock import AsyncMock, Mock

import pytest

from tests.loadtest.measurements import meter_with, plan_with, result_of
from zzol_relay.loadtest.game.connection import Connection
from zzol_relay.loadtest.game.room import Room
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.page import render
from zzol_relay.loadtest.sdk import PlayerError
from zzol_relay.loadtest.taps.player import Player

pytestmark = pytest.mark.load

SPIKE = "3s:4 25s:4 2s:6 2s:2 8s:2"
PLAN = plan_with(targets=("ws://127.0.0.1:1/ws",))


@pytest.mark.parametrize(
    ("errors", "headline"),
    [
        ({1999: 100}, "errors < 1 % (the error rate was 10 % in the last 10 s). It did not recover."),
        (dict.fromkeys(range(20), 100), "(the error rate was 1 %). It had recovered by the last 10 s."),
        ({5: 100, 1999: 9}, "Passed"),
    ],
)
def test_errors_are_limited_in_the_run_and_at_its_end(errors, headline):
    result = result_of(2000, errors=errors)
    assert headline in result.headline
    assert result.passed == (headline == "Passed")


def test_one_error_alone_fails_nothing_and_a_threshold_replaces_the_default():
    assert result_of("1s:1 2s:1", errors={2: 1}, requests=10).passed
    assert not result_of("1s:1 2s:1", errors={2: 2}, requests=10).passed
    assert result_of("1s:1 2s:1", "errors<20%", errors={2: 2}, requests=10).passed
    assert not result_of("1s:1 2s:1", "p95<1s", errors={2: 2}, requests=10).passed


@pytest.mark.parametrize(("shape", "period"), [(2000, "the last 10 s"), ("1s:4 1980s:4 8s:6 11s:6", "stage 4")])
def test_a_period_in_which_all_players_waited_for_requests_that_failed_does_not_pass(shape, period):
    result = result_of(shape, requests=0)
    result.add(5, meter_with({}, sent=100_000, acknowledged=100_000))
    meter = Meter(load_began=0.0)
    for outcome in ("uncertain", "errors"):
        meter.count_outcome(outcome, 1985, 100)
    result.add(2015, meter)
    assert not result.passed
    assert f"the error rate was 100 % in {period}" in result.headline


@pytest.mark.parametrize(("began", "ended", "passed"), [(12, 25, True), (3, 5, True), (13, 25, False), (3, 4, False)])
def test_a_fault_excuses_the_errors_of_requests_that_overlap_it(began, ended, passed):
    result = result_of(30, faults=[("redis-down", 5.5, 8.0)])
    meter = Meter(load_began=0.0)
    meter.count_outcome("errors", began, 100)
    result.add(ended, meter)
    assert result.passed == passed


@pytest.mark.parametrize(
    ("broken", "sentence"),
    [
        (range(28, 40), "It broke in stage 3, and did not recover."),
        (range(20, 30), "It broke in stage 2, and recovered in stage 4."),
        ([0, *range(32, 40)], "It broke in stage 5, and did not recover."),
    ],
)
def test_the_headline_says_where_the_run_broke_and_whether_it_recovered(broken, sentence):
    result = result_of(SPIKE, errors=dict.fromkeys(broken, 50))
    assert not result.passed
    assert sentence in result.headline


def test_the_headline_names_each_break():
    result = result_of(" ".join(["1s:2", *["2s:2"] * 7]), errors={1: 50, 9: 50})
    breaks = "It broke in stage 2, and recovered in stage 3. It broke again in stage 6, and recovered in stage 7."
    assert breaks in result.headline


@pytest.mark.parametrize(
    ("errors", "sentence"),
    [
        ({}, "It broke in stage 3, and the test stopped."),
        ({27: 100}, "It broke in stage 2, and a failed join in stage 3 stopped the test."),
    ],
)
def test_a_join_that_times_out_in_a_later_stage_counts_in_its_own(errors, sentence):
    result = result_of("3s:4 25s:4 2s:6 8s:6", errors=errors)
    result.add_failed_join(29.0, "ann could not join:\nTimeoutError: no reply")
    assert f"{sentence} A join failed with: TimeoutError: no reply." in result.headline
    assert [stage["failed_joins"] for stage in result.as_json()["stages"]] == [0, 0, 1, 0]


def test_a_stage_whose_rooms_are_still_joining_fails():
    result = result_of(SPIKE)
    meter = Meter(load_began=0.0)
    meter.count_outcome("late rooms", 3.5, 2)
    result.add(35, meter)
    assert result.headline.startswith("Failed: stage 2 did not reach its load, because 2 rooms were still joining.")
    assert [stage.threshold_outcome for stage in result.stages] == ["-", "untested", "-", "-", "met"]
    assert not result.passed


@pytest.mark.parametrize("shape", [20, "1s:4 20s:4"])
@pytest.mark.parametrize(("requests", "cpu", "passed"), [(20, 0.9, False), (20, 0.1, True), (40, 0.9, True)])
def test_a_shortfall_fails_only_if_the_load_generator_caused_it(shape, requests, cpu, passed, monkeypatch):
    monkeypatch.undo()
    result = result_of(shape, requests=requests, cpu=cpu)
    assert result.passed == passed
    assert ("the load generator could not keep up" in result.headline) != passed


@pytest.mark.parametrize("is_loss_first", [True, False])
async def test_a_lost_connection_and_the_turn_that_fails_with_it_are_one_error(is_loss_first, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.game.room.Browser", Mock())
    shared = Shared(5, None, load_has_begun=True)

    def lose():
        channel = Mock(membership=Mock(state="inside"))
        lost = Mock(_shared=shared, _outages=device.outages, _channels={"A": channel}, _main_channel=channel)
        Connection.on_interrupted(lost, "A")

    async def play(player):
        if is_loss_first:
            lose()
        await player.publish("move")

    room = Room(PLAN, shared, Mock(play=play), 0)
    device = room.devices[0]
    device.connection = Mock(publish=AsyncMock(side_effect=ConnectionError))
    for count in (1, 2):
        assert await room._turn(room._players[0], device, 0.0) == "errors"
        if not is_loss_first:
            lose()
        assert shared.meter.counts["errors"] == count


async def test_a_lost_connection_and_its_tap_and_reconnects_are_one_error(monkeypatch):
    monkeypatch.setattr(Player, "_send", AsyncMock(side_effect=PlayerError("publish: the connection ended")))
    result = result_of(1)
    player = Player(PLAN, 0, 0, result.total, None)
    player.inside.set()
    player._subscribed_at = 1.0
    await player.tap()
    player._mark_disconnected()
    player._record_failure(PlayerError("connect: connection refused"), False)
    assert result.total.counts["errors"] == 1
    assert [kind for kind, _ in result.errors_and_refusals] == ["errors", "reconnects"]


def test_the_chart_does_not_call_an_internal_error_a_refusal():
    result = result_of(5)
    result.add(2, meter_with({}, refused=3, **{"internal errors": 3}))
    page = render(result)
    assert "taps with an internal error" in page
    assert "taps refused" not in page

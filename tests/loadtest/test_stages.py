"""``--stage``: the rooms' lifetimes, the refused options, and the figures and thresholds of each stage."""

import asyncio
import dataclasses
from unittest.mock import AsyncMock, Mock

import pytest

from tests.loadtest.measurements import meter_with, staged
from tests.support.cli import run_cli
from zzol_relay.loadtest.game.private.result import PrivateGameResult
from zzol_relay.loadtest.game.shared import Turn
from zzol_relay.loadtest.page import render
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.tally import Sent
from zzol_relay.loadtest.taps.player_group import LoadOver, _TapGroup
from zzol_relay.loadtest.terminal import print_result

pytestmark = pytest.mark.load


def spike(*thresholds, slow_second):
    """Return a run in which only one second is slow. Second 101 is the spike's plateau, and 100 leads up to it."""
    result = Result(staged("1s:2 99s:2 1s:4 1s:4 1s:2", *thresholds), "here", whole_seconds=103)
    result.verdict["expected"] = 1
    result.cpu[0] = [0.1] * 103
    for second in range(103):
        latencies = {"tap": [0.5 if second == slow_second else 0.01] * 10}
        if second == 5:
            latencies["commit"] = [0.01]
        result.add(second, meter_with(latencies, sent=10, acknowledged=10, inside=second))
    return result


def test_rooms_start_and_stop_at_even_intervals_and_the_newest_stops_first():
    plan = staged("4s:2 2:4 1m:1 2s:2")
    lifetimes = [(plan.start_of(room), plan.end_of(room)) for room in range(plan.total_rooms)]
    assert lifetimes == [(0, 68), (2, 66), (4, 46), (5, 26), (66, 68)]
    assert (plan.rooms, plan.clients) == (4, 20)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--stage 5s:2 --rooms 3", "its own number of rooms"),
        ("--stage 5s:2 --seconds 3", "as long as its stages"),
        ("--stage 5s:2 --ramp-up 3", "first stage is the ramp-up"),
        ("--stage 5s:2 --find-capacity", "search chooses"),
        ("players.py --run {port} --stage 5s:2 --fault standard", "KIND@SECOND"),
        ("--stage 2s:2 --stage 3s:2 --fault cut-redis@5", "the stages last 5 s"),
        ("--stage 5s", "DURATION:ROOMS"),
        ("--stage 5s:-1", "DURATION:ROOMS"),
        ("--stage soon:2", "invalid duration"),
        ("--stage 1.5s:2", "whole seconds"),
        ("--stage 5s:0", "at least one room"),
        ("--stage 5s:1 --stage 5s:0 --stage 5s:0", "no room would play"),
    ],
)
def test_contradictions_are_refused_with_the_reason(options, reason):
    answer = run_cli("loadtest", *options.split())
    assert answer.code == 2
    assert reason in answer.err


def test_a_long_plateau_does_not_hide_a_slow_spike(capsys):
    result = spike("p95<100ms", slow_second=101)
    assert result.plan.thresholds[0].evaluate(result.samples).passed
    assert not result.passed
    assert "ms in stage 4" in result.headline
    stage = result.as_json()["stages"][3]
    assert (stage["players"], stage["rate"], stage["thresholds"][0]["passed"]) == (101, 10, False)
    print_result(result, stderr=False)
    assert "taps/s" in capsys.readouterr().out
    page = render(result)
    assert ">missed</td></tr>" in page
    assert ">stage 2</text>" in page


def test_a_ramp_and_a_stage_without_samples_are_skipped():
    assert spike("p95<100ms", "commit.max<100ms", slow_second=100).passed


def test_a_threshold_without_any_samples_still_fails():
    assert not spike("recorded.p95<100ms", slow_second=None).passed


def test_an_interrupted_run_reports_only_the_stages_that_it_reached():
    result = spike(slow_second=None)
    result.seconds = 7.5
    assert [each["end"] for each in result.as_json()["stages"]] == [1, 7]


def test_only_the_rooms_that_play_until_the_end_must_show_a_recovery():
    result = PrivateGameResult(staged("1s:3 1s:2 20s:2"), "here", faults=[("cut-redis", 3.0, 3.0)])
    result.turns[Turn(began=10, ended=10)] = 2
    result.last_successes = {0: 10.0, 2: 10.0}
    assert not result.works_again()
    result.last_successes = {0: 10.0, 1: 10.0}
    assert result.works_again()


async def test_built_in_players_wait_for_the_last_event_and_leaving_excuses_no_earlier_one():
    plan = dataclasses.replace(staged("1s:1 1s:0 1s:1"), targets=("ws://127.0.0.1:1/ws",), players=1, publishers=0)
    group = _TapGroup(Mock(), 0, plan)
    (player,) = group._rooms[0]
    player.inside.set()
    player.leave = AsyncMock(side_effect=player.inside.clear)
    recorded = Sent()
    recorded.acknowledged.extend(recorded.begin(0.0) for _ in range(3))
    group._recorded_in = AsyncMock(return_value=recorded)
    player.received[-1].add(0)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(group._depart(0), 1)
    player.received[-1].add(2)
    await group._depart(0)
    player.leave.assert_awaited_once()
    counts = group._verdict(LoadOver({0: recorded}, (), None)).counts
    assert (counts["lost"], counts["stranded"]) == (1, 0)

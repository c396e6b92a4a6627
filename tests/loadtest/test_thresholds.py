"""``--threshold``: its spellings, and which samples it judges."""

import pytest

from tests.loadtest.measurements import meter_with, plan_with
from tests.support.cli import run_cli
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.thresholds import parse_threshold

pytestmark = pytest.mark.load


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("errors<1%", "errors < 1 %"),
        (" Error_Rate <= .5 % ", "errors <= 0.5 %"),
        ("errors<0.07", "errors < 7 %"),
        ("errors≤0", "errors <= 0 %"),
        ("p(95) < 0.1s", "p95 < 100 ms"),
        ("'P99.9<2 seconds'", "p99.9 < 2,000 ms"),
        ("answer.p99<250ms", "answer.p99 < 250 ms"),
        ("buy v1.2: p(99.5)<1s", "buy v1.2.p99.5 < 1,000 ms"),
        ("/rooms/<id>.p95<2s", "/rooms/<id>.p95 < 2,000 ms"),
        ("GET /<int:room>/<seat> max<=1s", "GET /<int:room>/<seat>.max <= 1,000 ms"),
        ("median<5MS", "p50 < 5 ms"),
        ("come back.max<3s", "come back.max < 3,000 ms"),
    ],
)
def test_ordinary_spellings_are_accepted(text, meaning):
    assert str(parse_threshold(text)) == meaning


@pytest.mark.parametrize(
    "text",
    [
        *("", "p95", "p95>1s", "p95<100", "p95<1%", "p95<-1s", "p95<nanms", "p101<1s", "p(0.95)<1s", "avg<1s"),
        *("errors<1", "errors<0%", "errors<5ms", "errors<101%", "errors<1%, p95<1s"),
        *("/rooms/<id>.p95>2s", "/rooms/<id>.p95<2s, p99<3s", "p95<<1s"),
        pytest.param("x " * 100_000, id="long"),
    ],
)
def test_a_malformed_threshold_is_refused(text):
    with pytest.raises(PlanError, match="--threshold"):
        parse_threshold(text)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--threshold p95", "in quotes"),
        ("--ramp-up inf", "--ramp-up must be a number"),
        ("--max-rooms 5", "--find-capacity"),
        ("--find-capacity --fault redis-down@2", "without --fault"),
        ("--find-capacity --target ws://127.0.0.1:1", "--max-rooms"),
    ],
)
def test_wrong_options_are_refused_before_anything_starts(options, advice):
    answer = run_cli("loadtest", *options.split())
    assert answer.code == 2
    assert advice in answer.err
    assert "Starting" not in answer.err


def test_the_ramp_up_is_left_out_and_the_drain_is_not():
    result = Result(plan_with("errors<1%", "p50<20ms", "max<1s", "join.max<1s", ramp_up=1.5), "here")
    result.add(1, meter_with({"tap": [9] * 50, "join": [0.5]}, errors=50, refused=50))
    result.add(2, meter_with({"tap": [0.01] * 49}, acknowledged=50))
    result.add_rest(meter_with({"tap": [3]}))
    result.verdict["expected"] = 50
    assert [each.value for each in result.evaluations] == pytest.approx([0, 10, 3000, 500], rel=0.01)
    assert result.exact
    assert not result.passed
    assert result.headline.startswith("Failed: missed the threshold max < 1,000 ms (tap.max was 3,0")
    assert result.headline.endswith("The error rate was 50 % (50 errors in 100 requests).")


def test_a_player_that_never_got_in_does_not_hide_the_failed_join():
    result = GameResult(plan_with(ramp_up=2), "here", join_failure="the game is full")
    result.verdict["stranded"] = 1
    assert result.headline.startswith("Failed: not all players could join")


def test_neither_idle_turns_nor_fast_steps_hide_a_slow_one_and_joins_count_only_by_name():
    result = GameResult(plan_with("p95<1s", "play.p95<1s", "LOGIN.p95<1s", "anwser.p95<1s"), "here")
    latencies = {"step login": [5], "step play": [0] * 99, "active turn": [0.3], "step answer": [0.4]}
    counts = ["step login", "step play", "step answer", "in a turn step play", "in a turn step answer"]
    result.add(0, meter_with(latencies, **dict.fromkeys(counts, 1)))
    *found, unknown = result.evaluations
    assert {each.row: each.value for each in found} == pytest.approx(
        {"answer": 400, "play": 300, "login": 5000}, rel=0.01
    )
    assert not unknown.passed
    assert unknown.measured == "anwser.p95 had no samples; rows with samples: login, play, answer"


@pytest.mark.parametrize(("in_a_turn", "expected"), [(1, 5000), (0, 100)])
def test_a_threshold_on_join_limits_the_step_of_that_name_in_the_turns(in_a_turn, expected):
    result = GameResult(plan_with("join.max<1s"), "here")
    counts = {"step join": 1, "step join (step)": 1, "in a turn step join (step)": in_a_turn}
    result.add(0, meter_with({"step join": [0.1], "step join (step)": [5]}, **counts))
    assert [each.value for each in result.evaluations] == pytest.approx([expected], rel=0.01)


def test_a_step_named_return_is_not_the_time_to_come_back():
    result = GameResult(plan_with("return.max<1s", "come back.max<1s"), "here")
    result.add(0, meter_with({"step return": [0.1], "return": [5]}, **{"step return": 1}))
    assert [each.value for each in result.evaluations] == pytest.approx([100, 5000], rel=0.01)

"""The headline gives one error rate, and charts use the names from the tables."""

from pathlib import Path

import pytest

from tests.loadtest.measurements import meter_with, plan_with
from zzol_relay.loadtest.game.result import GameResult
from zzol_relay.loadtest.page import render
from zzol_relay.loadtest.result import Result

pytestmark = pytest.mark.load


def result_with(errors_by_second, *thresholds, **more):
    result = Result(plan_with(*thresholds, seconds=20, **more), "here", faults=[("redis-down", 5.5, 8.0)])
    result.verdict["expected"] = 1
    for second in range(20):
        errors = errors_by_second.get(second, 0)
        turns = {"turns ok": 9 - errors, "turns errors": errors, "turns not_begun": 1}
        result.add(second, meter_with({"tap": [0.01]}, acknowledged=10, errors=errors, **turns))
    return result


@pytest.mark.parametrize(
    ("errors", "sentence"),
    [
        ({5: 1}, "(1 error in 200 requests). The error occurred during or just after an injected fault (redis-down)."),
        ({5: 2, 12: 2}, "2 % (4 errors in 200 requests). All errors occurred during or just after an injected fault"),
        ({4: 1, 6: 2, 13: 1}, "requests). 2 of the errors occurred during or just after an injected fault"),
        ({4: 1, 13: 1}, "(2 errors in 200 requests). Of 200 planned taps, 20 were skipped"),
    ],
)
def test_the_headline_says_which_errors_coincide_with_a_fault(errors, sentence):
    headline = result_with(errors, "errors<5%").headline
    assert sentence in headline
    assert headline.count("%") == 1


def test_a_missed_threshold_is_not_followed_by_a_second_error_rate():
    headline = result_with({0: 5, 15: 9}, "errors<1%", ramp_up=10).headline
    assert "(the error rate was 9 %)" in headline
    assert "The whole run had 14 errors in 200 requests." in headline
    assert headline.count("error rate") == 1


def test_charts_use_the_names_from_the_latency_table():
    result = result_with({})
    result.whole_seconds = 20
    result.cpu[0] = [0.1] * 20
    (row,) = result.rows
    page = render(result)
    assert f">{row.label}: p99</text>" in page
    assert f">{row.label}</text>" in page


def test_a_late_load_generator_with_spare_cpu_suggests_a_blocking_call():
    result = GameResult(plan_with(script=Path("players.py")), "here")
    result.add(0, meter_with({"lag": [0.4]}))
    assert any("blocking call" in remark and "time.sleep()" in remark for remark in result.remarks)

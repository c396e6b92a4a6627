"""The search of ``--find-capacity``, on results that are made up. ``bench capacity`` tries it on a real game."""

import pytest

from tests.loadtest.measurements import meter_with, plan_with
from zzol_relay.loadtest.capacity.cpu import CpuSample, cpu_between
from zzol_relay.loadtest.capacity.report import print_capacity, render_capacity
from zzol_relay.loadtest.capacity.search import MAX_STEPS, Trial, bounds_of, next_rooms
from zzol_relay.loadtest.capacity.session import find_capacity
from zzol_relay.loadtest.errors import EntryError, OpenFilesError, PlanError, UnreachableError
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.runner import Watcher

pytestmark = pytest.mark.load


def trials_of(passes):
    trials = []
    while rooms := next_rooms(trials, first=20, maximum=1000):
        trials.append(Trial(rooms, passes(rooms, len(trials))))
        assert len(trials) <= MAX_STEPS
    return trials


def search(overload=lambda result: None, *thresholds, max_rooms=100, is_slow=lambda rooms: rooms > 10, **plan):
    """A game that takes 10 ms, and a second with more than ten rooms. Then ``overload`` changes its result."""

    def run(plan, watcher):
        result = Result(plan, "here")
        slow = is_slow(plan.rooms)
        watcher.joined(1, plan.clients)
        taps = round(result.offered_rate)
        for second in range(round(plan.duration)):
            result.add(second, meter_with({"tap": [1 if slow else 0.01]}, sent=taps, acknowledged=taps))
        result.verdict["expected"] = taps
        if slow:
            overload(result)
        return result

    capacity = find_capacity(plan_with(*thresholds, **plan), max_rooms, run, Watcher())
    print_capacity(capacity, stderr=False)
    assert capacity.headline.split()[0] in render_capacity(capacity)
    return capacity


def raising(error):
    def overload(result):
        raise error

    return overload


def test_every_capacity_is_found_and_confirmed():
    for capacity in range(1001):
        trials = trials_of(lambda rooms, _, capacity=capacity: rooms <= capacity)
        found = bounds_of(trials).passing
        assert capacity / 1.15 <= found <= capacity
        assert trials.count((found, True)) == (2 if capacity else 0)
        assert len(trials) <= 13


@pytest.mark.parametrize("accident", range(4))
def test_one_accident_does_not_end_the_search(accident):
    trials = trials_of(lambda rooms, number: rooms <= 200 and number != accident)
    assert bounds_of(trials).passing == 200


@pytest.mark.release
def test_an_accident_is_repeated_although_larger_steps_have_failed_too():
    for capacity in range(1001):
        for accident in range(13):
            trials = trials_of(lambda rooms, number, most=capacity, bad=accident: rooms <= most and number != bad)
            assert capacity / 1.15 <= bounds_of(trials).passing <= capacity


@pytest.mark.parametrize(("thresholds", "limit"), [((), "1"), (("p95<1s",), "1"), (("p95<1s", "errors<5%"), "5")])
def test_the_capacity_search_always_limits_errors(thresholds, limit):
    assert search(lambda result: None, *thresholds).conditions.endswith(f" and errors < {limit} %")


@pytest.mark.parametrize("threshold", ["p95<2s", "p95<1ms"])
def test_the_headline_has_the_turns_of_the_deciding_step_without_its_warm_up(threshold):
    def overload(result):
        result.add(0, meter_with({}, **{"turns errors": 9}))
        result.add(3, meter_with({}, **{"turns ok": 5, "turns refused": 2, "turns not_begun": 3}))

    found = search(overload, threshold, max_rooms=1, is_slow=lambda rooms: True).as_json()
    assert "Of 10 planned taps at 5 players, 2 were refused and 3 were skipped" in found["headline"]
    assert found["steps"][-1]["turns"] == {"planned": 10, "ok": 5, "errors": 0, "refused": 2, "not_begun": 3}


def test_a_result_that_is_not_confirmed_is_lowered():
    trials = trials_of(lambda rooms, number: rooms <= 36 or number == 1)
    assert bounds_of(trials).passing == 35


def test_the_result_is_one_sentence():
    capacity = search()
    assert capacity.headline == (
        "Holds 50 players in 10 rooms with p95 < 250 ms and errors < 1 %; at 55 players, tap.p95 was 1,002 ms."
    )
    assert len({step.result.plan.prefix for step in capacity.steps}) == len(capacity.steps)
    assert render_capacity(capacity).count('"wide"><svg') == 3


def test_the_maximum_is_never_exceeded_and_is_only_a_lower_bound():
    capacity = search(max_rooms=3)
    assert [step.rooms for step in capacity.steps] == [3, 3]
    assert capacity.headline.startswith("Holds at least 15 players")
    assert "--max-rooms" in capacity.headline


@pytest.mark.parametrize(
    "overload",
    [lambda result: result.cpu[0].extend([0.99] * 4), lambda result: result.add(3, meter_with({"lag": [0.2]}))],
)
def test_the_limit_of_the_load_generator_is_not_that_of_the_game(overload):
    headline = search(overload).headline
    assert headline.startswith("Holds at least 50 players")
    assert "To test a higher load" in headline


@pytest.mark.parametrize("flaw", ["lost", "duplicated", "inverted", "invented"])
def test_a_delivery_failure_at_any_step_fails_the_run(flaw):
    capacity = search(lambda result: result.verdict.update([flaw]))
    assert capacity.headline.startswith("Failed: at 80 players, 1 ")
    assert (capacity.passed, capacity.as_json()["players"]) == (False, None)


@pytest.mark.parametrize(
    "overload",
    [
        lambda result: result.verdict.update(["stranded"]),
        lambda result: result.verdict.update(["stuck"]),
        lambda result: result.verdict.update(["lost", "still_arriving"]),
        raising(EntryError("full")),
    ],
)
def test_an_overload_fails_only_its_step(overload):
    assert search(overload, "errors<1%").headline.startswith("Holds 50 players")


def test_a_target_with_a_backlog_gets_no_more_load():
    capacity = search(lambda result: result.verdict.update(["stuck"]), targets=("ws://here",))
    assert [step.rooms for step in capacity.steps] == [4, 8, 16]
    assert capacity.headline.startswith("Holds at least 40 players")


@pytest.mark.parametrize("overload", [raising(KeyboardInterrupt), lambda result: setattr(result, "interrupted", True)])
def test_an_interrupted_search_reports_what_it_knows(overload):
    capacity = search(overload)
    assert (capacity.interrupted, capacity.is_confirmed) == (True, False)
    assert capacity.headline.startswith("Holds at least 40 players")


def test_errors_of_the_load_test_are_not_limits_of_the_game():
    assert search(raising(OpenFilesError("ulimit"))).headline.startswith("Holds at least 40 players")
    assert search(raising(PlanError("no disk"))).headline == "Failed: step 3 could not run: no disk."
    with pytest.raises(UnreachableError):
        search(is_slow=raising(UnreachableError("typo")))


def test_a_target_that_dies_ends_the_search_and_keeps_the_steps_that_passed():
    tried = []

    def dies_after_an_overload(rooms):
        if 16 in tried:
            raise UnreachableError("it does not answer")
        tried.append(rooms)
        return rooms > 10

    capacity = search(is_slow=dies_after_an_overload, targets=("ws://here",))
    assert capacity.headline == "Failed: step 4 could not run: it does not answer."
    assert [(step.rooms, not step.failure) for step in capacity.steps] == [(4, True), (8, True), (16, False)]


def test_errors_within_their_threshold_are_in_the_headline():
    def refuse(result):
        result.add(3, meter_with({}, errors=result.measured.requests, refused=result.measured.requests))

    assert search(refuse, "p95<2s", "errors<60%", max_rooms=16).headline.endswith(
        " The error rate at 80 players was 50 %."
    )


def test_a_busy_load_generator_is_noticed_if_a_step_ends_in_its_ramp_up():
    def fail_to_join(result):
        result.join_failure = "no answer"
        result.seconds = 19.5
        result.cpu[0] = [0.1] * 10 + [0.99] * 10

    assert search(fail_to_join, ramp_up=30).headline.startswith("Holds at least 50 players")


def test_a_wrong_name_ends_the_search_at_once():
    capacity = search(lambda result: None, "tapp.p95<1s")
    assert len(capacity.steps) == 1
    assert capacity.headline == "Failed: tapp.p95 had no samples; rows with samples: tap."


def test_a_game_that_holds_nothing_fails():
    assert search(is_slow=lambda rooms: True).headline.startswith("Failed: no step passed; at 5 players")


def test_a_search_ends_although_no_result_can_be_confirmed():
    tried = set()

    def is_slow_the_second_time(rooms):
        is_slow = rooms in tried
        tried.add(rooms)
        return is_slow

    capacity = search(is_slow=is_slow_the_second_time)
    assert len(capacity.steps) == MAX_STEPS
    assert not capacity.is_confirmed


def test_a_process_is_out_of_cpu_when_it_fills_the_cores_that_it_can_use():
    used = {"python": {1: 9.8, 2: 0.1}, "workers": {3: 5.0, 4: 5.0}, "java": {5: 20.0}, "database": {6: 10.0}}
    cpu = cpu_between(CpuSample(0, 0, {name: {} for name in used}), CpuSample(10, 30, used), cpus=8)
    assert cpu == ({"python": 0.99, "workers": 1.0, "java": 2.0, "database": 1.0}, ["python"], False)

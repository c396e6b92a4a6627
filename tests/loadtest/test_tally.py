"""The verdict finds each flaw, and blames nothing that has a reason."""

from array import array

import pytest

from zzol_relay.loadtest.meter import Latencies, Meter
from zzol_relay.loadtest.plan import LoadPlan, socket_url
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.tally import Received, Sent, is_complete, tally, verify

pytestmark = pytest.mark.load


def test_tally_counts_lost_duplicated_and_reordered_events():
    # 1 and 6 were not acknowledged, so they may be late or missing.
    counts = tally([0, 2, 3, 4, 5, 7], [0, 2, 1, 4, 3, 3, 0, 7])
    assert dict(counts) == {"expected": 6, "lost": 1, "duplicated": 2, "inverted": 1}


def logs(story: str) -> tuple[Sent, Received]:
    """Message n is sent at second n; 6 is refused and 7 uncertain. ``announced@2.5`` is a notice at that time."""
    sent, received = Sent(array("d", range(8)), array("I", range(6)), array("I", [6])), Received()
    for word in story.split():
        excuse, _, at = word.partition("@")
        received.allow_gap(excuse, float(at)) if at else received.add(int(word))
    return sent, received


@pytest.mark.parametrize(
    ("story", "present", "found"),
    [
        ("0 1 2 3 4 5", True, {}),
        ("0 1 2 3 4 5 7", True, {}),
        ("0 1 2 3 4 5 6 99", True, {"invented": 2}),
        ("0 1 4 5", True, {"lost": 2}),
        ("0 1 announced@3.5 4 5", True, {"announced": 2}),
        ("0 1 live_only@3.5 4 5", True, {"live_only": 2}),
        # A notice covers neither what was overtaken before it, nor what is sent after it.
        ("0 2 announced@3.5 4 5", True, {"lost": 1, "announced": 1}),
        ("0 1 announced@2.5 4 5", True, {"lost": 1, "announced": 1}),
        ("0 1 2 announced@3.5 2 4 3 5", True, {"duplicated": 1, "inverted": 1}),
        ("0 2 3", False, {"lost": 1, "unreached": 2}),
    ],
)
def test_what_is_missing_is_lost_unless_there_is_a_reason(story, present, found):
    assert +verify(*logs(story), present=present) == {"expected": 6, **found}


@pytest.mark.parametrize(
    ("story", "complete"),
    [("0 1 2 3 4", False), ("0 1 2 3 4 5", True), ("0 announced@9", True), ("announced@4", False)],
)
def test_players_wait_for_what_they_are_owed(story, complete):
    assert is_complete(*logs(story)) == complete


def test_percentiles_are_exact_to_a_percent():
    latencies = Latencies()
    for milliseconds in range(1, 1001):
        latencies.add(milliseconds / 1000)
    assert [latencies.percentile(share) for share in (0, 0.5, 0.99, 1)] == pytest.approx([1, 501, 991, 1000], rel=0.01)


@pytest.mark.parametrize(
    ("cpu", "lag", "said"), [(0.3, 0.001, ""), (0.95, 0.2, "Raise --processes"), (0.3, 0.2, "wait for the CPU")]
)
def test_a_slow_load_generator_is_named(cpu, lag, said):
    plan = LoadPlan(rooms=1, players=1, publishers=1, rate=1, size=60, seconds=2, drops=0, patience=1)
    result, meter = Result(plan, "here"), Meter()
    meter.took["lag"].add(lag)
    result.add(0, meter)
    # The idle seconds after the load do not count.
    result.cpu.update({0: [0.1, 0.1], 1: [cpu, cpu, 0, 0, 0]})
    assert [said in remark for remark in result.remarks] == [True] * bool(said)
    assert "nothing was tested" in result.headline


@pytest.mark.parametrize(
    ("given", "url"),
    [
        ("localhost:8000", "ws://localhost:8000/connection/websocket"),
        (" https://game.example/ ", "wss://game.example/connection/websocket"),
        ("ws://[::1]:80/", "ws://[::1]:80/"),
        ("HTTP://game.example/ws?a=1", "ws://game.example/ws?a=1"),
    ],
)
def test_ordinary_spellings_of_a_target(given, url):
    assert socket_url(given) == url

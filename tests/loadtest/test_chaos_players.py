"""The verdict on players finds each fault of their taps and their presence."""

import pytest

from loadtest.chaos.facts import Client, Direct, Evidence, Got, Span
from loadtest.chaos.verdict import verify

pytestmark = pytest.mark.load

OUTCOMES = {1: "acknowledged", 2: "acknowledged", 3: "refused", 4: "uncertain"}
TAPS = [Direct(f"ann/{number}", "taps:A", number, outcome, number + 0.5) for number, outcome in OUTCOMES.items()]


@pytest.mark.parametrize(
    ("got", "present", "findings"),
    [
        ([1, 2], ["x"], []),
        ([1, 2, 4], ["x"], []),
        ([1], ["x"], ["lost"]),
        ([1, 2, 3], ["x"], ["invented"]),
        ([1, 2, 2], ["x"], ["duplicated"]),
        ([2, 1], ["x"], ["out_of_order"]),
        ([1, 2], [], ["stuck"]),
        ([1, 2], ["x", "of a dead hub"], ["stuck"]),
    ],
)
def test_each_fault_of_a_player_is_found_once(got, present, findings):
    span = Span(0.0, None, [Got(f"ann/{number}", number) for number in got])
    ann = Client("ann", "taps:A", False, [span], subscribed=True, id="x", present=present)
    assert [each.kind for each in verify(Evidence((), {}, (), clients=[ann], taps=TAPS))] == findings

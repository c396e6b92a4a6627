"""What a consumer does with an event, depending on what it handled before."""

import pytest

from zzol_relay.consumers.transactions.sequence_check import Decision, decide, has_gap, next_checkpoint

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("sequence", "outcome", "options", "decision"),
    [
        (5, None, {}, Decision.STALE),
        (5, None, {"replayed": True}, Decision.APPLY),
        (5, None, {"replayed": True, "is_declined": True}, Decision.DECLINED),
        (5, "dead", {"replayed": True, "is_declined": True}, Decision.DUPLICATE),
        (5, None, {"is_declined": True}, Decision.STALE),
        (8, None, {"is_declined": True}, Decision.DECLINED),
        *((5, outcome, {"replayed": True}, Decision.APPLY) for outcome in ("stale", "dead", "declined")),
        *((5, outcome, {"replayed": True}, Decision.DUPLICATE) for outcome in ("applied", "rejected")),
        *((8, outcome, {}, Decision.DUPLICATE) for outcome in ("applied", "stale", "dead", "declined", "rejected")),
    ],
)
def test_a_replayed_event_is_applied_late_but_never_twice(sequence, outcome, options, decision):
    assert decide(sequence, 7, outcome, "apply", **options) is decision


def test_a_replayed_event_does_not_make_events_stale_that_are_still_on_their_way():
    assert next_checkpoint(7, 8, replayed=True) == 8
    assert next_checkpoint(7, 9, replayed=True) == 7
    assert next_checkpoint(7, 9, replayed=False) == 9
    assert next_checkpoint(7, 3, replayed=False) == next_checkpoint(7, 3, replayed=True) == 7
    assert next_checkpoint(7, None, replayed=False) == 7


def test_a_gap_is_between_two_events_and_not_before_the_first():
    assert [has_gap(sequence, 7) for sequence in (None, 6, 7, 8, 9)] == [False, False, False, False, True]
    assert not has_gap(9, 0)

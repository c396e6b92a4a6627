"""For which locked channel the scheduled events queue, and for how long."""

import pytest

from zzol_relay.outbox.scheduled.busy_channels import BusyChannels

pytestmark = pytest.mark.quick


def test_channels_that_stand_still_get_one_brief_turn_in_a_round():
    queue = BusyChannels()
    for _ in range(2):
        queue.begin_round()
        assert [queue.next({"a": 1, "b": 1}) for _ in range(3)] == [("a", 0.1), ("b", 0.1), None]


def test_channels_that_move_go_first_in_turn_and_the_wait_grows_to_a_limit():
    queue = BusyChannels()
    queue.next({"still": 0, "other": 0, "a": 0, "b": 0})
    turns = [queue.next({"still": 0, "other": 0, "a": n, "b": n}) for n in range(1, 13)]
    assert turns == [(name, wait) for wait in (0.2, 0.4, 0.8, 1.6, 3.2, 3.2) for name in "ab"]
    # Its last writer never commits.
    queue.begin_round()
    assert queue.next({"b": 12}) == ("b", 0.1)

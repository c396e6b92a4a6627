import math

from loadtest.chaos.rounds import Rounds


def test_a_fault_is_extended_only_to_the_rounds_around_it():
    rounds = Rounds()
    for began, seen in [(1, 1.5), (2, 2.5), (3, 3.5), (3, 4.0), (4, 7.0), (8, 8.5), (9, 9.5)]:
        rounds.add({"checked_to": began * 1000, "setbacks": {}}, seen=seen)
    assert rounds.around(5.0, 6.0) == (2.0, 8.5)
    assert rounds.around(2.0, 9.0) == (0.0, math.inf)

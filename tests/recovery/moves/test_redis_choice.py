"""Which Redis wins when processes use several."""

import pytest

from zzol_relay.recovery.moves.redis_choice import Outages, RedisUser, may_take_over

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("living", "at_once", "when_overdue"),
    [
        ("b", True, True),
        ("B b", True, True),
        ("A B", False, False),
        ("A b", False, False),
        ("a b", False, False),
        ("a B", False, True),
        ("b c", False, True),
        ("b C", False, False),
        ("a B C", False, True),
    ],
)
def test_whether_b_takes_over_from_a(living, at_once, when_overdue):
    """Each letter is a process with that Redis. Capitals are workers."""
    users = [RedisUser(each.lower(), each.isupper()) for each in living.split()]
    assert may_take_over("b", "a", users, worker_is_overdue=False) is at_once
    assert may_take_over("b", "a", users, worker_is_overdue=True) is when_overdue


def test_the_time_of_an_outage_is_no_silence():
    outages = Outages(max_interval=10)
    for now in (990, 995, 1000):
        outages.succeeded(now)
    assert outages.age_excluding_outage(70, now=1000) == 70
    outages.succeeded(1060)
    assert outages.age_excluding_outage(70, now=1065) == 10
    assert outages.age_excluding_outage(3600, now=1065) == 3540, "a process that died long before stays dead"
    outages.failed()
    outages.succeeded(1065)
    assert outages.age_excluding_outage(75, now=1070) == 10, "two outages in a row"


def test_a_process_that_starts_in_an_outage_does_not_know_its_beginning():
    outages = Outages(max_interval=10)
    outages.failed()
    outages.succeeded(1000)
    assert outages.age_excluding_outage(3600, now=1020) == 20

"""An event that a consumer ignores for its type or version is not missing, and hides none that is."""

import pytest

from tests.support.consumers import add_numbers, group_is_done, inbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerHandled

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects")]

KNOWN = {"types": ["order.paid"], "versions": {"order.paid": 1}}


@pytest.fixture
def send(redis_client):
    """``send("A", 1, -2)`` sends a known event with the sequence 1, and one of another type with the sequence 2."""

    def send(channel, *numbers):
        for number in numbers:
            add_numbers(redis_client, channel, [abs(number)], type="order.paid" if number > 0 else "order.strange")

    return send


class Seen(dict):
    """A handler that keeps, by channel, each sequence and whether it came behind a gap."""

    def __call__(self, session, event):
        self.setdefault(event.key, []).append((event.sequence, event.gap))


def test_only_an_event_that_has_not_come_makes_a_gap(engine, start_consumer, redis_client, send):
    send("whole", 1, -2, -3, 4)
    send("hole", 1, -3, 4)
    send("late", 1, -3, 2)
    send("apart", 1, -2)
    relay = start_consumer(seen := Seen(), declare=KNOWN)
    wait_until(lambda: group_is_done(redis_client))
    send("apart", -2, 3)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == {
        "whole": [(1, False), (4, False)],
        "hole": [(1, False), (4, True)],
        "late": [(1, False), (2, False)],
        "apart": [(1, False), (3, False)],
    }
    assert inbox(engine) == {"applied": 8}
    assert sum(each.unknown for each in relay.facts.of(ConsumerHandled)) == 6


def test_no_event_waits_for_one_that_was_ignored(start_consumer, redis_client, send):
    start_consumer(seen := Seen(), declare={**KNOWN, "on_gap": "wait"}, consumer_gap_wait=600.0)
    send("whole", -1, 2, -3, 4)
    send("mixed", 1, -3, 4)
    wait_until(lambda: seen.get("mixed"))
    send("mixed", 2)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == {"whole": [(2, False), (4, False)], "mixed": [(1, False), (2, False), (4, False)]}


@pytest.mark.extended
def test_after_a_wait_times_out_a_gap_is_still_reported_and_a_new_channel_goes_on(start_consumer, redis_client, send):
    start_consumer(seen := Seen(), declare={**KNOWN, "on_gap": "wait"}, consumer_gap_wait=0.1)
    send("hole", 1, -3)
    send("new", -5)
    wait_until(lambda: group_is_done(redis_client))
    send("hole", 4)
    send("new", 7)
    wait_until(lambda: group_is_done(redis_client))
    assert seen == {"hole": [(1, False), (4, True)], "new": [(7, True)]}


@pytest.mark.extended
def test_an_ignored_event_waits_behind_a_dead_letter_that_blocks(start_consumer, redis_client, send):
    seen = Seen()

    def handle(session, event):
        assert event.sequence != 2 or event.replayed
        seen(session, event)

    send("A", 1, 2, -3, 4)
    relay = start_consumer(handle, declare={**KNOWN, "on_dead_letter": "block"}, max_attempts=1)
    relay.facts.wait_for(ConsumerDeadLettered)
    (letter,) = relay.consumer_dead_letters.list()
    relay.consumer_dead_letters.replay([letter.id])
    wait_until(lambda: group_is_done(redis_client))
    assert seen == {"A": [(1, False), (2, False), (4, False)]}

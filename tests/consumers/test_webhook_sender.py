"""Whatever server the load balancer chooses, good events are not blamed, and bad ones are."""

import itertools
import random
import uuid

import pytest

from zzol_relay.base.events.inbound_event import decode_event
from zzol_relay.consumers.calls.rate import RateLimit
from zzol_relay.consumers.webhooks.requests import WebhookError
from zzol_relay.consumers.webhooks.sender import Cause, Penalty, WebhookSender


class Replicas:
    """In place of a ``WebhookClient``. ``statuses`` are the answers of the servers, in the order of their turns."""

    def __init__(self, statuses):
        self._statuses = statuses

    async def post(self, request):
        status = next(self._statuses)
        if status == 200 and b"poison" in request.body:
            status = 422
        return None if status == 200 else WebhookError("failed", reached=True, status=status)

    def back_off(self, seconds):
        pass


async def outcome(sender, number, data, *, is_input):
    id_ = str(uuid.UUID(int=number)).encode()
    fields = {"specversion": b"1.0", "id": id_, "type": b"a", "source": b"a", "time": b"2030-01-01T00:00:00Z"}
    event = decode_event("orders", "1-0", fields | {"data": data}, 1)
    stakes = [Penalty.INPUT if is_input else Penalty.ATTEMPT] * 9 + [Penalty.LAST_ATTEMPT]
    for _ in range(1000):
        failure = await sender.send([event], stakes[0], may_resend=RateLimit().take, may_probe=RateLimit().take)
        if failure is None:
            return "accepted"
        if failure.cause is Cause.EVENTS and stakes.pop(0).is_dead_letter(failure.error):
            return "dead"
    return "stuck"


@pytest.mark.extended
@pytest.mark.parametrize("status", [403, 500, 502, 503])
@pytest.mark.parametrize(("servers", "sick"), [(2, 1), (3, 1), (4, 1), (4, 2), (7, 1), (12, 1)])
async def test_only_bad_events_become_dead_letters_with_round_robin_balancing(servers, sick, status):
    sender = WebhookSender(Replicas(itertools.cycle([status] * sick + [200] * (servers - sick))), timeout=60)
    for number in range(100):
        is_input = number % 2 == 0
        assert await outcome(sender, number, b"1", is_input=is_input) == "accepted"
        assert await outcome(sender, 1000 + number, b'"poison"', is_input=is_input) == "dead"


@pytest.mark.parametrize("status", [403, 500, 502, 503])
@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
async def test_good_events_are_accepted_with_random_balancing(share, status):
    chance = random.Random(1)
    sender = WebhookSender(Replicas(iter(lambda: status if chance.random() < share else 200, None)), timeout=60)
    outcomes = {await outcome(sender, number, b"1", is_input=number % 2 == 0) for number in range(300)}
    assert outcomes == {"accepted"}

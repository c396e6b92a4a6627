"""An event whose upcast fails waits for its turn, and an upcast can't make the consumer skip an event."""

import dataclasses

import pytest

from tests.support.consumers import add_entry, add_numbers, group_is_done, inbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, InboundEvent, RejectedError

pytestmark = ON_ONE_DATABASE


@pytest.mark.parametrize("error", [KeyError, RejectedError])
def test_it_waits_behind_a_blocking_dead_letter(error, engine, start_consumer, redis_client, effects):
    errors = {2: KeyError, 3: error}
    upcasts = []

    def upcast(event: InboundEvent) -> InboundEvent:
        upcasts.append(event.data)
        if failure := errors.get(event.data):
            raise failure("amount")
        return event

    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start_consumer(declare={"upcast": upcast, "on_dead_letter": "block"}, max_attempts=1)
    wait_until(lambda: upcasts.count(3) > 3 or group_is_done(redis_client))
    assert inbox(engine) == {"applied": 1, "dead": 1}
    errors.clear()
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    effects.wait_for(3)
    assert effects.of("A") == [1, 2, 3]


def test_it_waits_for_a_missing_predecessor(engine, start_consumer, redis_client, effects):
    def upcast(event: InboundEvent) -> InboundEvent:
        if event.data == 3:
            raise KeyError("amount")
        return event

    add_numbers(redis_client, "A", [1, 3, 2, 4])
    start_consumer(declare={"upcast": upcast, "on_gap": "wait"}, max_attempts=1, consumer_gap_wait=60.0)
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [1, 2, 4]
    assert inbox(engine) == {"applied": 3, "dead": 1}


@pytest.mark.parametrize("is_numbered", [True, False])
def test_an_upcast_to_an_undeclared_type_fails_its_event(is_numbered, start_consumer, redis_client, effects):
    def upcast(event: InboundEvent) -> InboundEvent:
        return dataclasses.replace(event, type="user.created") if event.type == "signup" else event

    for number, type_ in enumerate(["ignored", "signup", "signup", "login"], 1):
        add_entry(redis_client, "A", number, sequence=number if is_numbered else None, type=type_)
    relay = start_consumer(declare={"upcast": upcast, "types": ["signup", "login"]}, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [4]
    errors = [letter.last_error for letter in relay.consumer_dead_letters.list()]
    assert ["the upcast returned user.created" in error for error in errors] == [True, True]

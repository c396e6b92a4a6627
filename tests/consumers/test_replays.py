"""Replayed events reach the consumers that missed them, and change nothing for the others."""

import threading
import uuid

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.cli import run_cli
from tests.support.consumers import WRITE, add_entry, add_numbers, group_is_done, inbox, order, pending, record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import InboundEvent, Relay, StateMachine
from zzol_relay.telemetry import ConsumerHandled

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]


def consume(relay: Relay, *names: str) -> None:
    """Declare consumers that write their own name and the number of the event."""
    for name in names:

        def handle(session: Session, event: InboundEvent, name: str = name) -> None:
            session.execute(WRITE, {"channel": name, "number": event.data})

        relay.consumer(name, stream="orders", on_replay="apply")(handle)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_after_a_loss_consumers_apply_what_they_missed_and_ignore_the_rest(
    engine, redis_client, redis_server, effects, database_url, make_shop
):
    """This is the runbook "RedisLostData". One consumer had handled everything, the other had not."""
    both, one = ("billing", "shipping"), ("billing",)
    for names, numbers in ((both, (1, 2)), (one, (3, 4, 5))):
        relay: Relay = make_shop()
        consume(relay, *names)
        with relay:
            record(relay, engine, [order("A", number) for number in numbers])
            for name in names:
                wait_until(lambda: numbers[-1] in effects.of(name) and group_is_done(redis_client, name))  # noqa: B023
    redis_client.flushall()
    relay = make_shop()
    consume(relay, *both)
    relay.start()
    record(relay, engine, [order("A", 6)])
    wait_until(lambda: relay.run_once() == 0 and effects.of("shipping") == [1, 2, 3, 4, 5, 6])
    wait_until(lambda: effects.of("billing") == [1, 2, 3, 4, 5, 6])

    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    assert run_cli("republish", "--since", "2h", "--yes", **env).code == 0
    wait_until(lambda: all(group_is_done(redis_client, name) for name in both))
    assert effects.of("billing") == effects.of("shipping") == [1, 2, 3, 4, 5, 6]


def test_a_replay_handles_events_again_unless_they_were_applied(engine, start_consumer, redis_client, effects):
    """Stale and dead events are handled. The channel's checkpoint never goes back."""
    broken, replayed = {3}, []

    def handle(session: Session, event: InboundEvent) -> None:
        if event.data in broken:
            raise ValueError("not yet")
        write(session, event)
        if event.replayed:
            replayed.append(event.data)

    start_consumer(handle, declare={"on_replay": "apply"}, max_attempts=1)

    def send(*numbers: int, **marks: str) -> None:
        for number in numbers:
            add_entry(redis_client, "A", number, sequence=number, id=str(uuid.UUID(int=number)), **marks)

    send(1, 3, 4, 2, 5)
    wait_until(lambda: inbox(engine) == {"applied": 3, "dead": 1, "stale": 1} and group_is_done(redis_client))
    broken.clear()
    send(1, 2, 3, 4, 5, restored="true")
    send(2, 3, replay="1")
    wait_until(lambda: inbox(engine) == {"applied": 5} and group_is_done(redis_client))
    assert (effects.of("A"), replayed) == ([1, 4, 5, 2, 3], [2, 3])
    assert column(engine, "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel = 'orders:A'") == [5]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_consumer_declines_replayed_events_that_are_old(engine, start_consumer, redis_client, effects):
    """So that old state does not overwrite new state. A replayed event that is the next one is handled."""
    relay = start_consumer()
    add_numbers(redis_client, "A", [2])
    add_numbers(redis_client, "A", [1], replay="1")
    add_numbers(redis_client, "A", [3], restored="true")
    wait_until(lambda: inbox(engine) == {"applied": 2, "dead": 1} and group_is_done(redis_client))
    assert effects.of("A") == [2, 3]
    assert sum(fact.declined for fact in relay.facts.of(ConsumerHandled)) == 1


@pytest.mark.extended
def test_two_replays_at_the_same_time_have_one_effect(engine, start_consumer, redis_client, effects):
    """One operator replays the consumer's dead letter while another republishes the event."""
    fixed, entered, go_on = threading.Event(), threading.Event(), threading.Event()

    def handle(session: Session, event: InboundEvent) -> None:
        if not fixed.is_set():
            raise ValueError("not yet")
        entered.set()
        assert go_on.wait(20)
        write(session, event)

    relay = start_consumer(handle, max_attempts=1)
    (event,) = record(relay, engine, [order("A", 1)])
    wait_until(relay.consumer_dead_letters.count)
    fixed.set()
    (dead,) = relay.consumer_dead_letters.list()
    relay.consumer_dead_letters.replay([dead.id])
    assert entered.wait(MAX_WAIT)
    add_entry(redis_client, "A", 1, sequence=1, id=str(event.event_id), restored="true")
    wait_until(lambda: pending(redis_client))
    go_on.set()
    wait_until(lambda: group_is_done(redis_client) and relay.consumer_dead_letters.count() == 0)
    assert effects.of("A") == [1]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("policy", ["skip", "block"])
def test_a_state_machine_does_not_reject_events_that_came_after_a_gap(policy, engine, start_consumer, redis_client):
    """Redis lost the payment of an order, but not its shipping. The shipping can be replayed after the payment."""
    machine = StateMachine("order", initial="new", transitions={"paid": {"new": "paid"}, "sent": {"paid": "sent"}})
    execute(engine, "CREATE TABLE purchase (state VARCHAR(8))")
    execute(engine, "INSERT INTO purchase VALUES ('new')")

    def handle(session: Session, event: InboundEvent) -> None:
        if event.type != "seen":
            state = session.execute(text("SELECT state FROM purchase")).scalar_one()
            session.execute(text("UPDATE purchase SET state = :state"), {"state": machine.advance(state, event.type)})

    relay = start_consumer(
        handle,
        declare={"types": ["paid", "sent", "seen"], "on_gap": "wait", "on_dead_letter": policy},
        consumer_gap_wait=0.2,
    )
    add_entry(redis_client, "A", 0, sequence=1, type="seen")
    add_entry(redis_client, "A", 0, sequence=3, type="sent")
    wait_until(relay.consumer_dead_letters.count)
    (dead,) = relay.consumer_dead_letters.list()
    assert dead.last_error is not None
    assert "state new" in dead.last_error
    assert "missing" in dead.last_error
    add_entry(redis_client, "A", 0, sequence=2, type="paid", restored="true")
    wait_until(lambda: column(engine, "SELECT state FROM purchase") == ["paid"])
    relay.consumer_dead_letters.replay([dead.id])
    wait_until(lambda: column(engine, "SELECT state FROM purchase") == ["sent"])

"""What a consumer does with events out of order, gaps, rejections, unknown types and failing handlers."""

import asyncio
import dataclasses
import uuid
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from tests.support.consumers import FAST, ORDERS, WRITE, add_entry, add_numbers, group_is_done, inbox, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, InboundEvent, RejectedError, StateMachine, Stream
from zzol_relay.telemetry import ConsumerFailed, ConsumerHandled

PAYMENT = StateMachine(
    "payment",
    initial="PENDING",
    transitions={
        "authorized": {"PENDING": "AUTHORIZED"},
        "captured": {"AUTHORIZED": "CAPTURED"},
        "compensated": {"AUTHORIZED": "COMPENSATED"},
    },
)


def test_compensated_before_authorized_and_both_again(engine, start_consumer, redis_client, effects):
    """Events that come in reverse order and twice are applied once, in order. A forbidden event changes nothing."""
    execute(engine, "CREATE TABLE payment (id VARCHAR(8) PRIMARY KEY, state VARCHAR(16))")
    execute(engine, "INSERT INTO payment VALUES ('P', 'PENDING')")
    checkpoint = "INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)"
    execute(engine, f"{checkpoint} VALUES ('billing', 'orders:P', 9, UTC_TIMESTAMP(6))")

    def book(session: Session, event: InboundEvent) -> None:
        state = session.execute(text("SELECT state FROM payment WHERE id = 'P'")).scalar_one()
        state = PAYMENT.advance(state, event.type)
        session.execute(text("UPDATE payment SET state = :state"), {"state": state})
        session.execute(WRITE, {"channel": state, "number": event.sequence})

    def pay(type: str, sequence: int) -> None:
        add_entry(redis_client, "P", 1, type=type, sequence=sequence, id=str(uuid.UUID(int=sequence)))

    relay = start_consumer(book, declare={"on_gap": "wait"}, consumer_gap_wait=30.0)
    for _ in range(2):
        pay("compensated", 11)
        pay("authorized", 10)
    wait_until(lambda: effects.count() == 2 and group_is_done(redis_client))
    pay("captured", 12)
    wait_until(lambda: inbox(engine).get("rejected") == 1 and group_is_done(redis_client))
    assert effects.all() == [("AUTHORIZED", 10), ("COMPENSATED", 11)]
    assert column(engine, "SELECT state FROM payment") == ["COMPENSATED"]
    reasons = column(engine, "SELECT reason FROM zzol_inbox_event WHERE outcome = 'rejected'")
    assert reasons == ["payment: captured is not allowed in state COMPENSATED"]
    assert relay.facts.of(ConsumerFailed) == [], "a rejection is not a failure"


@ON_ONE_DATABASE
@pytest.mark.parametrize("on_gap", ["apply", "wait"])
@pytest.mark.usefixtures("relay_tables")
def test_a_transition_forbidden_behind_a_dead_letter_can_be_replayed(on_gap, engine, start_consumer, redis_client):
    states: dict[str | None, str] = {}
    broken = {"authorized"}

    def book(session: Session, event: InboundEvent) -> None:
        if event.type in broken:
            raise ValueError("a bug")
        if event.type == "fraud":
            raise RejectedError("fraud")
        states[event.key] = PAYMENT.advance(states.get(event.key), event.type)

    def send(key: str | None, type: str, sequence: int | None = None) -> None:
        add_entry(redis_client, key, 1, type=type, sequence=sequence)
        wait_until(lambda: group_is_done(redis_client))

    letters = start_consumer(book, declare={"on_gap": on_gap}, max_attempts=1).consumer_dead_letters
    send("discarded", "authorized", 1)
    letters.discard([letter.id for letter in letters.list()])
    send("recorded", "authorized", 1)
    send("recorded", "captured", 2)
    send("direct", "authorized")
    send("direct", "captured")
    send(None, "authorized")
    assert "rejected" not in inbox(engine)

    send("discarded", "captured", 2)
    send("recorded", "fraud", 3)
    send(None, "captured")
    assert inbox(engine)["rejected"] == 3

    broken.clear()
    letters.replay(DeadLetterFilter())
    wait_until(lambda: states == {"recorded": "CAPTURED", "direct": "CAPTURED", None: "AUTHORIZED"})


@ON_ONE_DATABASE
def test_late_events_are_ignored_and_gaps_are_marked(engine, start_consumer, redis_client, effects):
    gaps: list[tuple[int | None, bool]] = []

    def handle(session: Session, event: InboundEvent) -> None:
        gaps.append((event.sequence, event.gap))
        write(session, event)

    start_consumer(handle)
    add_numbers(redis_client, "A", [5, 7, 6, 8])
    wait_until(lambda: effects.count() == 3 and group_is_done(redis_client))
    assert gaps == [(5, False), (7, True), (8, False)]
    assert inbox(engine) == {"applied": 3, "stale": 1}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_unknown_types(engine, redis_client, effects, make_shop):
    """They are acknowledged and counted, or kept for a newer release while the channel waits."""
    relay = make_shop(consumer_lease=30.0)
    known = {"types": ["order.paid"], "versions": {"order.paid": 2}}

    def upcast(event: InboundEvent) -> InboundEvent:
        return dataclasses.replace(event, data=event.data * 100) if event.schema_version == 1 else event

    relay.consumer("billing", stream="orders", **known, upcast=upcast)(write)
    relay.consumer("careful", stream="orders", **known, unknown="leave")(lambda session, event: None)
    relay.start()
    add_numbers(redis_client, "A", [1], schemaversion="1")
    add_numbers(redis_client, "A", [2, 3], type="order.strange")
    add_numbers(redis_client, "A", [4], schemaversion="2")
    wait_until(lambda: group_is_done(redis_client) and effects.count() == 2)
    assert effects.of("A") == [100, 4]
    wait_until(lambda: inbox(engine, "careful") == {"applied": 1})
    wait_until(lambda: len(pending(redis_client, "careful")) == 3)
    unknown = [fact.unknown for fact in relay.facts.of(ConsumerHandled) if fact.consumer == "billing"]
    assert sum(unknown) == 2


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
async def test_async_handlers_get_an_async_session(driver, engine, redis_client, effects, make_shop):
    async_engine = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    relay = make_shop(on=async_engine)

    @relay.consumer("billing", stream="orders")
    async def handle(session: Any, event: InboundEvent) -> None:
        await session.execute(WRITE, {"channel": event.key, "number": event.data})

    async with relay:
        add_numbers(redis_client, "A", range(1, 11))
        await asyncio.to_thread(wait_until, lambda: effects.count() == 10 and group_is_done(redis_client))
    await async_engine.dispose()
    assert effects.of("A") == list(range(1, 11))


def test_a_wrong_declaration_is_refused_at_once(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [ORDERS, Stream(name="room")], start=False, **FAST)

    async def later(session: Any, event: InboundEvent) -> None: ...

    def alone() -> None: ...

    for message, declare in (
        ("needs an AsyncEngine", lambda: relay.consumer("a", stream="orders")(later)),
        (r"must take \(session, event\)", lambda: relay.consumer("a", stream="orders")(alone)),
        ("groups=True", lambda: relay.consumer("a", stream="room")(write)),
        ("give a collection", lambda: relay.consumer("a", stream="orders", types="x")(write)),
        ("not a name", lambda: relay.consumer("a b", stream="orders")(write)),
    ):
        with pytest.raises(ConfigurationError, match=message):
            declare()
    relay.consumer("a", stream="orders")(write)
    with pytest.raises(ConfigurationError, match="declared twice"):
        relay.consumer("a", stream="orders")(write)

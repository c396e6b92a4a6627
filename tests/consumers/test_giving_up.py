"""``on_give_up`` commits at most once, together with the dead letter."""

import asyncio
import dataclasses
import uuid

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.cli import run_cli
from tests.support.consumers import (
    FAST,
    KEY,
    ORDERS,
    WRITE,
    Effects,
    add_entry,
    add_numbers,
    commit_unnoticed,
    group_is_done,
    inbox,
    order,
    record,
    write,
)
from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import column
from tests.support.waiting import until, wait_until
from zzol_relay import (
    ConfigurationError,
    DeadLetterFilter,
    ForbiddenTransitionError,
    InboundEvent,
    RejectedError,
    RetryLater,
    migrate,
)
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, ConsumerHandled

ERROR = "ValueError: the bank is closed"


def fail(session, event):
    write(session, event)
    raise ValueError("the bank is closed")


def refund(session, event, error):
    session.execute(WRITE, {"channel": "refund", "number": event.data})


def letters(engine):
    return column(engine, "SELECT status FROM zzol_inbox_dead_letter ORDER BY id")


@pytest.fixture
def start(start_consumer):
    def start(handler=fail, on_give_up=refund, *, compensates=True, declare=None, **settings):
        options = {"max_attempts": 2, "on_give_up": on_give_up, "compensates": compensates} | (declare or {})
        return start_consumer(handler, declare=options, **settings)

    return start


@pytest.mark.parametrize("own_transaction", [True, False])
def test_a_compensated_event_is_resolved_and_never_applied(own_transaction, start, engine, effects, redis_client):
    errors, gaps = [], []

    def handle(session, event):
        gaps.append(event.gap)
        (fail if event.data == 2 and not event.replayed else write)(session, event)

    def callback(session, event, error):
        errors.append(error)
        refund(session, event, error)

    event_id = str(uuid.uuid4())
    add_numbers(redis_client, "A", [1])
    add_numbers(redis_client, "A", [2], id=event_id)
    add_numbers(redis_client, "A", [3])
    relay = start(handle, callback, declare={"own_transaction": own_transaction, "on_dead_letter": "block"})
    effects.wait_for(3)
    assert relay.consumer_dead_letters.replay(column(engine, "SELECT id FROM zzol_inbox_dead_letter")) == 0
    add_numbers(redis_client, "A", [2], id=event_id, replay="1")
    wait_until(lambda: group_is_done(redis_client))

    assert effects.all() == [("A", 1), ("refund", 2), ("A", 3)]
    assert (errors, any(gaps)) == ([ERROR], False)
    assert (letters(engine), inbox(engine)) == (["COMPENSATED"], {"applied": 2, "compensated": 1})
    assert relay.retries.list() == []
    assert not relay.facts.of(ConsumerDeadLettered)
    assert sum(fact.compensated for fact in relay.facts.of(ConsumerHandled)) == 1
    assert not [finding for finding in relay.diagnose() if "dead-letters" in finding.name]


@ON_ONE_DATABASE
def test_an_open_letter_gets_no_second_call_from_a_replay_or_a_republish(start, engine, effects, redis_client):
    broken = [True]
    relay = start(lambda *both: (fail if broken else write)(*both), compensates=False)
    event_id = str(uuid.uuid4())
    add_entry(redis_client, "A", 1, id=event_id)
    relay.facts.wait_for(ConsumerDeadLettered)
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    relay.facts.wait_for(ConsumerDeadLettered, count=2)
    add_entry(redis_client, "A", 1, id=event_id)
    add_entry(redis_client, "A", 1, id=event_id, replay="1")
    relay.facts.wait_for(ConsumerDeadLettered, count=3)
    broken.clear()
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    effects.wait_for(2)
    assert effects.all() == [("refund", 1), ("A", 1)]


def test_it_needs_only_the_documented_grants_and_is_listed(start, engine, redis_server):
    migrate(engine)
    restricted = create_engine(create_user(engine, "app"))

    def callback(session, event, error):
        relay.record(session, "orders:B", "no")

    relay = start(lambda *_: 1 / 0, callback, on=restricted, declare={"types": ["order.paid"]})
    record(relay, restricted, [order("가😀", 1)])
    wait_until(lambda: letters(engine) == ["COMPENSATED"])
    relay.stop()
    restricted.dispose()
    assert column(engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id") == ["order.paid", "no"]
    env = {"ZZOL_DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    assert "COMPENSATED" in run_cli("dead-letters", "list", "--consumers", "--status", "compensated", **env).out


def test_on_sqlite(start, sqlite_engine, redis_client):
    effects = Effects(sqlite_engine)
    start(on=sqlite_engine)
    add_entry(redis_client, "A", 1)
    wait_until(lambda: group_is_done(redis_client))
    assert effects.all() == [("refund", 1)]


@ON_ONE_DATABASE
async def test_an_async_callback_has_the_handlers_timeout(make_relay, engine, effects, redis_client):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST)

    async def callback(session, event, error):
        await session.run_sync(refund, event, error)
        if event.key == "hangs":
            await asyncio.Event().wait()

    @relay.consumer("billing", stream="orders", max_attempts=1, timeout=1, on_give_up=callback, compensates=True)
    async def handle(session, event):
        await session.run_sync(fail, event)

    add_entry(redis_client, "A", 1)
    add_entry(redis_client, "hangs", 2)
    async with relay:
        await until(lambda: group_is_done(redis_client))
    await async_engine.dispose()
    assert effects.all() == [("refund", 1)]
    assert "on_give_up failed: HandlerTimeoutError" in relay.consumer_dead_letters.list()[0].last_error


@ON_ONE_DATABASE
@pytest.mark.parametrize("mistake", ["raises", "rejects", "commits"])
def test_a_failed_callback_leaves_an_open_letter_with_both_errors(mistake, start, effects, redis_client):
    def callback(session, event, error):
        session.execute(WRITE, {"channel": "refund", "number": 1})
        if mistake == "commits":
            session.commit()
        raise (KeyError if mistake == "raises" else RejectedError)(event.data)

    relay = start(lambda *_: int("x" * 150 + "y" * 500), callback)
    add_entry(redis_client, "A", b'"a secret"')
    relay.facts.wait_for(ConsumerDeadLettered)
    (letter,) = relay.consumer_dead_letters.list()
    assert letter.last_error.startswith("ValueError: invalid literal")
    assert "; then on_give_up failed: " in letter.last_error
    assert "a secret" not in letter.last_error
    assert effects.all() == []


@pytest.mark.parametrize("interruption", ["lost connection", "RetryLater"])
def test_an_outage_postpones_the_callback_and_never_revives_the_handler(interruption, start, effects, redis_client):
    calls, errors = [], []

    def handle(session, event):
        calls.append(event.data)
        (fail if len(calls) == 1 else write)(session, event)

    def callback(session, event, error):
        errors.append(error)
        refund(session, event, error)
        if len(errors) <= 4 and interruption == "RetryLater":
            raise RetryLater("the bank is still closed", after=0)
        if len(errors) <= 4:
            session.execute(text("KILL CONNECTION_ID()"))

    start(handle, callback, declare={"max_attempts": 1})
    add_entry(redis_client, "A", 1)
    wait_until(lambda: group_is_done(redis_client))
    assert (calls, errors, effects.all()) == ([1], 5 * [ERROR], [("refund", 1)])


@ON_ONE_DATABASE
def test_it_runs_when_crashes_have_used_the_attempts(start, effects, redis_client):
    entry_id = add_entry(redis_client, "A", 1)
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "crashed", {KEY: ">"})
    redis_client.xclaim(KEY, "billing", "crashed", 0, [entry_id], retrycount=20)
    errors = []
    start(write, lambda session, event, error: errors.append(error))
    wait_until(lambda: group_is_done(redis_client))
    assert ["never finished" in error for error in errors] == [True]
    assert effects.all() == []


@ON_ONE_DATABASE
def test_it_runs_only_for_a_live_event_that_used_its_attempts(start, engine, effects, redis_client):
    def upcast(event):
        return 1 / 0 if event.key == "no upcast" else event

    def handle(session, event):
        if event.key == "committed":
            commit_unnoticed(session)
        errors = {"rejected": RejectedError("no"), "out of order": ForbiddenTransitionError("sale", "new", "paid")}
        if event.data != 0:
            raise errors.get(event.key, ValueError("no"))

    calls = []
    start(handle, lambda session, event, error: calls.append(event), declare={"upcast": upcast})
    for key in ("rejected", "no upcast", "committed"):
        add_entry(redis_client, key, 1)
    add_entry(redis_client, "undecodable", 1, id="no UUID")
    add_entry(redis_client, "republished", 1, replay="1")
    add_entry(redis_client, "out of order", 0, sequence=1)
    add_entry(redis_client, "out of order", 3, sequence=3)
    wait_until(lambda: group_is_done(redis_client))
    assert (calls, letters(engine)) == ([], 5 * ["DEAD_LETTER"])


@ON_ONE_DATABASE
def test_a_discarded_retry_gets_no_call(start, engine, effects, redis_client):
    relay = start(declare={"retry_delay": "1h"})
    add_entry(redis_client, "A", 1)
    relay.facts.wait_for(ConsumerFailed)
    relay.retries.discard(DeadLetterFilter())
    wait_until(lambda: group_is_done(redis_client))
    assert (letters(engine), effects.all()) == ([], [])


@ON_ONE_DATABASE
def test_the_callback_gets_the_upcast_model_once(make_relay, engine, relay_tables, redis_client):
    class Paid(BaseModel):
        cents: int

    def upcast(event):
        return dataclasses.replace(event, data={"cents": event.data}, event_id=uuid.uuid5(event.event_id, "new"))

    def callback(session, event: InboundEvent[Paid], error):
        calls.append(event.data)

    calls, handled = [], []
    relay = make_relay(engine, [ORDERS], start=False, **FAST)
    relay.declare("orders", paid=Paid)

    @relay.consumer("billing", stream="orders", max_attempts=1, upcast=upcast, on_give_up=callback, compensates=True)
    def handle(session, event):
        handled.append(event.replayed)
        raise ValueError

    relay.start()
    event_id = str(uuid.uuid4())
    for fields in ({}, {}, {"replay": "1"}):
        add_entry(redis_client, "A", 5, id=event_id, type="paid", **fields)
    wait_until(lambda: group_is_done(redis_client))
    assert (calls, handled) == ([Paid(cents=5)], [False])


async def async_refund(session, event, error):
    pass


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"on_give_up": refund}, "needs compensates"),
        ({"on_give_up": refund, "compensates": "no"}, "needs compensates"),
        ({"compensates": False}, "add that callback"),
        ({"on_give_up": write, "compensates": True}, "session, event, error"),
        ({"on_give_up": "unpaid", "compensates": True}, "session, event, error"),
        ({"on_give_up": async_refund, "compensates": True}, "must be a plain def"),
    ],
)
def test_wrong_declarations_are_refused(options, message, make_relay, sqlite_engine):
    relay = make_relay(sqlite_engine, [ORDERS], start=False)
    with pytest.raises(ConfigurationError, match=message):
        relay.consumer("billing", stream="orders", **options)(write)

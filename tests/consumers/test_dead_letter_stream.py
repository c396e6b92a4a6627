"""With ``dead_letter_stream``, each dead letter is copied to another stream exactly once."""

import asyncio
import uuid

import pytest
from sqlalchemy import create_engine, func, select
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import FAST, KEY, ORDERS, add_entry, group_is_done, order, record, write
from tests.support.databases import TABLES
from tests.support.grants import create_user
from tests.support.outbox import execute
from tests.support.waiting import until, wait_until
from zzol_relay import (
    ConfigurationError,
    DeadLetterFilter,
    Event,
    RejectedError,
    Stream,
    UnknownStreamError,
    migrate,
)
from zzol_relay.base.telemetry import ConsumerDeadLettered, ConsumerFailed
from zzol_relay.outbox.scheduled.sql.store import ScheduledStore

STREAMS = [ORDERS, Stream(name="unpaid", groups=True, shards=2), Stream(name="room")]


def fail(session, event):
    raise ValueError("the bank is closed")


def copies(engine):
    with engine.connect() as connection:
        return connection.execute(select(func.count()).select_from(TABLES.scheduled)).scalar_one()


@pytest.fixture
def start(make_relay, monkeypatch):
    """Starts a worker whose consumer ``billing`` gives up at once. ``relay.told`` has the copies that arrive."""
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 0.1)

    def start(on, handler=fail, *, worker=True, **options):
        relay = make_relay(on, STREAMS, start=False, **FAST | {"worker": worker, "poll_interval": 0.1})
        relay.told = []
        relay.consumer("billing", stream="orders", dead_letter_stream="unpaid", **{"max_attempts": 1} | options)(
            handler
        )
        relay.consumer("tell", stream="unpaid")(lambda session, event: relay.told.append(event))
        return relay.start()

    return start


def test_the_copy_names_its_cause_and_needs_only_the_documented_grants(start, engine):
    migrate(engine)
    restricted = create_engine(create_user(engine, "app"))
    relay = start(restricted)
    events = [order("가😀", {"price": 5}, schema_version=3, correlation_id="sale"), order(None, [1])]
    keyed, unkeyed = record(relay, restricted, events)
    wait_until(lambda: len(relay.told) == 2)
    copy, other = sorted(relay.told, key=lambda each: not each.ordered)
    assert (copy.channel, copy.type, copy.data, copy.schema_version) == ("unpaid:가😀", "order.paid", {"price": 5}, 3)
    assert (copy.causation_id, copy.correlation_id) == (str(keyed.event_id), "sale")
    assert (other.channel, other.causation_id) == ("unpaid", str(unkeyed.event_id))
    relay.stop()
    restricted.dispose()


def test_on_sqlite(start, sqlite_engine):
    relay = start(sqlite_engine)
    record(relay, sqlite_engine, [order("A", 1)])
    wait_until(lambda: [each.channel for each in relay.told] == ["unpaid:A"])


async def test_with_an_async_handler(make_relay, engine, relay_tables, redis_client):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, STREAMS, start=False, **FAST)

    @relay.consumer("billing", stream="orders", max_attempts=2, retry_delay="10ms", dead_letter_stream="unpaid")
    async def handle(session, event):
        await asyncio.sleep(0)
        fail(session, event)

    add_entry(redis_client, "A", 1)
    async with relay:
        await until(lambda: group_is_done(redis_client))
    await async_engine.dispose()
    assert copies(engine) == 1


def test_a_direct_event_keeps_its_data_but_not_its_sender_or_tags(start, engine, relay_tables, redis_client):
    relay = start(engine)
    direct = {"dataencoding": "base64", "senderclient": "c1", "publicationtags": '{"a":"b"}'}
    add_entry(redis_client, "A", b'{"b64data":"/wA="}', **direct)
    wait_until(lambda: relay.told)
    (copy,) = relay.told
    assert (copy.data, copy.sender, copy.tags) == ({"b64data": "/wA="}, None, None)


def test_redeliveries_replays_and_republishing_add_no_copy(start, engine, relay_tables, redis_client):
    relay = start(engine, worker=False)
    event_id = str(uuid.uuid4())
    add_entry(redis_client, "A", 1, id=event_id)
    relay.facts.wait_for(ConsumerDeadLettered)
    assert copies(engine) == 1
    # Once the cleanup has deleted the scheduled row, its unique ID no longer prevents a second copy.
    execute(engine, f"DELETE FROM {TABLES.scheduled.name}")
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    relay.facts.wait_for(ConsumerDeadLettered, count=2)
    add_entry(redis_client, "A", 1, id=event_id)
    add_entry(redis_client, "A", 1, id=event_id, replay="1")
    relay.facts.wait_for(ConsumerDeadLettered, count=3)
    assert copies(engine) == 0


def test_an_event_that_kept_crashing_gets_one_copy(start, engine, relay_tables, redis_client):
    entry_id = add_entry(redis_client, "A", 1)
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "crashed", {KEY: ">"})
    redis_client.xclaim(KEY, "billing", "crashed", 0, [entry_id], retrycount=20)
    start(engine, lambda session, event: None, worker=False).facts.wait_for(ConsumerDeadLettered)
    assert copies(engine) == 1


def test_rejected_discarded_and_undecodable_entries_get_no_copy(start, engine, relay_tables, redis_client):
    def handler(session, event):
        raise RejectedError("no") if event.key == "rejected" else ValueError("no")

    relay = start(engine, handler, worker=False, max_attempts=2, retry_delay="1h")
    add_entry(redis_client, "rejected", 1)
    add_entry(redis_client, "undecodable", 1, id="no UUID")
    add_entry(redis_client, "discarded", 1)
    relay.facts.wait_for(ConsumerFailed)
    relay.retries.discard(DeadLetterFilter())
    wait_until(lambda: group_is_done(redis_client))
    assert (relay.consumer_dead_letters.count(), copies(engine)) == (1, 0)


def test_a_copy_that_cannot_be_stored_is_logged(start, engine, redis_client, caplog):
    migrate(engine)
    restricted = create_engine(create_user(engine, "app", without="outbox_scheduled"))
    relay = start(restricted, worker=False)
    add_entry(redis_client, "A", b'"a secret"')
    add_entry(redis_client, "A", 2)
    wait_until(lambda: group_is_done(redis_client))
    assert (relay.consumer_dead_letters.count(), copies(engine)) == (2, 0)
    assert "could not copy a dead letter" in caplog.text
    assert "a secret" not in caplog.text
    relay.stop()
    restricted.dispose()


@pytest.mark.parametrize("statement", ["ROLLBACK", "KILL CONNECTION_ID()"])
def test_both_are_stored_again_if_the_copy_ends_the_transaction(
    start, engine, relay_tables, redis_client, monkeypatch, statement
):
    """Like a deadlock, ROLLBACK undoes the dead letter too."""
    monkeypatch.setattr("zzol_relay.consumers.failures.failure_policy._BLOCKED_RETRY_SECONDS", 0.05)
    add = ScheduledStore.add

    def fail_once(self, connection, row, at):
        monkeypatch.setattr(ScheduledStore, "add", add)
        connection.exec_driver_sql(statement)
        connection.exec_driver_sql("SELECT no_such_column")

    monkeypatch.setattr(ScheduledStore, "add", fail_once)
    relay = start(engine, worker=False)
    add_entry(redis_client, "A", 1)
    wait_until(lambda: group_is_done(redis_client))
    assert ScheduledStore.add is add
    assert (relay.consumer_dead_letters.count(), copies(engine)) == (1, 1)


def test_a_copy_waits_for_a_paused_stream(start, engine, relay_tables, redis_client):
    relay = start(engine)
    relay.pauses.pause("stream", "unpaid", reason="maintenance", force=True)
    wait_until(relay.paused)
    add_entry(redis_client, "A", 1)
    wait_until(lambda: group_is_done(redis_client))
    assert (copies(engine), relay.told) == (1, [])
    relay.pauses.resume("stream", "unpaid")
    wait_until(lambda: relay.told)


def test_a_locked_target_channel_does_not_delay_the_dead_letter(start, engine, relay_tables, redis_client):
    relay = start(engine)
    with relay.begin(engine) as connection:
        relay.record(connection, Event("unpaid:A", "note"))
        add_entry(redis_client, "A", 1)
        wait_until(lambda: group_is_done(redis_client))
    wait_until(lambda: [each.type for each in relay.told] == ["note", "order.paid"])


def test_wrong_targets_are_refused(make_relay, sqlite_engine):
    relay = make_relay(sqlite_engine, STREAMS, start=False)
    with pytest.raises(UnknownStreamError):
        relay.consumer("billing", stream="orders", dead_letter_stream="unpayed")(write)
    with pytest.raises(ConfigurationError, match="groups=True"):
        relay.consumer("billing", stream="orders", dead_letter_stream="room")(write)
    with pytest.raises(ConfigurationError, match="orders -> orders"):
        relay.consumer("billing", stream="orders", dead_letter_stream="orders")(write)
    relay.consumer("billing", stream="orders", dead_letter_stream="unpaid")(write)
    with pytest.raises(ConfigurationError, match="unpaid -> orders -> unpaid"):
        relay.consumer("tell", stream="unpaid", dead_letter_stream="orders")(write)
    # A refused declaration reserves nothing.
    relay.hub("orders", tokens=None)


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize("server", ["hub", "adapter"])
def test_clients_cannot_be_served_the_target(make_relay, sqlite_engine, server, direction):
    relay = make_relay(sqlite_engine, STREAMS, start=False)
    serve = {
        "hub": lambda: relay.hub("room", "unpaid", tokens=None),
        "adapter": lambda: relay._process.adapter_streams.add_adapter("unpaid", object()),
    }
    steps = [serve[server], lambda: relay.consumer("billing", stream="orders", dead_letter_stream="unpaid")(write)]
    first, second = steps[::direction]
    first()
    with pytest.raises(ConfigurationError, match="dead_letter_stream"):
        second()


@pytest.mark.extended
def test_a_lock_on_the_table_delays_the_copy_but_not_other_channels(
    start, engine, relay_tables, redis_client, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.sql.inbox._LOCK_TIMEOUT_SECONDS", 1)
    monkeypatch.setattr("zzol_relay.consumers.failures.failure_policy._BLOCKED_RETRY_SECONDS", 0.2)
    handled = []

    def handle(session, event):
        handled.append(event.key)
        if event.key == "A":
            fail(session, event)

    relay = start(engine, handle)
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as holder:
        holder.execute(select(TABLES.scheduled).with_for_update())
        add_entry(redis_client, "A", 1)
        wait_until(lambda: handled.count("A") > 1)
        add_entry(redis_client, "B", 2)
        wait_until(lambda: "B" in handled)
    wait_until(lambda: relay.told)
    assert ([each.channel for each in relay.told], copies(engine)) == (["unpaid:A"], 1)

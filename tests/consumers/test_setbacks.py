"""A lossy failover: a consumer applies again what it has lost, skips what is undone, and takes reused numbers."""

import threading
from contextlib import closing

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.backend import SECRET, Backend
from tests.support.backups import back_up, undone
from tests.support.consumers import (
    FAST,
    KEY,
    ORDERS,
    Effects,
    add_entry,
    add_numbers,
    group_is_done,
    order,
    record,
    write,
)
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.outbox import column, execute
from tests.support.streams import statuses
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import Stream, stream_keys
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.execution import Execution
from zzol_relay.migrations import migrate

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def shop(engine, make_relay):
    """Records, and is the worker."""
    return make_relay(engine, [ORDERS])


def sell(shop, engine, *numbers):
    for number in numbers:
        record(shop, engine, [order("A", number)])
    wait_until(lambda: statuses(engine).keys() == {"PUBLISHED"})


def back_up_all(engine, effects):
    """Also the handler's table. The consumer must be idle when it is restored."""
    restore_relay, count = back_up(engine), effects.count()

    def restore():
        execute(engine, f"DELETE FROM effect ORDER BY id DESC LIMIT {effects.count() - count}")
        restore_relay()

    return restore


@pytest.mark.extended
@pytest.mark.parametrize("is_running", [True, False])
def test_events_of_the_backup_that_were_handled_after_it(
    is_running, engine, shop, effects, start_consumer, redis_client
):
    consumer = start_consumer()
    sell(shop, engine, 1)
    effects.wait_for(1)
    consumer.stop()
    sell(shop, engine, 2, 3)
    restore = back_up_all(engine, effects)
    consumer = start_consumer()
    sell(shop, engine, -4, -5)
    effects.wait_for(5)
    wait_until(lambda: group_is_done(redis_client))
    if not is_running:
        consumer.stop()

    restore()
    if not is_running:
        start_consumer(declare={"on_replay": "decline"})
    effects.wait_for(3)
    sell(shop, engine, 4, 5, 6)
    effects.wait_for(6)
    assert effects.of("A") == [1, 2, 3, 4, 5, 6]
    assert [data for _, _, data in undone(engine)] == [-4, -5]


@pytest.mark.extended
def test_a_backup_from_before_the_first_start(engine, shop, effects, start_consumer, redis_client):
    sell(shop, engine, 1, 2)
    restore = back_up_all(engine, effects)
    consumer = start_consumer()
    effects.wait_for(2)
    consumer.stop()
    restore()
    deliveries = []
    start_consumer(lambda session, event: (write(session, event), deliveries.append(event.deliveries)))
    effects.wait_for(2)
    assert (effects.of("A"), deliveries) == ([1, 2], [1, 1])


@pytest.mark.extended
def test_a_backup_from_before_any_process(database_server, make_relay, make_engine, start_consumer, redis_client):
    engine = make_engine(database_server.create_database("unused"))
    migrate(engine)
    effects = Effects(engine)
    record(make_relay(engine, [ORDERS], start=False), engine, [order("A", 1)])
    restore = back_up_all(engine, effects)
    shop = make_relay(engine, [ORDERS])
    consumer = start_consumer(on=engine)
    sell(shop, engine, -2, -3)
    effects.wait_for(3)
    for each in (consumer, shop):
        each.stop()

    restore()
    consumer = start_consumer(on=engine)
    effects.wait_for(1)
    shop = make_relay(engine, [ORDERS])
    sell(shop, engine, 2)
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), [data for _, _, data in undone(engine)]) == ([1, 2], [-2, -3])
    for each in (consumer, shop):
        each.stop()
    database_server.drop_database("unused")


def test_lost_work_comes_before_the_next_event(engine, effects, start_consumer, redis_client):
    """No worker runs, and the bookmark is not looked at again. Only the transaction can notice."""
    start_consumer(heartbeat_interval=60.0)
    add_numbers(redis_client, "A", [1])
    effects.wait_for(1)
    restore = back_up_all(engine, effects)
    add_numbers(redis_client, "A", [2, 3])
    effects.wait_for(3)
    wait_until(lambda: group_is_done(redis_client))
    restore()
    add_numbers(redis_client, "A", [4])
    effects.wait_for(4)
    assert effects.of("A") == [1, 2, 3, 4]


@pytest.mark.extended
@pytest.mark.parametrize(("lost_sequence", "next_sequence"), [(2, 3), (None, 2)], ids=["recorded", "direct"])
def test_lost_work_comes_before_an_event_whose_transaction_was_slow_to_begin(
    lost_sequence, next_sequence, engine, effects, start_consumer, redis_client, monkeypatch, caplog
):
    """The consumer rewinds while the next event waits for a connection, so its transaction sees no lost commits."""
    start_consumer(heartbeat_interval=0.2)
    add_numbers(redis_client, "A", [1])
    effects.wait_for(1)
    restore = back_up_all(engine, effects)
    add_entry(redis_client, "A", 2, sequence=lost_sequence)
    effects.wait_for(2)
    wait_until(lambda: group_is_done(redis_client))
    is_waiting = threading.Event()
    has_resumed = threading.Event()
    transact = Execution._transact
    resume = ConsumerSafeguards.resume

    def transact_late(self, taken):
        is_waiting.set()
        assert has_resumed.wait(MAX_WAIT)
        return transact(self, taken)

    async def resume_and_signal(self, key):
        await resume(self, key)
        if "has lost commits" in caplog.text:
            has_resumed.set()

    monkeypatch.setattr(Execution, "_transact", transact_late)
    monkeypatch.setattr(ConsumerSafeguards, "resume", resume_and_signal)
    add_entry(redis_client, "A", 3, sequence=next_sequence)
    assert is_waiting.wait(MAX_WAIT)
    restore()
    effects.wait_for(3)
    assert effects.of("A") == [1, 2, 3]


@pytest.mark.extended
def test_an_undone_entry_waits_for_the_worker(engine, make_relay, effects, start_consumer, redis_client):
    shop = make_relay(engine, [ORDERS], worker=False)
    shop.run_once()
    restore = back_up_all(engine, effects)
    sell(shop, engine, -1)
    # Without the count of this round, the restore could not be told from rows that an operator has deleted.
    shop.run_once()
    restore()
    start_consumer()
    add_numbers(redis_client, "B", [1])
    effects.wait_for(1)
    shop.run_once()
    wait_until(lambda: group_is_done(redis_client))
    assert effects.all() == [("B", 1)]


@pytest.mark.extended
def test_an_undone_entry_from_between_two_restarts_waits_too(
    engine, database_server, make_relay, effects, start_consumer, redis_client
):
    def restart():
        database_server.kill()
        database_server.start()
        return make_relay(engine, [ORDERS], worker=False)

    make_relay(engine, [ORDERS], worker=False, start=False).run_once()
    restore = back_up_all(engine, effects)
    shop = restart()
    shop.run_once()
    sell(shop, engine, -1)
    shop.stop()
    shop = restart()
    restore()
    start_consumer()
    add_numbers(redis_client, "B", [1])
    wait_until(lambda: effects.of("B"))
    wait_until(lambda: shop.run_once() == 0 and group_is_done(redis_client))
    assert effects.all() == [("B", 1)]


@pytest.mark.extended
def test_trimmed_entries_come_from_the_outbox(engine, make_relay, effects, start_consumer, redis_client, caplog):
    shop = make_relay(engine, [ORDERS], worker=False)
    first = start_consumer()
    sell(shop, engine, 1)
    effects.wait_for(1)
    first.stop()
    sell(shop, engine, 2, 3)
    shop.run_once()
    restore = back_up_all(engine, effects)
    start_consumer()
    effects.wait_for(3)
    wait_until(lambda: group_is_done(redis_client))
    shop.run_once()
    redis_client.xtrim(KEY, maxlen=0, approximate=False)

    restore()
    # The consumer notices before a worker does.
    wait_until(lambda: "the database has lost commits made by this consumer" in caplog.text)
    make_relay(engine, [ORDERS])
    wait_until(lambda: redis_client.hget(f"{KEY}:shard", "setback"))
    sell(shop, engine, 4)
    effects.wait_for(4)
    assert effects.of("A") == [1, 2, 3, 4]


@pytest.mark.extended
def test_tables_that_are_made_anew_get_no_old_events(engine, shop, effects, start_consumer, redis_client):
    consumer = start_consumer()
    sell(shop, engine, -1, -2)
    effects.wait_for(2)
    consumer.stop()
    TABLES.metadata.drop_all(engine)
    TABLES.metadata.create_all(engine)
    start_consumer()
    sell(shop, engine, 1, 2, 3)
    effects.wait_for(5)
    assert effects.of("A") == [-1, -2, 1, 2, 3]


@pytest.mark.extended
def test_a_sender_that_learns_of_new_tables_does_not_pass_its_refused_events(
    engine, make_relay, effects, start_consumer, monkeypatch
):
    shop = make_relay(engine, [ORDERS], worker=False)
    shop.run_once()
    consumer = start_consumer()
    sell(shop, engine, -1, -2)
    effects.wait_for(2)
    consumer.stop()
    deployment = shop._process.deployment
    old_origin = deployment.publisher.origin
    being_sent = "SELECT id FROM zzol_outbox_event WHERE claim_token <> UNHEX(REPEAT('00', 16))"
    learnt = []
    with monkeypatch.context() as patch:
        patch.setattr(deployment.databases, "_on_new", learnt.append)
        TABLES.metadata.drop_all(engine)
        TABLES.metadata.create_all(engine)
        record(shop, engine, [order("A", 1), order("A", 2)])
        wait_until(lambda: not column(engine, being_sent))
        deployment.refresh()
    deployment.databases._on_new(learnt[-1])
    assert deployment.publisher.origin != old_origin
    record(shop, engine, [order("A", 3)])
    wait_until(lambda: not column(engine, being_sent))

    start_consumer()
    make_relay(engine, [ORDERS])
    effects.wait_for(5)
    assert effects.of("A") == [-1, -2, 1, 2, 3]


@pytest.mark.extended
@pytest.mark.parametrize("redis_forgets", [False, True])
def test_another_database_takes_reused_numbers(
    redis_forgets, engine, shop, database_server, make_relay, start_consumer, redis_client
):
    url = database_server.create_database("billing")
    theirs = create_engine(url)
    try:
        TABLES.metadata.create_all(theirs)
        effects = Effects(theirs)
        consumer = start_consumer(on=theirs, source="billing", declare={"on_replay": "decline", "on_gap": "wait"})
        sell(shop, engine, 1)
        restore = back_up(engine)
        sell(shop, engine, -2, -3)
        effects.wait_for(3)
        restore()
        if redis_forgets:
            shop.stop()
            restore()
            redis_client.delete(
                *redis_client.keys("zzol:origins"), *redis_client.keys("*:back:*"), f"{KEY}:last:orders:A"
            )
            redis_client.xtrim(KEY, maxlen=0, approximate=False)
            shop = make_relay(engine, [ORDERS])
        sell(shop, engine, 2, 3, 4)
        effects.wait_for(6)
        assert effects.of("A") == [1, -2, -3, 2, 3, 4]
        consumer.stop()
    finally:
        theirs.dispose()
        database_server.drop_database("billing")


@pytest.mark.extended
def test_a_webhook_gets_its_lost_events_again_with_their_ids(engine, shop, make_relay, redis_client):
    with closing(Backend().start()) as backend:
        sell(shop, engine, 1)
        restore = back_up(engine)
        relay = make_relay(engine, [ORDERS], start=False, webhook_secret=SECRET, **FAST | {"consumer_lease": 10.0})
        relay.webhook("billing", stream="orders", url=backend.url)
        relay.start()
        sell(shop, engine, -2)
        wait_until(lambda: len(backend.accepted) == 2 and group_is_done(redis_client))
        restore()
        sell(shop, engine, 2)
        wait_until(lambda: len(backend.accepted) == 4)
    assert backend.of("orders:A") == [1, -2, 1, 2]
    assert backend.accepted[0]["id"] == backend.accepted[2]["id"]


@pytest.mark.extended
def test_an_undone_entry_whose_id_a_change_of_shards_has_raised(engine, make_relay, effects, redis_client):
    streams = [Stream(name="orders", groups=True, shards=2)]
    shop = make_relay(engine, streams, worker=False)
    # Entries of both shards get the same ids.
    ahead = f"{(redis_client.time()[0] + 1) * 1000}-0"
    shop.run_once()
    restore = back_up(engine)
    for key in stream_keys("zzol", "orders", 2):
        redis_client.xadd(key, {"type": "other"}, id=ahead)
        redis_client.xdel(key, ahead)
    record(shop, engine, [order(channel, -1) for channel in "ABCDEF"])
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 6})
    shop.run_once()
    restore()
    wait_until(lambda: shop.run_once() == 0 and len(undone(engine)) == 6)
    shop.reshard("orders", 1)

    late = make_relay(engine, streams, start=False, **FAST)
    late.consumer("billing", stream="orders")(write)
    late.start()
    wait_until(lambda: group_is_done(redis_client))
    assert effects.all() == []


@pytest.mark.extended
def test_redis_returns_with_a_copy_in_which_the_lost_work_is_acknowledged(
    engine, effects, start_consumer, own_redis, own_client
):
    consumer = start_consumer(redis_url=own_redis.url)
    add_numbers(own_client, "A", [1])
    effects.wait_for(1)
    restore = back_up_all(engine, effects)
    add_numbers(own_client, "A", [2, 3])
    effects.wait_for(3)
    wait_until(lambda: group_is_done(own_client))
    consumer.stop()
    own_client.save()
    restore()

    tried = []

    def fail(session, event):
        tried.append(event)
        raise RuntimeError("not yet")

    consumer = start_consumer(fail, redis_url=own_redis.url, max_attempts=1000)
    wait_until(lambda: tried)
    consumer.stop()
    own_redis.kill()
    own_redis.start()

    start_consumer(redis_url=own_redis.url)
    add_numbers(own_client, "A", [4])
    wait_until(lambda: 4 in effects.of("A"))
    assert effects.of("A") == [1, 2, 3, 4]


@pytest.mark.extended
async def test_an_async_handler_gets_entries_whose_rows_were_deleted(engine, make_relay, effects):
    shop = make_relay(engine, [ORDERS], worker=False)
    sell(shop, engine, 1, 2)
    shop.run_once()
    execute(engine, "DELETE FROM zzol_outbox_event")
    own = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_relay(own, [ORDERS], start=False, **FAST)

    @relay.consumer("billing", stream="orders")
    async def handle(session, event):
        await session.run_sync(write, event)

    async with relay:
        await until(lambda: effects.count() == 2)
    await own.dispose()
    assert effects.of("A") == [1, 2]

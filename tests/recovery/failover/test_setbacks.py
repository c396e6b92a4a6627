"""The database loses commits, and Redis stays: new events arrive in order, and the undone ones are listed."""

import asyncio
import uuid
from datetime import UTC, datetime
from unittest import mock

import pytest
from sqlalchemy import create_engine
from sqlalchemy.event import listens_for

from loadtest.harness import dumps
from tests.recovery.failover.steps import BY_HAND, STREAMS, restart, send, settle, shard_epoch, stream
from tests.support.backups import back_up, undone
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.hub import serving
from tests.support.outbox import KEY, column, execute, let_time_pass, make_due, record
from tests.support.streams import entries, statuses
from tests.support.waiting import until, wait_until
from zzol_relay import DeadLetterFilter, Event, Stream, stream_keys
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.keys import key_among
from zzol_relay.operations.diagnosis.data_loss import check_lossy_failovers
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.sql.undone import UndoneStore
from zzol_relay.telemetry import DataLossDetected

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def relay(engine, make_relay):
    return make_relay(engine, STREAMS, **BY_HAND)


@pytest.fixture
def epoch(relay, engine, database):
    """Lets the relay publish and check all that there is, and returns the durable epoch."""

    def settled():
        settle(relay, engine)
        return DurableStore(database).epochs()["room"]

    return settled


@pytest.fixture
def lossy_failover(relay, engine):
    """room:A has a and b in Redis. The database has lost b and c."""
    send(relay, engine, "a")
    send(relay, engine, "old news", channel="news:A")
    settle(relay, engine)
    restore = back_up(engine)
    send(relay, engine, "b", "c")
    settle(relay, engine)
    restore()
    return restore


def test_reused_sequences_arrive_and_the_undone_events_are_listed(engine, relay, lossy_failover, redis_client):
    epochs = shard_epoch(redis_client), shard_epoch(redis_client, "news")
    send(relay, engine, "x", "y", "z")
    settle(relay, engine)
    assert stream(redis_client) == [(1, "a"), (2, "b"), (3, "c"), (2, "x"), (3, "y"), (4, "z")]
    assert undone(engine) == [("room:A", 2, "b"), ("room:A", 3, "c")]
    assert statuses(engine) == {"PUBLISHED": 5}
    marks = [(fields.get("reusedsequence"), fields.get("replay")) for _, fields in redis_client.xrange(KEY)][3:]
    assert marks == [("true", "1"), ("true", "1"), (None, None)]
    assert shard_epoch(redis_client) != epochs[0]
    assert shard_epoch(redis_client, "news") == epochs[1], "its readers have got nothing that is undone"
    assert not relay.facts.of(DataLossDetected), "Redis has lost nothing"


@pytest.mark.extended
def test_two_workers_that_list_at_the_same_moment_list_each_event_once(engine, make_relay, relay, lossy_failover):
    others = [make_relay(engine, STREAMS, **BY_HAND)]

    @listens_for(relay._process.database.engine, "before_cursor_execute", named=True)
    def let_the_other_be_first(statement, **_):
        if others and "INSERT INTO zzol_outbox_undone" in statement:
            others.pop().run_once()
            assert len(undone(engine)) == 2

    relay.run_once()
    assert not others
    assert undone(engine) == [("room:A", 2, "b"), ("room:A", 3, "c")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_each_restore_of_the_same_backup_ends_the_durable_epoch_once(engine, relay, epoch):
    record(relay, engine, count=2)
    seen = [epoch()]
    restore = back_up(engine)
    record(relay, engine, "B")
    assert epoch() == seen[0]
    for _ in range(2):
        restore()
        assert epoch() not in seen
        seen.append(epoch())
        for channel in "AB":
            record(relay, engine, channel, count=2)
            assert epoch() == seen[-1]
    assert [(channel, sequence) for channel, sequence, _ in undone(engine)] == [
        ("room:B", 1), ("room:A", 3), ("room:A", 4), ("room:B", 1), ("room:B", 2),
    ]  # fmt: skip


@pytest.mark.extended
@pytest.mark.regular
@ON_ONE_DATABASE
def test_no_event_passes_those_that_redis_has_refused(engine, make_relay, relay, lossy_failover, redis_client):
    application = make_relay(engine, STREAMS, worker=False)
    send(application, engine, "x", "y", "z")
    assert len(stream(redis_client)) == 3, "z follows the sequence of c, but must not follow c"
    make_due(engine)
    settle(relay, engine)
    assert stream(redis_client)[3:] == [(2, "x"), (3, "y"), (4, "z")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_that_has_slipped_in_is_sent_again_in_its_place(
    engine, make_relay, relay, lossy_failover, redis_client
):
    send(relay, engine, "x", "y")
    send(make_relay(engine, STREAMS, worker=False), engine, "z")
    assert stream(redis_client)[3:] == [(4, "z")]
    settle(relay, engine)
    assert stream(redis_client)[4:] == [(2, "x"), (3, "y"), (4, "z")]
    assert (len(undone(engine)), undone(engine, "REPLACED")) == (2, [("room:A", 4, "z")])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_second_setback_that_loses_the_list_repeats_no_event(engine, relay, lossy_failover, redis_client):
    """x, y and z stand behind undone entries, but in their places."""
    send(relay, engine, "x", "y", "z")
    restore = back_up(engine)
    send(relay, engine, "lost")
    settle(relay, engine)
    restore()
    send(relay, engine, "new")
    settle(relay, engine)
    assert stream(redis_client)[3:] == [(2, "x"), (3, "y"), (4, "z"), (5, "lost"), (5, "new")]
    assert ([data for _, _, data in undone(engine)], undone(engine, "REPLACED")) == (["b", "c", "lost"], [])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_second_setback_that_loses_a_replacement_keeps_the_order(
    engine, make_relay, relay, lossy_failover, redis_client
):
    """The database forgets that z is to be sent again, and so lets "later" follow y."""
    send(relay, engine, "x", "y")
    application = make_relay(engine, STREAMS, worker=False)
    send(application, engine, "z")
    wait_until(lambda: statuses(engine).get("PUBLISHED") == 3)
    application.stop()
    restore = back_up(engine)
    relay._process.recovery.detector.run_once(lambda: True)
    assert undone(engine, "REPLACED") == [("room:A", 4, "z")]
    restore()
    send(relay, engine, "later")
    with mock.patch.object(type(relay._process.recovery.detector), "run_once", return_value=True):
        settle(relay, engine)
    assert stream(redis_client)[3:] == [(4, "z"), (2, "x"), (3, "y"), (5, "later")]
    wait_until(lambda: relay.run_once() == 0 and undone(engine))
    settle(relay, engine)
    assert stream(redis_client)[7:] == [(4, "z"), (5, "later")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_third_setback_that_keeps_half_of_the_list_keeps_the_order(
    engine, make_relay, relay, lossy_failover, redis_client
):
    """The list has z, but not the event that has overtaken its replacement."""
    detector = relay._process.recovery.detector
    send(relay, engine, "x", "y")
    application = make_relay(engine, STREAMS, worker=False)
    send(application, engine, "z")
    wait_until(lambda: statuses(engine).get("PUBLISHED") == 3)
    application.stop()
    restore = back_up(engine)
    detector.run_once()
    restore()
    send(relay, engine, "later")
    with mock.patch.object(type(detector), "run_once", return_value=True):
        settle(relay, engine)

    add = UndoneStore.add
    backups = []

    def back_up_after_the_first(store, found):
        add(store, found[:1])
        backups.append(back_up(engine))
        add(store, found)

    with mock.patch.object(UndoneStore, "add", back_up_after_the_first):
        detector.run_once()
    backups[0]()
    assert undone(engine, "REPLACED") == [("room:A", 4, "z")]
    detector.run_once()
    settle(relay, engine)
    assert stream(redis_client)[3:] == [(4, "z"), (2, "x"), (3, "y"), (5, "later"), (4, "z"), (5, "later")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_no_event_waits_for_a_replacement_that_was_replayed(engine, make_relay, relay, lossy_failover):
    send(relay, engine, "x", "y")
    application = make_relay(engine, STREAMS, worker=False)
    send(application, engine, "z")
    wait_until(lambda: statuses(engine).get("PUBLISHED") == 3)
    application.stop()
    relay._process.recovery.detector.run_once()
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER' WHERE sequence = 4")
    settle(relay, engine)
    send(relay, engine, "later")
    settle(relay, engine)
    relay.dead_letters.replay(DeadLetterFilter(channel="room:A"))
    settle(relay, engine)
    restore = back_up(engine)
    send(relay, engine, "lost", channel="room:B")
    settle(relay, engine)
    restore()
    send(relay, engine, "new", channel="room:B")
    settle(relay, engine)
    assert (len(undone(engine)), undone(engine, "REPLACED")) == (3, [("room:A", 4, "z")])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_with_a_reused_sequence_can_slip_in_too(engine, make_relay, relay, lossy_failover, redis_client):
    wait_until(lambda: relay.run_once() == 0 and len(undone(engine)) == 2)
    restore = back_up(engine)
    send(relay, engine, "lost")
    settle(relay, engine)
    restore()
    send(relay, engine, "x")
    send(make_relay(engine, STREAMS, worker=False), engine, "y")
    settle(relay, engine)
    assert stream(redis_client)[3:] == [(2, "lost"), (3, "y"), (2, "x"), (3, "y")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_that_is_recorded_again_with_its_id_is_no_duplicate(engine, relay, redis_client):
    settle(relay, engine)
    restore = back_up(engine)
    same = uuid.uuid4()
    send(relay, engine, "lost")
    send(relay, engine, "timer", event_id=same)
    send(relay, engine, "unordered", channel="room")
    settle(relay, engine)
    restore()
    send(relay, engine, "timer", event_id=same)
    settle(relay, engine)
    assert stream(redis_client)[3:] == [(1, "timer")]
    assert {data for _, _, data in undone(engine)} == {"lost", "timer", "unordered"}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_readers_are_told_if_an_event_is_recorded_again_just_as_it_was(engine, relay, redis_client):
    """A client that has loaded its state in between lacks the timer, and its position is behind the only entry."""
    send(relay, engine, "old news", channel="news:A")
    settle(relay, engine)
    restore = back_up(engine)
    timer = {"event_id": uuid.uuid4(), "occurred_at": datetime(2026, 1, 1, tzinfo=UTC)}
    send(relay, engine, "timer", **timer)
    settle(relay, engine)
    before = shard_epoch(redis_client), shard_epoch(redis_client, "news")
    restore()
    send(relay, engine, "timer", **timer)
    # The restore has taken a while.
    execute(engine, "UPDATE zzol_outbox_event SET created_at = created_at + INTERVAL 1 SECOND WHERE channel = 'room:A'")
    settle(relay, engine)
    assert (stream(redis_client), undone(engine)) == ([(1, "timer")], [])
    assert shard_epoch(redis_client) != before[0]
    assert shard_epoch(redis_client, "news") == before[1]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_row_that_seems_younger_than_its_entry_is_no_setback(engine, relay, redis_client):
    """The database's clock is ahead."""
    settle(relay, engine)
    before = shard_epoch(redis_client)
    send(relay, engine, "a")
    execute(engine, "UPDATE zzol_outbox_event SET created_at = created_at + INTERVAL 1 HOUR")
    relay._process.outbox.poller.run_once()
    assert stream(redis_client) == [(1, "a")]
    with mock.patch.object(type(relay._process.recovery.detector), "_may_be_other_database", return_value=True):
        settle(relay, engine)
    assert shard_epoch(redis_client) == before


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_copy_of_redis_does_not_take_an_event_for_its_undone_namesake(engine, make_relay, own_redis, own_client):
    relay = make_relay(engine, STREAMS, redis_url=own_redis.url, **BY_HAND)
    settle(relay, engine)
    restore = back_up(engine)
    same = uuid.uuid4()
    send(relay, engine, "lost")
    send(relay, engine, "timer", event_id=same)
    settle(relay, engine)
    own_client.save()
    restore()
    wait_until(lambda: relay.run_once() == 0 and len(undone(engine)) == 2)
    own_redis.kill()
    own_redis.start()
    send(relay, engine, "timer", event_id=same)
    settle(relay, engine)
    assert stream(own_client)[2:] == [(1, "timer")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_row_that_was_sent_after_the_backup_is_not_sent_twice(engine, relay, redis_client):
    settle(relay, engine)
    send(relay, engine, "a", "b")
    restore = back_up(engine)
    settle(relay, engine)
    let_time_pass(engine, redis_client, 3600)
    restore()
    send(relay, engine, "c")
    settle(relay, engine)
    assert (stream(redis_client), undone(engine)) == ([(1, "a"), (2, "b"), (3, "c")], [])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_restore_whose_entries_were_trimmed(engine, relay, lossy_failover, redis_client):
    before = shard_epoch(redis_client)
    redis_client.xtrim(KEY, maxlen=0, approximate=False)
    send(relay, engine, "x", "y", "z")
    settle(relay, engine)
    assert stream(redis_client)[-3:] == [(2, "x"), (3, "y"), (4, "z")]
    assert shard_epoch(redis_client) != before
    assert statuses(engine) == {"PUBLISHED": 5}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_with_block_no_event_dies_or_passes(engine, make_relay, redis_client):
    relay = make_relay(engine, STREAMS, on_dead_letter="block", **BY_HAND)
    send(relay, engine, "a")
    settle(relay, engine)
    restore = back_up(engine)
    send(relay, engine, "lost")
    relay.run_once()
    restore()
    send(relay, engine, *"vwxyz")
    settle(relay, engine)
    assert stream(redis_client)[2:] == list(enumerate("vwxyz", 2))
    assert undone(engine) == [("room:A", 2, "lost")]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("step", ["close", "undo", "open"])
def test_another_worker_finishes_what_one_has_begun(step, engine, make_relay, relay, lossy_failover, redis_client):
    real = getattr(SetbackShards, step)

    def die(*arguments):
        if step != "open":
            real(*arguments)
        raise BrokerUnavailableError("cut off")

    send(relay, engine, "x", "y", "z")
    with mock.patch.object(SetbackShards, step, die):
        relay.run_once()
    assert len(stream(redis_client)) == 3
    settle(make_relay(engine, STREAMS, **BY_HAND), engine)
    assert stream(redis_client)[3:] == [(2, "x"), (3, "y"), (4, "z")]
    assert undone(engine) == [("room:A", 2, "b"), ("room:A", 3, "c")]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("first", ["watch", "loss check"])
def test_redis_returns_with_a_copy_from_before_the_setback(first, engine, make_relay, own_redis, own_client):
    """The loss check comes first if Redis fails just behind the watch, or if ``reshard`` runs it."""
    relay = make_relay(engine, STREAMS, redis_url=own_redis.url, **BY_HAND)
    send(relay, engine, "a")
    settle(relay, engine)
    restore = back_up(engine)
    send(relay, engine, "b", "c")
    settle(relay, engine)
    own_client.save()
    restore()
    send(relay, engine, "x")
    settle(relay, engine)
    own_redis.kill()
    own_redis.start()
    if first == "loss check":
        operator = make_relay(engine, STREAMS, redis_url=own_redis.url, **BY_HAND)
        operator._process.recovery.loss_check.run_once(at_once=True)
    send(relay, engine, "y", "z")
    settle(relay, engine)
    assert stream(own_client)[3:] == [(2, "x"), (3, "y"), (4, "z")]
    assert len(undone(engine)) == 2
    assert column(engine, "SELECT lost_since FROM zzol_relay_shard WHERE lost_since IS NOT NULL") == []


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("application_is", ["running", "new", "cut off while it tells the shard"])
def test_no_event_slips_in_behind_an_undone_one_that_a_copy_of_redis_brings_back(
    application_is, engine, make_relay, own_redis, own_client
):
    """In the copy, the channel ends with the undone 2. The new 3 comes before the worker sees the copy."""
    worker = make_relay(engine, STREAMS, redis_url=own_redis.url, **BY_HAND)
    send(worker, engine, "a")
    settle(worker, engine)
    restore = back_up(engine)
    send(worker, engine, "b")
    settle(worker, engine)
    own_client.save()
    restore()
    send(worker, engine, "x")
    settle(worker, engine)
    application = make_relay(engine, STREAMS, redis_url=own_redis.url, worker=False, start=application_is != "new")
    if application_is.startswith("cut off"):
        shards = application._process.deployment._setback_shards
        shards.open = mock.Mock(side_effect=BrokerUnavailableError("cut off"))
    own_redis.kill()
    own_redis.start()
    if application_is == "new":
        application.start()
    wait_until(lambda: not application._process.outbox.circuit.is_open)
    application._process.deployment.learn()
    send(application, engine, "y")
    application.stop()
    make_due(engine)
    settle(worker, engine)
    assert stream(own_client) == [(1, "a"), (2, "b"), (2, "x"), (3, "y")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_sender_tells_no_shard_of_another_prefix_of_its_setback(engine, relay, lossy_failover, redis_client):
    settle(relay, engine)
    foreign = "production:{room:0}"
    relay._process.deployment.publisher.refresh_epochs([foreign])
    assert relay._process.deployment.publisher.epoch(foreign)
    assert redis_client.hexists(f"{KEY}:shard", "setback")
    assert not redis_client.hexists(f"{foreign}:shard", "setback")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_backup_from_before_a_change_of_shards(engine, relay, redis_client):
    send(relay, engine, "a")
    settle(relay, engine)
    restore = back_up(engine)
    send(relay, engine, "before the change")
    settle(relay, engine)
    relay.reshard("room", 2)
    send(relay, engine, "after it")
    settle(relay, engine)
    restore()
    send(relay, engine, "x")
    settle(relay, engine)
    assert sorted(data for _, _, data in undone(engine)) == ["after it", "before the change"]
    assert stream(redis_client)[-1] == (2, "x")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_backup_that_names_entries_from_before_a_change_of_shards(engine, make_relay, redis_client, monkeypatch):
    # The ids that are ahead stand for entries from one millisecond, and not for a clock that is wrong.
    monkeypatch.setattr("zzol_relay.reshard.resharding.Resharding._require_clock_past_entries", lambda *_: None)
    relay = make_relay(engine, [Stream(name="room", shards=4)], **BY_HAND)
    keys = stream_keys("zzol", "room", 4)
    channels = [f"room:{number}" for number in range(16)]
    settle(relay, engine)
    # Entries of all shards get the same ids, so the change has to raise some.
    ahead = f"{(redis_client.time()[0] + 30) * 1000}-0"
    for key in keys:
        redis_client.xadd(key, {"type": "other"}, id=ahead)
        redis_client.xdel(key, ahead)

    def send_to_all(data):
        with relay.begin(engine) as connection:
            relay.record_all(connection, [Event(channel, "t", data) for channel in channels])
        settle(relay, engine)

    send_to_all("a")
    restore = back_up(engine)
    relay.reshard("room", 2)
    settle(relay, engine)
    restore()
    send_to_all("b")
    for channel in channels:
        found = redis_client.xrange(key_among(keys, channel))
        assert [fields["data"] for _, fields in found if fields["subject"] == channel] == ['"a"', '"b"']


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_deleted_counter_concerns_only_its_stream(engine, relay, epoch, redis_client):
    send(relay, engine, "a", "b", channel="news:A")
    first = epoch()
    before = shard_epoch(redis_client, "news")
    redis_client.xtrim("zzol:{news:0}", maxlen=0, approximate=False)
    execute(engine, "DELETE FROM zzol_outbox_event")
    execute(engine, "DELETE FROM zzol_outbox_channel")
    send(relay, engine, "x", channel="news:A")
    assert epoch() == first
    assert stream(redis_client, "news")[-1] == (1, "x")
    assert shard_epoch(redis_client, "news") != before


@pytest.mark.extended
@ON_ONE_DATABASE
def test_another_fault_is_no_setback(engine, relay, epoch, redis_client):
    record(relay, engine, count=3)
    first = epoch()
    redis_client.flushall()
    assert epoch() == first
    record(relay, engine, count=2)
    relay.run_once()
    execute(engine, "DELETE FROM zzol_outbox_event WHERE sequence <= 4")
    assert (epoch(), undone(engine)) == (first, [])


@pytest.mark.extended
def test_a_restart_that_loses_nothing_resets_nobody(engine, relay, epoch, redis_client, database_server, database):
    record(relay, engine, count=2)
    before = epoch(), shard_epoch(redis_client)
    restart(database_server, relay)
    database.dispose()
    record(relay, engine)
    assert (epoch(), shard_epoch(redis_client)) == before
    assert len({fields["zzolorigin"] for _, fields in redis_client.xrange(KEY)}) == 2


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("redis_is", ["empty", pytest.param("older than the backup", marks=pytest.mark.release)])
def test_a_restore_that_redis_cannot_show_ends_the_durable_epoch_once(
    redis_is, engine, relay, epoch, redis_client, database_server, database
):
    epoch()
    old_keys = {} if redis_is == "empty" else {"zzol:origins": redis_client.get("zzol:origins")}
    record(relay, engine, count=2)
    first = epoch()
    restore = back_up(engine)
    record(relay, engine, count=3)
    epoch()
    restore()
    restart(database_server, relay)
    database.dispose()
    redis_client.flushall()
    for key, value in old_keys.items():
        redis_client.set(key, value)

    second = epoch()
    assert second != first
    record(relay, engine)
    assert epoch() == second
    assert relay.dead_letters.audit() == [], "a reported restore would let a copy take over"
    redis_client.flushall()
    assert epoch() == second, "Redis alone has no effect on the epoch"


@pytest.mark.extended
@pytest.mark.regular
@ON_ONE_DATABASE
def test_the_command_for_a_redis_that_has_lost_the_evidence(engine, relay, epoch, redis_client, database_url):
    record(relay, engine, count=2)
    first = epoch()
    restore = back_up(engine)
    record(relay, engine, count=3)
    epoch()
    restore()
    redis_client.flushall()
    answer = run_cli("database-restored", "--by", "ann", ZZOL_DATABASE_URL=database_url)
    assert (answer.code, answer.out) == (0, "the stream room has a new epoch\n")
    record(relay, engine, count=2)
    assert epoch() != first
    assert [each.sequence for each in entries(redis_client, "room")] == [1, 2, 3, 4]
    assert statuses(engine) == {"PUBLISHED": 4}
    (entry,) = relay.dead_letters.audit()
    assert (entry.actor, entry.action, entry.detail) == ("ann", "database-restored", {"streams": ["room"]})
    assert column(engine, "SELECT durable_epoch FROM zzol_relay_stream WHERE name = 'news'") == [None]


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_tables_that_are_made_anew_under_a_running_relay(engine, make_relay, redis_client):
    relay = make_relay(engine, [Stream(name="room", shards=2)])
    async with serving(relay) as served:
        connected, away = await served.peer("A"), await served.peer("A")
        send(relay, engine, "a", "b")
        await away.has("a", "b")
        await away.cut()
        wait_until(lambda: redis_client.get("zzol:origins"))

        TABLES.metadata.drop_all(engine)
        TABLES.metadata.create_all(engine)
        assert "unsubscribe" in await connected.push()
        back = await served.peer(like=away)
        assert not (await back.subscribe_retrying()).get("recovered")
        send(relay, engine, "x", "y", "z")
        await back.has("x", "y", "z")
    await until(lambda: column(engine, "SELECT shards FROM zzol_relay_stream") == [2])
    assert ("DEAD_LETTER" in statuses(engine), undone(engine)) == (False, [])


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_subscriptions_are_told_and_get_the_new_events_as_news(engine, make_relay, heard):
    relay = make_relay(engine, [Stream(name="room")])
    losses = []
    async with relay.subscribe("room", heard, on_loss=losses.append):
        send(relay, engine, 1)
        await until(lambda: statuses(engine) == {"PUBLISHED": 1})
        restore = back_up(engine)
        send(relay, engine, 2)
        await heard.wait(2)
        restore()
        send(relay, engine, 3, 4)
        assert await heard.wait(4) == [1, 2, 3, 4]
    assert [loss.reason for loss in losses] == ["the database went back, and may have undone events that were sent"]
    assert not any(entry.replayed for entry in heard.entries)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("lost_shards", [1, 3])
async def test_a_subscription_is_told_of_a_lost_change_of_shards(lost_shards, engine, make_relay, heard):
    streams = [Stream(name="room", shards=2)]
    relay = make_relay(engine, streams, **BY_HAND)
    settle(relay, engine)
    restore = back_up(engine)
    relay.reshard("room", lost_shards)
    settle(relay, engine)
    keys = stream_keys("zzol", "room", lost_shards)
    losses = []
    async with relay.subscribe("room", heard, on_loss=losses.append):
        restore()
        relay._process.deployment.refresh()
        await until(lambda: len(losses) == lost_shards)
    assert sorted(loss.stream_key for loss in losses) == list(keys)


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_subscription_gets_an_event_once_if_it_is_resent_to_its_old_shard(
    engine, make_relay, heard, redis_client
):
    """The backup says that the event is unsent, and the shard that has deduplicated it is out of use."""
    relay = make_relay(engine, [Stream(name="room")], **BY_HAND)
    keys = stream_keys("zzol", "room", 2)
    channel = next(f"room:{n}" for n in range(99) if key_among(keys, f"room:{n}") == keys[1])
    settle(relay, engine)
    send(relay, engine, 1, channel=channel)
    restore = back_up(engine)
    async with relay.subscribe("room", heard) as subscription:
        settle(relay, engine)
        await heard.wait(1)
        await asyncio.to_thread(relay.reshard, "room", 2)
        await until(lambda: subscription.epoch(KEY) == shard_epoch(redis_client))
        restore()
        send(relay, engine, 2, channel=channel)
        settle(relay, engine)
        await until(lambda: 2 in heard.numbers)
    assert (stream(redis_client), heard.numbers) == ([(1, 1), (2, 2)], [1, 2])


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_subscription_gets_the_events_of_a_sender_that_still_uses_the_lost_shards(
    engine, make_relay, heard, redis_client
):
    relay = make_relay(engine, [Stream(name="room", shards=2)], heartbeat_interval=3, **BY_HAND)
    settle(relay, engine)
    restore = back_up(engine)
    relay.reshard("room", 3)
    settle(relay, engine)
    *_, dropped = stream_keys("zzol", "room", 3)

    def send_late(loss):
        if loss.stream_key == dropped:
            redis_client.xadd(dropped, {"subject": "room:A", "type": "t", "data": "7"})

    async with relay.subscribe("room", heard, on_loss=send_late) as subscription:
        restore()
        relay._process.deployment.refresh()
        assert await heard.wait(1) == [7]
        await until(lambda: dropped not in subscription.epochs)


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_subscription_gets_an_event_that_is_recorded_again_with_its_id(engine, make_relay, heard):
    relay = make_relay(engine, [Stream(name="room")])
    same = uuid.uuid4()
    async with relay.subscribe("room", heard):
        send(relay, engine, 1)
        await until(lambda: statuses(engine) == {"PUBLISHED": 1})
        restore = back_up(engine)
        send(relay, engine, 7, event_id=same)
        await heard.wait(2)
        restore()
        send(relay, engine, 2, 3)
        send(relay, engine, 7, event_id=same)
        send(relay, engine, 9)
        await until(lambda: heard.entries[-1].json() == 9)
    assert heard.numbers == [1, 7, 2, 3, 7, 9]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_run_once_does_not_read_its_own_entries_again(engine, relay, redis_client, monkeypatch):
    publish_due = relay._process.outbox.publish_due

    def publish_and_let_the_clock_advance():
        # A scan includes the watermark's own millisecond, because more entries may have been added in it.
        published = publish_due()
        published_at = redis_milliseconds()
        wait_until(lambda: redis_milliseconds() > published_at)
        return published

    def redis_milliseconds():
        seconds, microseconds = redis_client.time()
        return seconds * 1000 + microseconds // 1000

    monkeypatch.setattr(relay._process.outbox, "publish_due", publish_and_let_the_clock_advance)
    settle(relay, engine)
    send(relay, engine, "a", "b")
    assert relay.run_once() == 2
    with mock.patch.object(UndoneStore, "classify", autospec=True, return_value=[]) as classify:
        relay.run_once()
    classify.assert_not_called()


@ON_ONE_DATABASE
class TestTwoDeployments:
    @pytest.fixture
    def other(self, database_server):
        engine = create_engine(database_server.create_database("staging"))
        yield engine
        engine.dispose()
        database_server.drop_database("staging")

    @pytest.fixture
    def copy(self, engine, relay, other, make_relay):
        """A relay on a copy of the database. Production has sent one more event since, and is down."""
        send(relay, engine, "a")
        settle(relay, engine)
        dumps.restore(other.url.render_as_string(False), dumps.dump(engine.url.render_as_string(False)))
        send(relay, engine, "b")
        settle(relay, engine)
        copy = make_relay(other, STREAMS, poller_lease=0.001, **BY_HAND)
        yield copy
        copy.stop()

    @pytest.mark.extended
    def test_a_copy_takes_nothing_from_a_production_that_is_down(self, engine, relay, epoch, other, copy, redis_client):
        before = epoch(), shard_epoch(redis_client)
        send(copy, other, "of the copy")
        send(copy, other, "elsewhere", channel="room:B")
        for _ in range(3):
            copy.run_once()
        assert statuses(other) == {"PUBLISHED": 2, "PENDING": 1}
        facts = mock.Mock(heartbeats=[copy._process.recovery.report(Heartbeat())], backlog=mock.Mock(undone_events=0))
        (finding,) = check_lossy_failovers(facts)
        assert (finding.level, "zzol-relay database-restored" in finding.problem) == ("critical", True)

        send(relay, engine, "c")
        assert (epoch(), shard_epoch(redis_client)) == before
        settle(copy, other)
        assert "another deployment" in copy.dead_letters.list(DeadLetterFilter())[0].last_error
        assert (epoch(), shard_epoch(redis_client)) == before
        assert [data for _, data in stream(redis_client)] == ["a", "b", "elsewhere", "c"]
        assert undone(engine) == undone(other) == []

    @pytest.fixture
    def older_copy(self, engine, relay, other, make_relay, database_server):
        """A relay on a copy from before the last restart of production, which has sent one more event since."""
        send(relay, engine, "a")
        settle(relay, engine)
        dumps.restore(other.url.render_as_string(False), dumps.dump(engine.url.render_as_string(False)))
        restart(database_server, relay)
        other.dispose()
        send(relay, engine, "b")
        settle(relay, engine)
        copy = make_relay(other, STREAMS, poller_lease=0.001, **BY_HAND)
        yield copy
        copy.stop()

    @pytest.mark.extended
    def test_a_copy_from_before_a_restart_of_production(self, other, older_copy, redis_client):
        send(older_copy, other, "x")
        for _ in range(3):
            older_copy.run_once()
            make_due(other)
        assert statuses(other) == {"PUBLISHED": 1, "PENDING": 1}

        assert run_cli("database-restored", ZZOL_DATABASE_URL=other.url.render_as_string(False)).code == 0
        settle(older_copy, other)
        assert (stream(redis_client)[-1], undone(other)) == ((2, "x"), [("room:A", 2, "b")])

    @pytest.mark.extended
    def test_an_operator_says_that_the_copy_replaces_it(self, other, copy, redis_client):
        send(copy, other, "x")
        copy.run_once()
        assert run_cli("database-restored", ZZOL_DATABASE_URL=other.url.render_as_string(False)).code == 0
        settle(copy, other)
        assert (stream(redis_client)[-1], undone(other)) == ((2, "x"), [("room:A", 2, "b")])

    @pytest.mark.extended
    def test_a_service_that_shares_the_stream_is_left_alone(self, engine, relay, other, make_relay, redis_client):
        TABLES.metadata.create_all(other)
        billing = make_relay(other, STREAMS, source="billing", **BY_HAND)
        settle(relay, engine)
        restore = back_up(engine)
        send(relay, engine, "lost")
        send(billing, other, "theirs", channel="room:B")
        for each, its_engine in ((relay, engine), (billing, other)):
            settle(each, its_engine)
        restore()
        send(relay, engine, "x")
        send(billing, other, "theirs too", channel="room:B")
        for each, its_engine in ((relay, engine), (billing, other)):
            settle(each, its_engine)
        billing.stop()
        assert stream(redis_client)[2:] == [(1, "x"), (2, "theirs too")]
        assert (undone(engine), undone(other)) == ([("room:A", 1, "lost")], [])

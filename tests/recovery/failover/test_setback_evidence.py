"""What shows that the database has lost commits, what does not, and whose shards a setback may touch."""

from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import create_engine

from loadtest.harness import dumps
from tests.recovery.failover.steps import BY_HAND, STREAMS, restart, send, settle, shard_epoch, stream
from tests.support.backups import back_up, undone
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute, let_time_pass, make_due
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, Stream
from zzol_relay.consumers.sql.bookmarks import BookmarkStore
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.telemetry import DataLossDetected

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def worker(engine, make_relay):
    """Has had its first round, and does nothing unless the test asks."""
    relay = make_relay(engine, STREAMS, **BY_HAND)
    settle(relay, engine)
    return relay


@pytest.fixture
def send_without_worker(engine, make_relay):
    def run_application(channel, count):
        application = make_relay(engine, STREAMS, worker=False)
        send(application, engine, *range(count), channel=channel)
        wait_until(lambda: statuses(engine).keys() == {"PUBLISHED"})
        application.stop()

    return run_application


def data_of_undone(engine):
    return [data for _, _, data in undone(engine)]


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["room", "room:A"])
def test_rows_that_an_operator_has_deleted_are_not_undone(channel, engine, worker, send_without_worker, redis_client):
    send_without_worker(channel, 10)
    before = shard_epoch(redis_client)
    execute(engine, "DELETE FROM zzol_outbox_event")
    execute(engine, "DELETE FROM zzol_outbox_channel")
    settle(worker, engine)
    assert (undone(engine), shard_epoch(redis_client)) == ([], before)


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["room", "room:A"])
def test_rows_that_a_restore_has_lost_are_undone(channel, engine, worker, make_relay, send_without_worker):
    restore = back_up(engine)
    send_without_worker(channel, 10)
    restore()
    application = make_relay(engine, STREAMS, worker=False)
    send(application, engine, "new", channel="news")
    # It must not count past the evidence.
    application.stop()
    settle(worker, engine)
    assert data_of_undone(engine) == list(range(10))


@pytest.mark.extended
def test_a_restart_and_a_restore_while_no_worker_runs(
    engine, worker, make_relay, send_without_worker, database_server, redis_client
):
    restore = back_up(engine)
    restart(database_server, worker)
    engine.dispose()
    send_without_worker("room:A", 10)
    restart(database_server, worker)
    engine.dispose()
    restore()
    settle(make_relay(engine, STREAMS, poller_lease=0.001, **BY_HAND), engine)
    assert data_of_undone(engine) == list(range(10))


@pytest.mark.extended
def test_an_event_that_was_sent_and_never_marked_is_no_setback(engine, worker, redis_client):
    """Its sender has died, and Redis has forgotten its id. Later events have kept the channel's last sequence alive."""
    send(worker, engine, "a", "b")
    settle(worker, engine)
    before = shard_epoch(redis_client)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = '' WHERE sequence = 1")
    redis_client.delete(*redis_client.keys(f"{KEY}:seen:*"))
    settle(worker, engine)
    assert (stream(redis_client), shard_epoch(redis_client)) == ([(1, "a"), (2, "b")], before)


@pytest.mark.extended
def test_redis_is_not_told_to_remember_an_entry_that_it_has_just_lost(engine, worker, redis_client, monkeypatch):
    """The worker reads the entry of a row that is not marked. Then Redis is emptied."""
    send(worker, engine, "a", "b")
    settle(worker, engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = '' WHERE sequence = 1")
    redis_client.delete(*redis_client.keys(f"{KEY}:seen:*"))
    restore_dedup_keys = SetbackShards.restore_dedup_keys
    flushes = [redis_client.flushall]

    def after_a_flush(*arguments):
        if flushes:
            flushes.pop()()
        restore_dedup_keys(*arguments)

    monkeypatch.setattr(SetbackShards, "restore_dedup_keys", after_a_flush)
    settle(worker, engine)
    worker.run_once()
    settle(worker, engine)
    assert not flushes
    assert worker.republish.loss() is None
    assert stream(redis_client) == [(1, "a"), (2, "b")]


@pytest.mark.extended
@pytest.mark.parametrize("stream_retention", [0, 1, 86400])
@pytest.mark.parametrize(("sequence_ttl", "retention"), [(60, 60), (86400, 60), (60, 86400)])
def test_no_combination_of_retentions_looks_like_a_fault(
    stream_retention, sequence_ttl, retention, engine, make_relay, redis_client
):
    """Rows, entries and memories end in each possible order, while no worker runs."""
    streams = [Stream(name="room", retention=f"{stream_retention}s")]
    times = {"dedup_window": 60, "claim_lease": 20, "poller_delay": 20, "sequence_ttl": sequence_ttl}
    times["retention"] = f"{retention}s"
    worker = make_relay(engine, streams, **times, **BY_HAND)
    settle(worker, engine)
    before = shard_epoch(redis_client)
    application = make_relay(engine, streams, worker=False, **times)
    for channel in ("room", "room:A"):
        send(application, engine, 1, 2, channel=channel)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 4})
    application.stop()

    let_time_pass(engine, redis_client, 3600)
    if stream_retention == 1:
        redis_client.xtrim(KEY, maxlen=0, approximate=False)
    make_relay(engine, streams, **times, **BY_HAND).cleanup()
    assert bool(statuses(engine)) == (max(retention, stream_retention) > 3600)
    send(worker, engine, 3)
    settle(worker, engine)
    assert stream(redis_client)[-1] == (3, 3)
    assert (undone(engine), shard_epoch(redis_client), worker.facts.of(DataLossDetected)) == ([], before, [])


@pytest.mark.extended
def test_undone_events_are_listed_in_the_order_of_time(engine, make_relay):
    relay = make_relay(engine, [Stream(name="room", shards=4), Stream(name="news")], **BY_HAND)
    settle(relay, engine)
    restore = back_up(engine)
    channels = ["room:B", "news:A", "room:A", "room", "room:C", "room:D", "news:A", "room:B", "room:E", "room:A"]
    began = datetime.now(UTC)
    for number, channel in enumerate(channels):
        send(relay, engine, number, channel=channel, occurred_at=began + timedelta(seconds=number))
    # The clock of this process is behind.
    send(relay, engine, 10, channel="room:A", occurred_at=began - timedelta(hours=1))
    settle(relay, engine)
    restore()
    settle(relay, engine)
    assert [int(event.payload) for event in relay.undone_events.list()] == list(range(11))


class TestACopyWithItsOwnPrefix:
    @pytest.fixture
    def other(self, database_server):
        engine = create_engine(database_server.create_database("staging"))
        yield engine
        engine.dispose()
        database_server.drop_database("staging")

    @pytest.fixture
    def staging(self, engine, worker, other, make_relay, redis_client):
        """The dump has b as a waiting row. Production has sent b and c since, and Redis has forgotten their ids."""
        redis_client.xgroup_create(KEY, "gone", "0", mkstream=True)
        send(worker, engine, "a")
        settle(worker, engine)
        send(worker, engine, "b")
        copy(engine, other)
        send(worker, engine, "c")
        settle(worker, engine)
        redis_client.delete(*redis_client.keys(f"{KEY}:seen:*"))
        relay = make_relay(other, STREAMS, key_prefix="staging", **BY_HAND)
        yield relay
        relay.stop()

    @pytest.mark.extended
    @pytest.mark.parametrize("production_is_known", [True, False])
    def test_a_waiting_row_leaves_production_alone(self, production_is_known, other, staging, redis_client):
        if not production_is_known:
            redis_client.delete("zzol:origins")
        before = shard_epoch(redis_client), stream(redis_client)
        settle(staging, other)
        assert (shard_epoch(redis_client), stream(redis_client)) == before
        (dead,) = staging.dead_letters.list(DeadLetterFilter())
        assert "key_prefix" in dead.last_error

    @pytest.mark.extended
    def test_the_copy_repairs_nothing_for_production(self, other, staging, redis_client):
        redis_client.delete(KEY, f"{KEY}:last:room:A")
        settle(staging, other)
        assert not redis_client.exists(KEY)
        assert column(other, "SELECT status FROM zzol_outbox_event ORDER BY id") == ["PUBLISHED", "DEAD_LETTER"]

    @pytest.mark.extended
    def test_republish_leaves_production_alone(self, staging, redis_client):
        redis_client.xtrim(KEY, maxlen=1, approximate=False)
        before = shard_epoch(redis_client), stream(redis_client)
        done = staging.republish(datetime.now(UTC) - timedelta(hours=1), include_trimmed=True)
        assert (shard_epoch(redis_client), stream(redis_client)) == before
        assert (done.examined, done.unknown) == (1, 1)

    @pytest.mark.extended
    def test_status_does_not_advise_to_destroy_the_groups_of_production(self, other, staging, redis_client):
        """The dump knows the consumer, and the copy does not run it. In production, it is down."""
        staging.run_once()
        BookmarkStore(staging._process.database, "billing").save(KEY, "0-0", lambda saved: True, ())
        redis_client.delete(KEY)
        redis_client.xadd(KEY, {"data": "1"}, id=f"{(redis_client.time()[0] - 600) * 1000}-0")
        redis_client.xgroup_create(KEY, "billing", "0")
        assert [each for each in staging.diagnose() if each.name.endswith(":billing")] == []

    @pytest.mark.extended
    def test_a_database_that_catches_up_stops_waiting(self, engine, worker, other, make_relay):
        """As the new primary of a replication group does, which takes writes before it has applied all commits."""
        copy(engine, other)
        send(worker, engine, "a")
        settle(worker, engine)
        follower = make_relay(other, STREAMS, **BY_HAND)
        follower.run_once()
        assert "older copy" in follower._process.recovery.detector.problem
        copy(engine, other)
        follower.run_once()
        assert (follower._process.recovery.detector.problem, undone(other)) == ("", [])
        follower.stop()


def copy(source, target):
    dumps.restore(target.url.render_as_string(False), dumps.dump(source.url.render_as_string(False)))


@pytest.mark.extended
def test_a_row_from_before_a_change_of_the_prefix_goes_to_its_old_key(engine, worker, make_relay, redis_client):
    send(worker, engine, "a")
    make_due(engine)
    settle(make_relay(engine, STREAMS, key_prefix="new", **BY_HAND), engine)
    assert stream(redis_client) == [(1, "a")]


@pytest.mark.extended
def test_republish_sends_a_row_from_before_a_change_of_the_prefix(engine, worker, make_relay, redis_client):
    send(worker, engine, "a")
    settle(worker, engine)
    redis_client.delete(KEY, *redis_client.keys(f"{KEY}:seen:*"))
    renamed = make_relay(engine, STREAMS, key_prefix="new", **BY_HAND)
    renamed.republish(datetime.now(UTC) - timedelta(hours=1), include_trimmed=True)
    assert stream(redis_client) == [(1, "a")]

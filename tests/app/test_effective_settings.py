"""Processes with different settings beside each other: the value that loses nothing holds."""

import pytest

from tests.app.trimming import OLD_ENTRIES, PLAIN, add_old_entries, publish_for_a_while, trimmed_after
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute, make_dead, record
from tests.support.rows import add_published
from tests.support.streams import statuses, values
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, Relay, Settings, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.effective_settings.sql import read_effective_settings

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

DAY = 86400.0


@pytest.fixture
def start(engine, make_relay):
    """Starts a relay, and waits for its first heartbeat."""

    def start(*streams, **settings):
        relay = make_relay(engine, streams, **{"heartbeat_interval": 0.1, "name": "app"} | settings)
        relay.beat()
        return relay

    return start


@pytest.fixture
def stored(database):
    return lambda: read_effective_settings(database, Settings()).stored


def pass_ten_minutes(engine):
    execute(engine, "UPDATE zzol_relay_instance SET started_at = started_at - INTERVAL 10 MINUTE")


def expire_pending_values(engine):
    execute(engine, "UPDATE zzol_relay_duty SET last_run_at = '2020-01-01' WHERE name = 'pending-settings'")


@pytest.mark.extended
@pytest.mark.parametrize("stream", [Stream(name="room", groups=True), Stream(name="room", retention=0)])
def test_a_script_does_not_make_the_application_trim(start, engine, redis_client, stream):
    add_old_entries(redis_client)
    app = start(stream, heartbeat_interval=60)
    script = start(PLAIN)
    record(script, engine)
    publish_for_a_while(script)
    script.stop()
    record(app, engine)
    assert redis_client.xlen(KEY) == OLD_ENTRIES + 112
    assert column(engine, "SELECT has_groups OR retention_ms = 0 FROM zzol_relay_stream") == [1]


@pytest.mark.extended
def test_direct_events_of_a_relay_without_a_database_follow_the_deployment(start, make_relay, redis_client):
    add_old_entries(redis_client)
    app = start(Stream(name="room", retention=0))
    script = make_relay("mysql+pymysql://nobody@127.0.0.1:1/none", [PLAIN], start=False)
    script.ping_redis()
    publish_for_a_while(script)
    assert redis_client.xlen(KEY) == OLD_ENTRIES + 110
    app.stop()
    start(Stream(name="room", retention="10m"))
    publish_for_a_while(script)
    assert redis_client.xrange(KEY, max=f"{OLD_ENTRIES}-0") == []


@pytest.mark.extended
def test_a_program_with_a_wrong_database_trims_nothing_while_the_deployment_is_unavailable(
    start, make_relay, redis_client, tmp_path
):
    add_old_entries(redis_client)
    start(Stream(name="room", retention=0)).stop()
    # That note ends an hour after the last process.
    redis_client.delete("zzol:deployments")

    stray = make_relay(f"sqlite:///{tmp_path}/empty.db", [Stream(name="room", retention="5s")], worker=False)
    process_of(stray)._heartbeat()
    publish_for_a_while(stray)

    assert redis_client.xlen(KEY) == OLD_ENTRIES + 110


@pytest.mark.extended
def test_numbers_may_be_subclasses_of_float(engine, redis_server, stored, request):
    class FromYaml(float):
        pass

    settings = Settings(redis_url=redis_server.url, retention=FromYaml(2 * DAY), heartbeat_interval=FromYaml(5))
    relay = Relay(engine, [Stream(name="room", retention=FromYaml(60))], settings=settings)
    request.addfinalizer(relay.stop)
    process = process_of(relay)
    process.beat()
    pass_ten_minutes(engine)
    process.deployment.settings_sync.sync(with_redis=False)
    assert stored() == {"retention": 2 * DAY, "streams.room.retention": 60, "streams.room.groups": False}


@pytest.mark.extended
def test_a_group_holds_entries_until_it_has_handled_them_or_is_removed(start, engine, redis_client):
    add_old_entries(redis_client)
    redis_client.xgroup_create(KEY, "mail", "0")
    app = start(PLAIN)
    record(app, engine)
    publish_for_a_while(app)
    assert redis_client.xlen(KEY) == OLD_ENTRIES + 111
    redis_client.xgroup_setid(KEY, "mail", "200-0")
    wait_until(lambda: redis_client.xlen(KEY) == OLD_ENTRIES + 111 - 200)
    redis_client.xgroup_destroy(KEY, "mail")
    wait_until(lambda: trimmed_after(redis_client) == "600000")


@pytest.mark.extended
def test_a_relay_without_a_database_trims_behind_a_group(make_relay, redis_client):
    add_old_entries(redis_client)
    redis_client.xgroup_create(KEY, "mail", "150-0")
    redis_client.xreadgroup("mail", "one", {KEY: ">"})
    publish_for_a_while(make_relay("mysql+pymysql://nobody@127.0.0.1:1/none", [PLAIN], start=False))
    assert redis_client.xrange(KEY, count=1)[0][0] == "101-0"


@pytest.mark.extended
def test_a_user_without_consumers_need_not_see_groups(start, redis_client, redis_server):
    redis_client.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-xinfo|groups")
    url = redis_server.url.replace("//", "//app:secret@")
    add_old_entries(redis_client)
    start(Stream(name="room", retention=0), redis_url=url).stop()
    publish_for_a_while(start(Stream(name="room", retention="5s"), redis_url=url))
    assert redis_client.xlen(KEY) == 110


@pytest.mark.extended
def test_a_plain_worker_does_not_undo_a_raise(start, stored, worker, engine, redis_client):
    app = start(Stream(name="room", retention="1m"))
    pass_ten_minutes(engine)
    wait_until(stored)
    app.stop()
    start(Stream(name="room", retention="1h", groups=True)).stop()
    worker.run_once()
    worker.run_once()
    assert trimmed_after(redis_client) == "0"
    assert column(engine, "SELECT retention_ms FROM zzol_relay_stream") == [3600000]


@pytest.mark.extended
@pytest.mark.parametrize(("retention", "while_it_runs"), [("5s", "3600000"), (0, "0")])
def test_a_script_leaves_nothing_behind(start, stored, engine, redis_client, retention, while_it_runs):
    app = start(Stream(name="room", retention="1h"))
    start(name="worker")
    pass_ten_minutes(engine)
    wait_until(lambda: stored().get("streams.room.retention") == 3600)
    app.stop()
    script = start(Stream(name="room", retention=retention), retention="1h", name="script")
    wait_until(lambda: trimmed_after(redis_client) == while_it_runs)
    script.stop()
    if not retention:
        # A plain worker only raises a retention.
        start(PLAIN)
        assert trimmed_after(redis_client) == "0"
        expire_pending_values(engine)
    wait_until(lambda: trimmed_after(redis_client) == "3600000")
    assert stored() == {"streams.room.retention": 3600, "streams.room.groups": False}


@pytest.mark.extended
def test_a_late_write_of_a_slow_process_does_not_bring_an_expired_retention_back(start, engine, redis_client):
    start(Stream(name="room", retention=0), heartbeat_interval=60).stop()
    app = process_of(start(PLAIN, heartbeat_interval=60)).deployment.settings_sync
    expire_pending_values(engine)
    app.sync(with_redis=True)
    assert trimmed_after(redis_client) == "600000"

    # The slow process read the database before the retention expired.
    redis_client.hset(f"{KEY}:shard", "retention_ms", "0")
    start(name="worker")
    app.sync(with_redis=True)

    assert trimmed_after(redis_client) == "600000"


def test_a_retention_is_raised_lowered_and_left_out(start, stored, engine, redis_client):
    before = 0
    for retention, expected in (("1h", 3600), ("2h", 7200), ("30m", 1800), (None, 1800), ("10m", 600)):
        app = start(PLAIN if retention is None else Stream(name="room", retention=retention))
        assert trimmed_after(redis_client) == f"{max(before, expected)}000"
        pass_ten_minutes(engine)
        wait_until(lambda expected=expected: stored().get("streams.room.retention") == expected)
        wait_until(lambda expected=expected: trimmed_after(redis_client) == f"{expected}000")
        app.stop()
        before = expected


@pytest.mark.extended
def test_a_plain_worker_blocks_as_the_application_says(start, worker, producer, engine, redis_client):
    worker.run_once()
    start(PLAIN, on_dead_letter="block", worker=False, mode="polling")
    first, *_ = record(producer, engine, count=3)
    make_dead(engine, "sequence = 1")
    assert worker.run_once() == 0
    worker.dead_letters.replay([first.event_id])
    wait_until(lambda: worker.run_once() is not None and statuses(engine) == {"PUBLISHED": 3})
    assert [fields.get("replay") for _, fields in redis_client.xrange(KEY)] == [None] * 3


@pytest.mark.extended
def test_a_worker_asks_again_when_it_has_made_a_dead_letter(start, producer, engine, redis_client):
    worker = start(name="worker", heartbeat_interval=60, max_attempts=1)
    start(PLAIN, on_dead_letter="block", worker=False, mode="polling")
    with producer.begin(engine) as connection:
        poisoned = producer.record(connection, "room:A", "first")
        redis_client.lpush(f"{KEY}:seen:{poisoned.event_id}", "of the wrong type")
        producer.record(connection, "room:A", "second")
    wait_until(lambda: process_of(worker).outbox.claims.on_dead_letter == "block")
    assert values(redis_client) == []


@pytest.mark.extended
def test_the_cleanup_keeps_what_the_application_keeps(start, stored, make_worker, engine, database_url, caplog):
    app = start(PLAIN, retention="30d", worker=False)
    add_published(engine, "room", 3, hours=48)
    add_published(engine, "chat", 2, hours=31 * 24)
    assert run_cli("cleanup", ZZOL_DATABASE_URL=database_url).out == "deleted 2\n"
    pass_ten_minutes(engine)
    wait_until(lambda: "retention" in stored())
    app.stop()
    assert make_worker().cleanup() == 0
    script = make_worker(retention="1h")
    assert process_of(script).cleanup.run_once(not_within=0.0) == 0, "as its job would"
    with pytest.raises(ConfigurationError, match="--retention"):
        script.cleanup()
    with pytest.raises(ConfigurationError, match="dedup_window"):
        script.cleanup(retention="1m")
    assert run_cli("cleanup", "--retention", "1h", ZZOL_DATABASE_URL=database_url).out == "deleted 3\n"


@pytest.mark.extended
def test_values_that_a_failover_has_lost_come_back(start, stored, engine, redis_client):
    start(Stream(name="room", retention="1h"), audit_retention="200d")
    pass_ten_minutes(engine)
    wait_until(stored)
    before = stored()
    execute(engine, "DELETE FROM zzol_relay_duty WHERE name = 'settings'")
    execute(engine, "UPDATE zzol_relay_stream SET retention_ms = 1000")
    redis_client.hset(f"{KEY}:shard", "retention_ms", 1000)
    wait_until(lambda: stored() == before and trimmed_after(redis_client) == "3600000")
    assert column(engine, "SELECT retention_ms FROM zzol_relay_stream") == [3600000]


@pytest.mark.extended
def test_after_an_outage_a_process_that_looks_silent_still_counts(make_relay, engine, redis_client):
    app = make_relay(engine, [Stream(name="room", retention=0)], start=False)
    app.beat()
    other = make_relay(engine, [PLAIN], start=False)
    other.run_once()
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 15 MINUTE")
    expire_pending_values(engine)
    other.run_once()
    assert trimmed_after(redis_client) == "0"
    make_relay(engine, [PLAIN], start=False).run_once()
    assert trimmed_after(redis_client) == "600000", "a new process takes it for dead"


@pytest.mark.extended
def test_a_process_is_judged_by_its_own_interval(make_relay, engine, database):
    make_relay(engine, start=False, heartbeat_interval=60).beat()
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 2 MINUTE")
    (process,) = InstanceStore(database).all()
    assert not process.is_silent(5.0)


def test_history_is_shortened_only_after_ten_minutes_without_a_safer_value(start, engine, database):
    durable = DurableStore(database)
    app = start(Stream(name="room", durable=True, keep="30d"))
    epochs = durable.epochs()
    script = start(Stream(name="room", durable=False, keep="2d"), name="script")
    pass_ten_minutes(engine)
    script.beat()
    script.stop()
    app.stop()
    new_app = start(Stream(name="room", durable=False, keep="3d"))
    assert (durable.keeps(), durable.epochs()) == ({"room": 30 * DAY}, epochs)

    pass_ten_minutes(engine)
    new_app.beat()
    wait_until(lambda: (durable.keeps(), durable.epochs()) == ({"room": 3 * DAY}, {}))

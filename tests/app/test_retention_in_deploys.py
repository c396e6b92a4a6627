"""Restarts and restores do not trim history. Each relay takes single steps, and time passes in the database."""

import pytest

from tests.app.trimming import OLD_ENTRIES, PLAIN, add_old_entries, publish_for_a_while, trimmed_after
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute
from zzol_relay import Settings, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.sql import read_effective_settings

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ENDLESS = Stream(name="room", retention=0)
GROUPS = Stream(name="room", groups=True)


@pytest.fixture
def start(engine, make_relay):
    def start(*streams, **settings):
        relay = make_relay(engine, streams, start=False, **settings)
        heartbeat(relay)
        return relay

    return start


@pytest.fixture
def wait(engine):
    def wait(seconds):
        earlier = f"- INTERVAL {seconds} SECOND"
        execute(
            engine, f"UPDATE zzol_relay_instance SET started_at = started_at {earlier}, beat_at = beat_at {earlier}"
        )
        execute(engine, f"UPDATE zzol_relay_duty SET last_run_at = last_run_at {earlier} WHERE name LIKE '%settings'")

    return wait


def heartbeat(relay):
    relay.beat()
    process_of(relay).deployment.learn()
    relay.run_once()


def stop(relay):
    process_of(relay)._deregister()


def restore_backup_from_before_the_raise(engine):
    execute(engine, "DELETE FROM zzol_relay_duty WHERE name LIKE '%settings'")
    stored = b'{"values": {"streams.room.groups": false}}'
    execute(engine, f"INSERT INTO zzol_relay_duty (name, holder, progress) VALUES ('settings', 'v', x'{stored.hex()}')")
    execute(engine, "UPDATE zzol_relay_stream SET retention_ms = 600000, has_groups = 0")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("stream", "lifetime", "is_killed"),
    [(ENDLESS, 300, False), (ENDLESS, 300, True), (GROUPS, 300, False), (GROUPS, 3000, False)],
)
def test_a_raise_outlives_its_process_by_ten_minutes(start, wait, redis_client, stream, lifetime, is_killed):
    add_old_entries(redis_client)
    app = start(stream)
    wait(lifetime)
    heartbeat(app)
    if not is_killed:
        stop(app)
    wait(500)
    serve = start(PLAIN)
    publish_for_a_while(serve)
    assert redis_client.xlen(KEY) == OLD_ENTRIES + 110
    wait(100)
    heartbeat(serve)
    assert trimmed_after(redis_client) == "600000"


def test_pending_settings_hold_unless_a_process_sets_lower_ones(start, redis_client, database):
    def holding():
        settings = read_effective_settings(database, Settings()).applied(Settings())
        return settings.retention / 86400, settings.on_dead_letter, trimmed_after(redis_client)

    stop(start(ENDLESS, retention="30d", on_dead_letter="block"))
    assert holding() == (30, "block", "0")
    start(Stream(name="room", retention=60), retention="2d", on_dead_letter="skip")
    assert holding() == (2, "skip", "60000")


@pytest.mark.extended
@pytest.mark.parametrize(("retention", "gap", "stored"), [(0, 0, 0), (0, 20, None), (60, 0, None)])
def test_only_a_raise_without_gaps_adds_up(start, wait, database, retention, gap, stored):
    for _ in range(3):
        app = start(Stream(name="room", retention=retention))
        wait(310)
        stop(app)
        wait(gap)
    assert read_effective_settings(database, Settings()).stored.get("streams.room.retention") == stored


@pytest.mark.extended
def test_a_stored_raise_is_not_renewed(start, wait, engine):
    app = start(ENDLESS)
    versions = []
    for _ in range(3):
        wait(600)
        heartbeat(app)
        versions.append(column(engine, "SELECT holder FROM zzol_relay_duty WHERE name LIKE '%settings' ORDER BY name"))
    assert versions[1] == versions[2]


@pytest.mark.extended
@pytest.mark.parametrize("has_group", [False, True])
def test_a_plain_worker_trims_nothing_after_a_restore(start, wait, engine, redis_client, has_group):
    add_old_entries(redis_client)
    if has_group:
        redis_client.xgroup_create(KEY, "mail", "$")
    stop(start(ENDLESS))
    restore_backup_from_before_the_raise(engine)
    worker = start()
    wait(3600)
    heartbeat(worker)
    process_of(worker)._trim()
    assert (trimmed_after(redis_client), redis_client.xlen(KEY)) == ("0", OLD_ENTRIES)


@pytest.mark.extended
def test_after_a_restore_the_application_has_ten_minutes_to_start(start, wait, engine, redis_client, caplog):
    stop(start(ENDLESS))
    restore_backup_from_before_the_raise(engine)
    serve = start(PLAIN)
    wait(500)
    heartbeat(serve)
    assert trimmed_after(redis_client) == "0"
    wait(100)
    heartbeat(serve)
    assert trimmed_after(redis_client) == "600000"
    assert caplog.text.count("longer in Redis than in the database") == 1


@pytest.mark.extended
def test_a_plain_worker_resumes_trimming_when_the_last_group_is_gone(start, wait, redis_client):
    redis_client.xgroup_create(KEY, "mail", "0", mkstream=True)
    app = start(PLAIN)
    wait(600)
    heartbeat(app)
    stop(app)
    assert trimmed_after(redis_client) == "0"
    redis_client.xgroup_destroy(KEY, "mail")
    start()
    assert trimmed_after(redis_client) == "600000"


@pytest.mark.extended
@pytest.mark.parametrize("longer", [0, 1e10])
def test_a_program_without_tables_logs_how_to_lower_its_retention(
    start, make_relay, redis_client, tmp_path, caplog, longer
):
    def fixes():
        return [each.fix for each in caplog.records if "keeps a longer retention" in each.message]

    add_old_entries(redis_client)
    short = Stream(name="room", retention="5s")
    without_tables = f"sqlite:///{tmp_path}/empty.db"
    start(Stream(name="room", retention=longer))
    publish_for_a_while(start(short))
    publish_for_a_while(make_relay(without_tables, [PLAIN], start=False))
    assert fixes() == []

    program = make_relay(without_tables, [short], worker=False)
    publish_for_a_while(program)
    (fix,) = fixes()
    redis_client.execute_command(*fix.split("'")[1].split())
    publish_for_a_while(program)
    assert redis_client.xrange(KEY, max=f"{OLD_ENTRIES}-0") == []


@pytest.fixture
def left_by(redis_client):
    """Adds old entries and another program's group, which has handled 200. Counts the entries that a relay leaves."""
    add_old_entries(redis_client)
    redis_client.xgroup_create(KEY, "node", "200-0")

    def left_by(relay):
        process_of(relay)._trim()
        return redis_client.xlen(KEY)

    return left_by


def test_a_stream_with_groups_is_trimmed_only_behind_a_group(start, left_by, engine, redis_client):
    app = start(GROUPS)
    bookmark = "INSERT INTO zzol_inbox_checkpoint VALUES ('node', :channel, 150000000, UTC_TIMESTAMP(), NULL, NULL)"
    execute(engine, bookmark, channel=f"bookmark/{KEY}")
    assert left_by(app) == 200
    execute(engine, "DELETE FROM zzol_inbox_checkpoint")
    assert left_by(start()) == 100
    redis_client.xgroup_destroy(KEY, "node")
    assert left_by(app) == 100


@pytest.mark.extended
def test_a_script_that_runs_alone_trims_nothing(start, wait, redis_client):
    add_old_entries(redis_client)
    app = start(ENDLESS)
    wait(600)
    heartbeat(app)
    stop(app)
    publish_for_a_while(start(Stream(name="room", retention="5s")))
    assert redis_client.xlen(KEY) == OLD_ENTRIES + 110


def test_a_script_does_not_shorten_the_retention_of_a_stream_with_groups(start, wait, left_by):
    app = start(Stream(name="room", groups=True, retention=0))
    wait(600)
    heartbeat(app)
    assert left_by(app) == OLD_ENTRIES
    stop(app)
    assert left_by(start(Stream(name="room", groups=True, retention=60))) == OLD_ENTRIES


def test_entries_stay_for_a_declared_consumer_that_has_no_group_yet(start, left_by, engine, make_relay):
    app = make_relay(engine, [GROUPS], start=False)
    app.consumer("billing", stream="room")(lambda session, event: None)
    heartbeat(app)
    assert left_by(app) == OLD_ENTRIES
    assert left_by(start(GROUPS)) == OLD_ENTRIES

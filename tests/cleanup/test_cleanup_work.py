"""What the cleanup reads, and what it keeps for one stream and not for the others."""

import re
import uuid
from contextlib import contextmanager
from datetime import datetime, timedelta

import pytest
from sqlalchemy import text

from tests.cleanup.old_rows import OLD, publish_long_ago, rows_for
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE, TABLES
from tests.support.layouts import declare
from tests.support.outbox import KEY, column, execute, record
from tests.support.pages import Page
from tests.support.rows import COUNTERS, add_published, numbers, rows_read
from zzol_relay import Stream
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.cleanup.sql.store import CleanupStore
from zzol_relay.cleanup.sql.sweep import spans
from zzol_relay.recovery.losses.shard_state import BEGINNING

TODAY = datetime(2026, 1, 1)
ON_SERVERS = pytest.mark.usefixtures("relay_tables")


def ago(days):
    return BEGINNING if days is None else TODAY - timedelta(days=days)


@pytest.mark.parametrize(
    ("done", "wanted", "read"),
    [
        ({"": 2}, {"": 1}, [(None, 1)]),
        ({"": None}, {"": 1, "chat": 365}, [(None, 1)]),
        ({"": 2, "chat": 366}, {"": 1, "chat": 365}, [(None, 365), (2, 1)]),
        ({"": 2, "chat": 366, "news": 8}, {"": 1, "chat": 365, "news": 7}, [(None, 365), (8, 7), (2, 1)]),
        ({"": 2}, {"": 1, "chat": 365}, [(None, 365), (2, 1)]),
        ({"": 2, "chat": 366, "news": 31}, {"": 1, "chat": 365}, [(None, 365), (31, 1)]),
        ({"": 0, "chat": 364}, {"": 1, "chat": 365}, [(None, 365)]),
    ],
    ids=["no keep", "first", "a day later", "two keeps", "a new keep", "a keep has ended", "the clock went back"],
)
def test_the_days_that_a_sweep_reads(done, wanted, read):
    done, wanted = ({stream: ago(days) for stream, days in each.items()} for each in (done, wanted))
    assert spans(done, wanted) == [(ago(start), ago(end)) for start, end in read]


def add_handled(engine, stream, count, *, days):
    at = column(engine, f"SELECT UTC_TIMESTAMP(6) - INTERVAL {days} DAY")[0]
    row = {"consumer": "c", "channel": f"{stream}:A", "outcome": "applied", "processed_at": at}
    with engine.begin() as connection:
        connection.execute(TABLES.inbox.insert(), [{**row, "event_id": uuid.uuid4().bytes} for _ in range(count)])


def streams_in(engine, table):
    return sorted(column(engine, f"SELECT DISTINCT SUBSTRING_INDEX(channel, ':', 1) FROM zzol_{table}"))


@pytest.mark.extended
@ON_SERVERS
def test_a_cleanup_does_not_read_the_kept_rows_again(engine, database, make_relay):
    declare(database, "chat", keep="365d")
    declare(database, "news", keep="60d")
    read = []
    for count in (150, 1350):
        for stream in ("chat", "news"):
            add_published(engine, stream, count, hours=30 * 24)
            add_handled(engine, stream, count, days=30)
        assert make_relay(engine, [], worker=False, start=False).cleanup() == 0
        another = make_relay(engine, [], worker=False, database_pool=1, start=False)
        read.append(rows_read(another, another.cleanup))
    assert read[1] <= read[0] < 150


@pytest.mark.extended
@ON_SERVERS
def test_each_stream_has_its_own_keep_in_each_table(engine, database, make_worker):
    worker = make_worker(cleanup_batch=2)
    declare(database, "chat", keep="365d")
    declare(database, "news", keep="60d")
    for stream in ("chat", "news", "undeclared"):
        add_published(engine, stream, 5, hours=30 * 24)
        add_handled(engine, stream, 5, days=30)
    assert worker.cleanup() == 10
    assert streams_in(engine, "outbox_event") == streams_in(engine, "inbox_event") == ["chat", "news"]
    DurableStore(database).shorten_keep("news", 0)
    assert worker.cleanup() == 10
    assert streams_in(engine, "outbox_event") == streams_in(engine, "inbox_event") == ["chat"]


@pytest.mark.extended
@ON_SERVERS
@ON_ONE_DATABASE
def test_a_keep_that_is_declared_during_a_cleanup_counts(engine, database, make_worker, monkeypatch):
    monkeypatch.setattr("zzol_relay.cleanup.sql.sweep._CUTOFF_REFRESH_SECONDS", -1.0)
    add_published(engine, "chat", 6, hours=48)
    worker = make_worker(cleanup_batch=2)
    batches = CleanupStore(worker._process.database, worker.settings).sweep_outbox(lambda stream, shards: [])
    assert next(batches) == 2
    declare(database, "chat", keep="7d")
    assert sum(batches) == 0


@pytest.mark.extended
@ON_SERVERS
@ON_ONE_DATABASE
def test_what_a_group_has_not_handled_stays_for_a_week(deploy):
    here = deploy(Stream(name="room", groups=True))
    here.redis.xgroup_create(KEY, "mail", "0", mkstream=True)
    for days in (8, 5, 3, 2):
        publish_long_ago(here, str(days), days)
    add_published(here.engine, "news", 1, hours=48)
    here.settle()

    def left_after_cleanup():
        here.worker.cleanup()
        return column(here.engine, "SELECT channel FROM zzol_outbox_event ORDER BY id")

    assert left_after_cleanup() == ["room:5", "room:3", "room:2"]
    assert here.findings()["unhandled:mail"].level == "critical"
    here.redis.xreadgroup("mail", "one", {KEY: ">"}, count=2, noack=True)
    here.settle()
    assert left_after_cleanup() == ["room:3", "room:2"]
    assert "unhandled:mail" not in here.findings()

    here.redis.flushall()
    assert left_after_cleanup() == ["room:3", "room:2"]
    here.settle()
    ((_, entries),) = here.redis.xreadgroup("mail", "one", {KEY: ">"})
    assert sorted(fields["subject"] for _, fields in entries) == ["room:2", "room:3"]
    assert here.worker.republish.loss() is None


@pytest.mark.extended
@ON_SERVERS
@ON_ONE_DATABASE
def test_rows_that_wait_for_a_group_are_not_read_again_and_go_with_the_group(deploy):
    here = deploy(Stream(name="room", groups=True), database_pool=1)
    here.redis.xgroup_create(KEY, "mail", "0", mkstream=True)
    publish_long_ago(here, "A", 3)
    here.settle()
    read = []
    for count in (150, 1350):
        add_published(here.engine, "room", count, hours=48)
        assert here.worker.cleanup() == 0
        read.append(rows_read(here.worker, here.worker.cleanup))
    assert read[1] <= read[0] < 150
    here.redis.xgroup_destroy(KEY, "mail")
    here.settle()
    assert here.worker.cleanup() == 1501


@contextmanager
def removing_channels(engine):
    """Begins the manual's recipe. Yields the connection, the query for a page, and the DELETE."""
    section = Page("running/maintenance.md").text.split("\n## Remove channels that have ended\n")[1]
    prepare, find, remove = re.findall(r"```sql\n(.*?)```", section.replace("%", "%%").replace("?", "%s"), re.S)[:3]
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in prepare.splitlines():
            connection.exec_driver_sql(statement)
        yield connection, find, remove


@pytest.mark.extended
@ON_SERVERS
@ON_MARIADB_11_TOO
def test_each_page_of_ended_channels_reads_a_few_rows_for_each(engine):
    def rows_so_far():
        status = dict(connection.execute(text("SHOW SESSION STATUS")).all())
        return sum(int(status[name]) for name in COUNTERS)

    rooms = numbers(range(30_000))
    execute(engine, f"INSERT INTO zzol_outbox_channel SELECT CONCAT('room:', n), 1 FROM {rooms}")
    in_use = f"SELECT n MOD 2, CONCAT('room:', n), 1, UTC_TIMESTAMP(), NULL, NULL FROM {rooms} WHERE n MOD 100 > 0"
    execute(engine, f"INSERT INTO zzol_inbox_checkpoint {in_use}")
    add_published(engine, "chat", 1000, hours=1)
    with removing_channels(engine) as (connection, find, remove):
        last = ""
        before = rows_so_far()
        while page := connection.exec_driver_sql(find, (last,)).all():
            for row in page:
                if not row.in_use:
                    connection.exec_driver_sql(remove, (row.channel, row.last_sequence))
            assert rows_so_far() - before < 12 * 1000
            last = page[-1].channel
            before = rows_so_far()
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_channel") == [29_700]


@pytest.mark.extended
@ON_SERVERS
def test_the_manual_frees_disk_space(producer, worker, engine, database_server):
    def file_size():
        spaces = "innodb_sys_tablespaces" if database_server.kind == "mariadb" else "innodb_tablespaces"
        is_outbox = "name = CONCAT(DATABASE(), '/zzol_outbox_event')"
        return column(engine, f"SELECT file_size FROM information_schema.{spaces} WHERE {is_outbox}")[0]

    (shrink,) = re.findall("`(OPTIMIZE TABLE .+?)`", Page("running/maintenance.md").text)
    add_published(engine, "chat", 1000, hours=48)
    execute(engine, "UPDATE zzol_outbox_event SET payload = REPEAT('1', 4000)")
    full = file_size()
    assert worker.cleanup() == 1000
    assert file_size() >= full
    column(engine, shrink)
    assert file_size() < full / 10
    record(producer, engine)
    assert worker.run_once() == 1


@pytest.mark.extended
@ON_SERVERS
def test_the_manual_removes_only_channels_that_have_ended(producer, worker, engine, redis_client):
    with producer.begin(engine) as connection:
        producer.record(connection, "room:timer", "t", at=timedelta(days=1))
    execute(engine, "INSERT INTO zzol_outbox_channel VALUES ('room:timer', 2)")
    for key in ("ended", "wakes", "remembered", "recent"):
        record(producer, engine, key, 2)
    worker.run_once()
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 2 DAY WHERE channel <> 'room:recent'")
    execute(
        engine, "INSERT INTO zzol_inbox_checkpoint VALUES ('mail', 'room:remembered', 2, UTC_TIMESTAMP(), NULL, NULL)"
    )
    assert worker.cleanup() == 6
    with removing_channels(engine) as (connection, find, remove):
        found = [row[:2] for row in connection.exec_driver_sql(find, ("",)) if not row.in_use]
        assert found == [("room:ended", 2), ("room:wakes", 2)]
        record(producer, engine, "wakes")
        for row in found:
            connection.exec_driver_sql(remove, row)
    left = column(engine, "SELECT channel FROM zzol_outbox_channel ORDER BY channel")
    assert left == ["room:recent", "room:remembered", "room:timer", "room:wakes"]

    # If it is used again after all, when Redis has forgotten it too, it is a new channel.
    redis_client.delete(f"{KEY}:last:room:ended")
    record(producer, engine, "ended")
    assert worker.run_once() == 2
    assert worker.dead_letters.list() == []


@ON_SERVERS
def test_open_dead_letters_are_read_once(engine, make_relay):
    add_handled(engine, "mails", 400, days=30)
    of_channel = {"consumer": "c", "channel": "mails:A", "status": "DEAD_LETTER"}
    with engine.begin() as connection:
        letters = [row | of_channel for row in rows_for(TABLES.inbox_dead_letter, 300, OLD)]
        connection.execute(TABLES.inbox_dead_letter.insert(), letters)
    relay = make_relay(engine, [], worker=False, database_pool=1, cleanup_batch=10, start=False)
    assert rows_read(relay, relay.cleanup) < 5 * (400 + 300)
    assert streams_in(engine, "inbox_event") == []

"""The relay on a database whose administrator has changed its collations or its defaults."""

import re

import pytest

from tests.support.cli import run_cli
from tests.support.databases import TABLES
from tests.support.outbox import KEY, column, execute, record
from tests.support.pages import Page
from tests.support.rows import add_published
from tests.support.waiting import wait_until
from zzol_relay import Stream

pytestmark = pytest.mark.extended


@pytest.fixture
def env(database_url, redis_server):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    assert run_cli("migrate", **env).code == 0
    return env


def convert_all_tables(engine):
    for name in TABLES.metadata.tables:
        execute(engine, f"ALTER TABLE {name} CONVERT TO CHARACTER SET utf8mb4")


def repair_collation(engine, line):
    """Follow this line of ``check``, and the manual."""
    (alter,) = re.findall(r"'(ALTER .*?)'", line["fix"])
    for name in re.findall(r"(zzol_\w+) \(", line["found"]):
        execute(engine, alter.replace("<table>", name))
    section = Page("running/maintenance.md").text.split("\n## Repair the collation\n")[1]
    execute(engine, re.findall(r"```sql\n(.*?)```", section, re.S)[0])


def record_in_turns(producer, engine, rounds):
    for key in ("ann", "Ann", "bob") * rounds:
        record(producer, engine, key)


def publish(worker, redis_client, total):
    """Returns the sequences of each channel in Redis."""

    def has_all():
        worker.run_once()
        return redis_client.xlen(KEY) == total

    wait_until(has_all)
    found = {}
    for _, fields in redis_client.xrange(KEY):
        found.setdefault(fields["subject"], []).append(int(fields["sequence"]))
    return found


def test_channels_that_share_a_counter_are_published(env, engine, producer, worker, redis_client):
    convert_all_tables(engine)
    record_in_turns(producer, engine, 5)
    expected = {"room:ann": [1, 3, 5, 7, 9], "room:Ann": [2, 4, 6, 8, 10], "room:bob": [1, 2, 3, 4, 5]}
    assert publish(worker, redis_client, 15) == expected


def test_channels_that_share_a_checkpoint_stop_no_other(env, engine, make_shop, caplog):
    """One of the two waits for the repair. Judged by the other's checkpoint, its events would be skipped as stale."""
    convert_all_tables(engine)
    stream = Stream(name="room", groups=True)
    record_in_turns(make_shop(stream).start(), engine, 5)
    relay = make_shop(stream)
    relay.consumer("mail", stream="room")(lambda session, event: None)
    relay.start()
    of_bob = "SELECT outcome FROM zzol_inbox_event WHERE channel = 'room:bob'"
    wait_until(lambda: column(engine, of_bob) == ["applied"] * 5)
    wait_until(lambda: "could not record the outcome" in caplog.text)
    wait_until(lambda: any("zzol-relay check" in each.last_error for each in relay.retries.list()))

    relay.stop()
    repair_collation(engine, run_cli("check", "--json", **env).line("collation"))
    relay.start()
    wait_until(lambda: column(engine, "SELECT outcome FROM zzol_inbox_event") == ["applied"] * 15)
    assert "KeyError" not in caplog.text


@pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")
def test_the_search_for_an_aggregate_in_all_streams_ends(env, engine, producer):
    convert_all_tables(engine)
    record_in_turns(producer, engine, 2)
    assert [each.channel for each in producer.events.of_channel("room:bob")] == ["room:bob"] * 2


def test_check_names_the_columns_and_their_repair(env, engine, producer, worker, redis_client):
    assert "collation" not in run_cli("check", **env).out
    convert_all_tables(engine)
    answer = run_cli("check", "--json", **env)
    line = answer.line("collation")
    assert answer.code == 0
    assert "zzol_outbox_channel (channel)" in line["found"]
    assert "zzol_inbox_checkpoint (consumer, channel)" in line["found"]
    record_in_turns(producer, engine, 2)
    publish(worker, redis_client, 6)

    repair_collation(engine, line)
    assert "collation" not in run_cli("check", **env).out
    record_in_turns(producer, engine, 1)
    assert run_cli("sql-api", "install", "--stream", "room", **env).code == 0
    execute(engine, "CALL zzol_record('room:Ann', 't', '1')")
    assert publish(worker, redis_client, 10) == {"room:ann": [1, 3, 5], "room:Ann": [2, 4, 5, 6], "room:bob": [1, 2, 3]}


@pytest.fixture
def safe_updates(engine):
    execute(engine, "SET GLOBAL sql_safe_updates = 1")
    engine.dispose()
    yield
    execute(engine, "SET GLOBAL sql_safe_updates = 0")


def test_sql_safe_updates_stays_with_the_application(safe_updates, env, engine, worker):
    add_published(engine, "room", 300, hours=48)
    assert worker.cleanup() == 300
    assert run_cli("check", **env).code == 0
    assert column(engine, "SELECT @@sql_safe_updates") == [1]

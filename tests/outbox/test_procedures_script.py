"""``zzol-relay sql-api install --sql`` prints a script that installs the procedures without Python."""

import re

import pymysql
import pytest
from sqlalchemy import URL

from tests.support.cli import run_cli
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import column, execute
from tests.support.procedures import commit_one, connect, run, run_client
from tests.support.processes import ROOT
from zzol_relay import Settings, Stream, sql_api
from zzol_relay.outbox.sql import procedures

NOWHERE = "mysql://nobody@127.0.0.1:1/none"


def printed(*arguments: str, **env: str) -> str:
    answer = run_cli("sql-api", "install", "--sql", *arguments, **env)
    assert answer.code == 0, answer.err
    return answer.out


def load(url: URL, script: str, *options: str) -> str:
    done = run_client("mariadb", url, "--skip-column-names", *options, script=script)
    assert done.returncode == 0, done.stderr
    return done.stdout


@ON_MARIADB_11_TOO
def test_the_script_installs_what_the_command_installs_in_any_session(engine, relay_tables):
    owner = create_user(engine, "procedures")
    url = owner.render_as_string(hide_password=False)
    script = printed("--stream", "room=4", ZZOL_DATABASE_URL=NOWHERE)
    assert "${" not in script, "Flyway would take it for a placeholder"
    odd = "SET sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES', autocommit = 0;\n"
    session = "SELECT @@sql_mode, @@character_set_client, @@collation_connection, @@lock_wait_timeout;\n"

    before, after = load(owner, odd + session + script + session, "--default-character-set=latin1").splitlines()

    assert before == after
    assert sql_api.check(Settings(database_url=url), [Stream(name="room", shards=4)]).verdict == "ok"
    assert sql_api.install(url, [Stream(name="room", shards=4)]) == []
    caller = create_user(engine, "caller")
    commit_one(caller, "room:é😀")
    with pytest.raises(pymysql.MySQLError, match="not valid JSON"):
        commit_one(caller, data="1.")

    # Again: callers keep their grants, and a known stream keeps its shards.
    load(owner, printed("--stream", "room", "--stream", "chat"))
    commit_one(caller, "chat:A")
    assert column(engine, "SELECT shards FROM zzol_outbox_stream ORDER BY name") == [1, 4]
    assert column(engine, "SELECT channel FROM zzol_outbox_event ORDER BY id") == ["room:é😀", "chat:A"]


@pytest.mark.extended
def test_the_script_stops_before_it_does_harm(engine, relay_tables, monkeypatch):
    script, owner = printed("--stream", "chat"), create_user(engine, "procedures")
    execute(engine, "CREATE PROCEDURE zzol_write() BEGIN END")
    assert "Rename it" in run_client("mariadb", engine.url, script=script).stderr
    execute(engine, "DROP PROCEDURE zzol_write")
    monkeypatch.setattr(procedures, "VERSION", procedures.VERSION + 10)
    sql_api.install(owner.render_as_string(hide_password=False), [Stream(name="room")])
    assert "as their owner" in run_client("mariadb", engine.url, script=script).stderr
    assert "newer release" in run_client("mariadb", owner, script=script).stderr
    assert column(engine, "SELECT name FROM zzol_outbox_stream") == ["room"]


def test_the_script_refuses_another_key_prefix_for_a_known_stream(engine, relay_tables):
    execute(engine, "INSERT INTO zzol_outbox_stream VALUES ('room', 1, 'zzol:{room:0}', 100)")
    script = printed("--stream", "room", "--stream", "chat", ZZOL_KEY_PREFIX="other")
    assert "another key_prefix" in run_client("mariadb", engine.url, script=script).stderr
    assert column(engine, "SELECT name FROM zzol_outbox_stream") == ["room"]


@ON_ONE_DATABASE
def test_the_script_says_so_if_mariadb_lacks_its_variable(engine, relay_tables):
    """MariaDB 11.3 does not know that variable, as no server knows this one."""
    script = printed("--stream", "room").replace("innodb_snapshot_isolation", "innodb_unknown")
    script = script.replace("/*M!101108", "/*M!100600")
    assert "without --sql" in run_client("mariadb", engine.url, script=script).stderr
    assert column(engine, "SELECT name FROM zzol_outbox_stream") == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_tables_and_procedures_with_another_prefix_and_schema(engine):
    env = {"ZZOL_DATABASE_URL": NOWHERE, "ZZOL_TABLE_PREFIX": "my_", "ZZOL_SCHEMA": engine.url.database}
    script = run_cli("migrate", "--sql", **env).out + printed("--stream", "room", **env)
    load(engine.url.set(database="mysql"), script)
    with connect(engine.url) as connection:
        run(connection, "CALL my_record('room:A', 't', '0')")
        assert run(connection, "SELECT channel FROM my_outbox_event") == "room:A"


@pytest.mark.extended
def test_the_manual_reads_and_removes_the_events_of_a_test(engine, relay_tables):
    section = (ROOT / "docs" / "guides/sql.md").read_text(encoding="utf-8").partition("## Test your backend")[2]
    read, remove, make_durable = re.findall(r"```sql\n(.*?)```", section, re.S)[:3]
    load(engine.url, printed("--stream", "room"))
    for _ in range(2):
        commit_one(engine.url, data='{"host": "ann"}')
        assert load(engine.url, read + remove) == 'room:A\tt\t{"host": "ann"}\n'
    assert load(engine.url, read.replace("outbox_event", "outbox_scheduled")) == ""
    assert load(engine.url, f"{make_durable} BEGIN; CALL zzol_position('room:A');") == "2\ttest\n"


@pytest.mark.parametrize(
    ("arguments", "url", "reason"),
    [
        ((), NOWHERE, "at least one stream"),
        (("--stream", "room", "--change"), NOWHERE, "does not work with --sql"),
        (("--stream", "room"), "sqlite:///none.db", "SQLite has no"),
    ],
)
def test_what_cannot_be_printed(arguments, url, reason):
    answer = run_cli("sql-api", "install", "--sql", *arguments, ZZOL_DATABASE_URL=url)
    assert (answer.code, answer.out) == (2, "")
    assert reason in answer.err

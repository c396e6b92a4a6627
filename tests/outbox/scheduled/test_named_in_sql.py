"""``zzol_record_named`` and ``zzol_cancel_named`` share their timers with Python, and lock no channel."""

from datetime import timedelta

import pymysql
import pytest

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.grants import create_user
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import call, connect, run
from tests.support.streams import outbox_rows
from zzol_relay import Settings, sql_api
from zzol_relay.outbox.scheduled.sql.named import row_id_of

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

WAITING = "SELECT payload FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL ORDER BY payload"


@pytest.fixture
def owner(engine):
    url = create_user(engine, "procedures")
    sql_api.install(url.render_as_string(hide_password=False), STREAMS)
    return url


@pytest.fixture
def caller(engine, owner):
    with connect(create_user(engine, "caller"), sql_mode="") as connection:
        yield connection


def schedule(connection, data, channel="room:A", name="turn", seconds=3600):
    run(connection, "CALL zzol_record_named(%s, 't', %s, %s, %s, @id)", channel, data, seconds, name)
    return run(connection, "SELECT UNHEX(REPLACE(@id, '-', ''))")


def cancel(connection, channel="room:A", name="turn"):
    run(connection, "CALL zzol_cancel_named(%s, %s, @cancelled)", channel, name)
    return run(connection, "SELECT @cancelled")


def test_sql_and_python_replace_and_cancel_the_same_timers(engine, caller, make_relay):
    relay = make_relay(engine, STREAMS, start=False)
    names = [("room:A", "turn"), ("room:방", "차례 🎲"), ("room", "42")]
    with relay.begin(engine) as connection:
        for channel, name in names:
            relay.record(connection, channel, "t", 0, at=timedelta(hours=1), name=name)
    event_id = schedule(caller, "1", *names[0], seconds=0)
    schedule(caller, "2", *names[1])
    assert [cancel(caller, *each) for each in (names[2], names[2], ("room:new", "turn"))] == [1, 0, 0]
    schedule(caller, "3", "room:new")
    caller.commit()
    with relay.begin(engine) as connection:
        assert relay.cancel(connection, channel="room:방", name="차례 🎲")
    relay._process.scheduled.run_once(always=True)
    assert outbox_rows(engine, "event_id, payload, sequence") == [(event_id, b"1", 1)]
    assert (cancel(caller), column(engine, WAITING)) == (0, [b"3"])


def test_neither_a_channel_nor_a_gap_is_locked(engine, caller):
    assert cancel(caller, name="missing") == 0
    for data in "12":
        schedule(caller, data)
    with connect(engine.url, init_command="SET innodb_lock_wait_timeout = 1") as other:
        for number in range(20):
            schedule(other, "3", name=str(number))
        call(other)
        other.commit()
    caller.rollback()
    assert column(engine, WAITING) == [b"3"] * 20


def test_invalid_names_and_collisions_are_refused(engine, caller):
    schedule(caller, "1", "room:B")
    caller.commit()
    execute(engine, "UPDATE zzol_outbox_scheduled SET id = :id", id=row_id_of("room:A", "turn"))
    for name in (None, "", "turn ", "a\nb", "x" * 129, "turn"):
        with pytest.raises(pymysql.Error, match="zzol-relay: name: "):
            schedule(caller, "2", name=name)
    for name in (None, "", "x" * 129):
        with pytest.raises(pymysql.Error, match="zzol-relay: name: "):
            cancel(caller, name=name)
    assert cancel(caller) == 0
    caller.commit()
    assert column(engine, WAITING) == [b"1"]


@pytest.mark.extended
def test_the_spare_answers_while_the_writer_is_replaced(engine, caller):
    execute(engine, "DROP PROCEDURE zzol_write_named")
    schedule(caller, "1")
    assert cancel(caller) == 1


@pytest.mark.extended
def test_check_names_the_grant_that_an_older_owner_lacks(engine):
    owner = create_user(engine, "procedures", without="zzol_outbox_scheduled")
    of_release_1_11 = "SELECT (event_id, ended_at), INSERT, UPDATE (due_at, ended_at)"
    execute(engine, f"GRANT {of_release_1_11} ON zzol_outbox_scheduled TO '{owner.username}'@'127.0.0.1'")
    url = owner.render_as_string(hide_password=False)
    sql_api.install(url, STREAMS)
    assert sql_api.problems(url, STREAMS) == []
    line = sql_api.check(Settings(database_url=url), [])
    assert (line.verdict, "named timers fail" in line.found, "zzol_outbox_scheduled" in line.fix) == (
        "warn",
        True,
        True,
    )

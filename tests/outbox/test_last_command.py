"""A commit asks the server whether its events are still there, unless recording was the last thing that happened."""

import gc
import weakref
from contextlib import suppress

import pytest
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.streams import outbox_rows, values

pytestmark = pytest.mark.usefixtures("relay_tables")

ON_MYSQLDB = pytest.mark.parametrize("engine_driver", ["mysqldb"], indirect=True)


@pytest.fixture
def relay(engine, make_relay):
    execute(engine, "CREATE TABLE note (id BIGINT AUTO_INCREMENT PRIMARY KEY)")
    return make_relay(engine, worker=False)


def selects(connection):
    return int(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Com_select'").one()[1])


@ON_MYSQLDB_TOO
def test_a_commit_right_after_recording_reads_nothing(relay, engine, redis_client):
    with relay.begin(engine) as connection:
        # record_now() reads LAST_INSERT_ID(), in order to restore it.
        before = selects(connection) + 1
        relay.record_now(connection, "room:A", "t", 1)
        relay.record(connection, "room:B", "t", 2)
        driver = connection.connection.dbapi_connection
    with driver.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Com_select'")
        assert int(cursor.fetchone()[1]) == before
    assert values(redis_client) == [1, 2]


def lose_and_insert_the_same_id(driver, send):
    """The server's last reply then looks exactly like that to the relay's INSERT."""
    row_id = driver.insert_id() or 1
    send("ROLLBACK TO SAVEPOINT mine")
    send(f"INSERT INTO note VALUES ({row_id})")
    assert driver.insert_id() == row_id


def with_a_cursor(driver):
    lose_and_insert_the_same_id(driver, driver.cursor().execute)


def without_a_cursor(driver):
    lose_and_insert_the_same_id(driver, driver.query)


def in_two_steps(driver):
    def send(statement):
        driver.send_query(statement)
        driver.read_query_result()

    lose_and_insert_the_same_id(driver, send)


def with_an_error(driver):
    """Like a deadlock: the rollback and the error come in one reply."""
    with suppress(driver.Error):
        driver.cursor().execute("CALL give_up()")


def by_rollback(driver):
    driver.rollback()


def by_a_new_login(driver):
    driver.change_user(*driver.login)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("engine_driver", "lose"),
    [
        *(("pymysql", lose) for lose in (with_a_cursor, with_an_error, by_rollback)),
        *(("mysqldb", lose) for lose in (with_a_cursor, with_an_error, by_rollback)),
        *(("mysqldb", lose) for lose in (without_a_cursor, in_two_steps, by_a_new_login)),
    ],
    indirect=["engine_driver"],
)
@pytest.mark.parametrize("method", ["record", "record_now"])
def test_an_event_that_was_lost_through_the_bare_driver_is_not_published(relay, engine, redis_client, lose, method):
    execute(engine, "CREATE PROCEDURE give_up() BEGIN ROLLBACK; SIGNAL SQLSTATE '45000'; END")
    with relay.begin(engine) as connection:
        driver = connection.connection.dbapi_connection
        driver.login = (engine.url.username, engine.url.password or "", engine.url.database)
        connection.exec_driver_sql("SAVEPOINT mine")
        getattr(relay, method)(connection, "room:A", "t", "lost")
        lose(driver)
    assert outbox_rows(engine) == []
    assert values(redis_client) == []


@ON_ONE_DATABASE
@ON_MYSQLDB
def test_a_method_that_the_application_has_replaced_stays(relay, engine, redis_client):
    with relay.begin(engine) as connection:
        driver = connection.connection.dbapi_connection
        own_query = driver.query
        driver.query = own_query
        connection.exec_driver_sql("SAVEPOINT mine")
        relay.record(connection, "room:A", "t", "lost")
        with_a_cursor(driver)
    assert vars(driver)["query"] is own_query
    assert values(redis_client) == []


@ON_ONE_DATABASE
@ON_MYSQLDB
def test_a_connection_that_has_recorded_is_freed_without_the_garbage_collector(relay, engine, request):
    gc.disable()
    request.addfinalizer(gc.enable)
    with relay.begin(create_engine(engine.url, poolclass=NullPool)) as connection:
        relay.record(connection, "room:A", "t")
        driver = weakref.ref(connection.connection.dbapi_connection)
    assert driver() is None

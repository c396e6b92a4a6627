"""How ``zzol_engine`` empties its tables while other engines have open transactions."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import event, text

from tests.support.databases import ON_ONE_DATABASE, create_user
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay.testing.sql import Cleaner

pytestmark = ON_ONE_DATABASE


@pytest.fixture
def writer(engine):
    """A connection whose open transaction has written a row."""
    execute(engine, "CREATE TABLE note (id INT PRIMARY KEY)")
    with engine.connect() as connection:
        connection.execute(text("INSERT INTO note VALUES (1)"))
        yield connection
        connection.invalidate()


@pytest.fixture
def short_timeout(monkeypatch):
    monkeypatch.setattr("zzol_relay.testing.sql._GRACE_PERIOD_SECONDS", 1)


@pytest.mark.usefixtures("short_timeout")
def test_an_ordinary_user_waits_for_the_lock(engine, make_engine, writer):
    ordinary = make_engine(create_user(engine))
    deletes = []

    @event.listens_for(ordinary, "before_cursor_execute")
    def commit_before_the_second_try(connection, cursor, statement, *more):
        if statement == "DELETE FROM note":
            deletes.append(statement)
            if len(deletes) == 2:
                writer.commit()

    Cleaner(ordinary).empty()
    assert column(engine, "SELECT id FROM note") == []


@pytest.mark.extended
def test_a_transaction_that_takes_two_seconds_may_commit(engine, make_engine, writer):
    waiting = "SELECT time FROM information_schema.processlist WHERE db = DATABASE() AND info = 'DELETE FROM note'"
    with ThreadPoolExecutor(1) as thread:
        emptied = thread.submit(Cleaner(make_engine(engine.url)).empty)
        wait_until(lambda: emptied.done() or max(column(engine, waiting), default=0) >= 2)
        writer.commit()
        emptied.result()
    assert column(engine, "SELECT id FROM note") == []


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeout", "writer")
def test_a_transaction_that_only_reads_is_not_ended(engine, make_engine):
    with engine.connect() as reader:
        reader.execute(text("SELECT id FROM note")).all()
        Cleaner(make_engine(engine.url)).empty()
        assert reader.execute(text("SELECT id FROM note")).all() == []

"""What each process does in the database every second, also when nothing happens."""

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError

from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from zzol_relay import Settings
from zzol_relay.database.app.layouts import LayoutStore
from zzol_relay.database.app.pauses import PauseStore
from zzol_relay.database.leases import LeaseStore
from zzol_relay.database.servers.connection import Database

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
def one_connection(engine):
    database = Database(engine, Settings.load({}, database_pool=1))
    yield database
    database.dispose()


def rollbacks(database):
    ((_, count),) = database.read("test", text("SHOW SESSION STATUS LIKE 'Com_rollback'"))
    return int(count)


@ON_MYSQLDB_TOO
def test_no_rollback_follows_a_commit(one_connection):
    assert rollbacks(one_connection) == rollbacks(one_connection)


def test_a_connection_that_has_not_committed_is_rolled_back(one_connection, monkeypatch):
    before = rollbacks(one_connection)
    one_connection.engine.raw_connection().close()
    assert rollbacks(one_connection) == before + 1

    def refuse(connection):
        connection.cursor().execute("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1180")

    with monkeypatch.context() as patch:
        patch.setattr(one_connection.engine.dialect, "do_commit", refuse)
        with pytest.raises(DBAPIError):
            one_connection.now()
    assert rollbacks(one_connection) == before + 2


def test_the_statements_of_each_second_are_built_once(one_connection):
    leases = LeaseStore(one_connection)
    pauses = PauseStore(one_connection)
    layouts = LayoutStore(one_connection)
    leases.take("poller", b"a" * 16, 60.0)
    statements = []
    event.listen(one_connection.engine, "before_execute", lambda connection, clause, *_: statements.append(clause))
    for _ in range(2):
        assert not leases.clock_went_back("poller")
        assert leases.take("poller", b"a" * 16, 60.0) == b"a" * 16
        assert pauses.all() == []
        assert layouts.all() == {}
    assert len(statements) == 10
    assert len({id(statement) for statement in statements}) == 5

"""The statements of the inbox meet only the locks of their own rows."""

import uuid
from types import SimpleNamespace

import pytest
from sqlalchemy.event import listen

from tests.support.consumers import hold, inbox
from tests.support.databases import TABLES
from zzol_relay.consumers.sql.inbox import Inbox, InboxState

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def database(engine):
    return engine.execution_options(isolation_level="READ COMMITTED")


def write(connection, lane, event_ids, outcome):
    statements = Inbox(TABLES, "billing")
    state = InboxState()
    statements.open(connection, state, [lane], event_ids)
    for event_id in event_ids:
        state.lanes[lane].record(SimpleNamespace(event_id=event_id, channel=lane, sequence=None), outcome)
    statements.close(connection, state)


@pytest.mark.parametrize("count", [1, 3, 50, 655])
def test_a_peek_finds_a_held_lane_only_among_its_own(database, count):
    names = [str(number) for number in range(count)]
    lanes = [f"orders:{name}" for name in names]
    statements = Inbox(TABLES, "billing")
    with database.begin() as connection:
        for name in (*names, "old"):
            hold(connection, name)
    with database.connect() as holder, database.connect() as connection:
        hold(holder, "old", "new")
        for free in (lanes, [*lanes, "orders:missing"]):
            assert list(statements.peek_if_free(connection, free, [])) == free
        for held in ("orders:old", "orders:new"):
            assert statements.peek_if_free(connection, [*lanes, held], []) is None


def test_outcomes_are_replaced_with_lists_that_mariadb_does_not_turn_into_joins(database):
    event_ids = [uuid.UUID(int=number) for number in range(1200)]
    statements = []
    with database.begin() as connection:
        write(connection, "orders:A", event_ids, "dead")
        listen(connection, "before_cursor_execute", lambda *call: statements.append(call[2:4]))
        write(connection, "orders:A", event_ids, "applied")
    assert max(len(values) for sql, values in statements if sql.startswith("DELETE")) < 1000
    assert inbox(database) == {"applied": 1200}


@pytest.mark.parametrize("is_translated", [False, True])
def test_outcomes_are_replaced_without_waiting_for_another_lane(database, make_engine, is_translated):
    if is_translated:
        elsewhere = make_engine(database.url.set(database="information_schema"), isolation_level="READ COMMITTED")
        database = elsewhere.execution_options(schema_translate_map={None: database.url.database})
    event_ids = [uuid.UUID(int=number) for number in range(1000)]
    with database.begin() as connection:
        write(connection, "orders:A", event_ids, "dead")
    with database.connect() as holder, database.begin() as connection:
        write(holder, "orders:B", [uuid.UUID(int=5000)], "applied")
        connection.exec_driver_sql("SET innodb_lock_wait_timeout = 1")
        write(connection, "orders:A", event_ids, "applied")
        assert [row.outcome for row in connection.execute(TABLES.inbox.select())] == ["applied"] * 1000

"""The cleanup deletes a batch with one statement for each consumer, and reads and locks only the rows that go."""

from collections import Counter
from datetime import datetime

import pytest
from sqlalchemy import event, func, select, text

from tests.cleanup.old_rows import OF_CONSUMERS, OLD, OTHERS, add, rows_for
from tests.support.databases import ON_MARIADB_11_TOO, TABLES
from tests.support.rows import add_published, rows_read
from tests.support.timeouts import SHORT
from zzol_relay.telemetry import DeadlockRetried

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_MARIADB_11_TOO, pytest.mark.locks_and_plans]

YOUNG = datetime(2101, 1, 1)


def count_deletes(relay):
    deletes = Counter()

    @event.listens_for(relay._process.database.engine, "before_cursor_execute")
    def count(connection, cursor, statement, parameters, context, many):
        if statement.startswith("DELETE"):
            deletes[context.compiled.statement.table.name] += 1

    return deletes


@pytest.mark.extended
def test_each_table_takes_one_delete_for_each_batch_and_consumer(engine, make_worker):
    for table in OF_CONSUMERS:
        add(engine, table, 150, OLD, ("mail", "rank", "shop"))
    others = (TABLES.undone, TABLES.inbox_dead_letter, TABLES.failure, TABLES.audit)
    for table in others:
        add(engine, table, 450, OLD)
    add_published(engine, "room", 450, hours=48)
    worker = make_worker()
    deletes = count_deletes(worker)
    assert worker.cleanup() == 2 * 150 + 5 * 450
    assert deletes == {table.name: 3 for table in (*OF_CONSUMERS, *others, TABLES.outbox)}


@pytest.mark.extended
@pytest.mark.parametrize(("young", "old", "batch"), [(0, 150, 200), (5000, 1200, 10_000)], ids=["most", "a part"])
def test_cleanup_reads_only_old_rows_and_waits_for_no_handler(young, old, batch, engine, make_worker):
    for table in OF_CONSUMERS:
        add(engine, table, old, OLD)
        add(engine, table, young + 1, YOUNG)
        with engine.connect() as connection:
            connection.execute(text(f"ANALYZE TABLE {table.name}"))
    worker = make_worker(cleanup_batch=batch, database_pool=1, database_timeout=SHORT)
    deleted = []
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as handler:
        for table in OF_CONSUMERS:
            # These rows stay locked, all over the table.
            handler.execute(table.insert(), rows_for(table, 20, datetime(2100, 1, 1)))
        read = rows_read(worker, lambda: deleted.append(worker.cleanup()))
    assert deleted == [2 * old]
    assert worker.facts.of(DeadlockRetried) == []
    # Each is read to find it, and to delete it. A server may count a third time when it deletes.
    # Both statements also look for an open dead letter of each checkpoint.
    assert read < (3 * 2 + 2) * old + 100


@pytest.mark.extended
@pytest.mark.parametrize("table", OTHERS, ids=lambda table: table.name)
def test_cleanup_waits_for_no_open_transaction_in_the_other_tables(table, engine, make_worker):
    """Nearly all rows go, so a server would rather read the whole table."""
    add(engine, table, 1200, OLD)
    with engine.connect() as connection:
        connection.execute(text(f"ANALYZE TABLE {table.name}"))
    worker = make_worker(cleanup_batch=10_000, database_timeout=SHORT)
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as application:
        application.execute(table.insert(), rows_for(table, 1, YOUNG))
        assert worker.cleanup() == 1200
    assert worker.facts.of(DeadlockRetried) == []


@pytest.mark.extended
@pytest.mark.parametrize("table", OTHERS, ids=lambda table: table.name)
def test_a_batch_does_not_read_what_earlier_batches_have_read(table, engine, make_worker):
    young, old = 300, 600
    add(engine, table, young, YOUNG)
    add(engine, table, old, OLD)
    worker = make_worker(cleanup_batch=50, database_pool=1)
    deleted = []
    read = rows_read(worker, lambda: deleted.append(worker.cleanup()))
    assert deleted == [old]
    assert read < young + 3 * old + 200


@pytest.mark.extended
def test_a_checkpoint_that_is_used_meanwhile_stays_and_new_rows_need_not_wait(engine, make_worker):
    table = TABLES.checkpoint
    add(engine, table, 100, OLD)
    # It is in the first batch, which then deletes fewer rows than it has found. The second batch must still follow.
    awake = min(row["channel"] for row in rows_for(table, 100, OLD))
    worker = make_worker(cleanup_batch=60)
    steps = []

    def as_a_handler(statement, *rows):
        with engine.begin() as connection:
            connection.execute(text("SET innodb_lock_wait_timeout = 1"))
            steps.append(connection.execute(statement, *rows).rowcount)

    @event.listens_for(worker._process.database.engine, "before_cursor_execute")
    def before(connection, cursor, statement, *more):
        if statement.startswith("DELETE") and not steps:
            as_a_handler(table.update().where(table.c.channel == awake).values(updated_at=YOUNG))

    @event.listens_for(worker._process.database.engine, "after_cursor_execute")
    def before_its_commit(connection, cursor, statement, *more):
        if statement.startswith("DELETE") and len(steps) == 1:
            as_a_handler(table.insert(), rows_for(table, 50, YOUNG))

    assert worker.cleanup() == 99
    assert steps == [1, 50]
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(table)) == 51


@pytest.mark.extended
def test_the_tables_may_be_in_another_database_than_the_connection(engine, make_relay):
    """The form of DELETE that takes a hint names its table twice."""
    add(engine, TABLES.inbox, 3, OLD)
    elsewhere = engine.url.set(database="information_schema").render_as_string(hide_password=False)
    assert make_relay(elsewhere, [], schema=engine.url.database, worker=False, start=False).cleanup() == 3

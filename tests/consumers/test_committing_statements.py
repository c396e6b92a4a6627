"""A handler can't commit its writes with SQL, so a retry never repeats them."""

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, text
from sqlalchemy.dialects import mysql, sqlite
from sqlalchemy.schema import CreateTable

from tests.support.consumers import add_numbers, commit_unnoticed, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import RelayError
from zzol_relay.consumers.sql.committing_statements import refuse_commit


def create(*prefixes):
    return CreateTable(Table("made", MetaData(), Column("id", Integer), prefixes=prefixes))


COMMITTING = [
    "truncate quest", " /* why */ -- so\n # too\n ALTER TABLE t ADD n INT", "/*!50000 DROP TABLE t */", "COMMIT",
    "BEGIN", "START TRANSACTION", "LOCK TABLES t WRITE", "ANALYZE LOCAL TABLE t",
    "CREATE OR REPLACE VIEW v AS SELECT 1",
    "SET autocommit = 1", "SET @n = 1, @@session.autocommit=ON", "SET @@autocommit=1", "SET PASSWORD = 'x'",
    "SET STATEMENT lock_wait_timeout = 1 FOR TRUNCATE t", "CREATE TABLE temporary_rows (n INT)", create(),
]  # fmt: skip
HARMLESS = [
    "SELECT 'TRUNCATE'", "/* DROP TABLE t */ DELETE FROM t", "CREATE /* a */ TEMPORARY TABLE t (n INT)",
    "CREATE OR REPLACE TEMPORARY TABLE t (n INT)", "DROP  TEMPORARY TABLE t", "DROP PREPARE s", "CHECKSUM TABLE t",
    "ANALYZE SELECT 1", "BEGIN NOT ATOMIC SELECT 1; END", "SET autocommit = 0", "SET @autocommit = 1",
    "SET @text = 'a autocommit = 1'", "LOAD DATA INFILE 'f' INTO TABLE t", "SAVEPOINT s", create("TEMPORARY"),
]  # fmt: skip


def test_the_statements_that_commit():
    def is_refused(statement, dialect=mysql):
        try:
            refuse_commit(statement, dialect.dialect())
        except RelayError:
            return True
        return False

    assert [each for each in COMMITTING + HARMLESS if is_refused(each)] == COMMITTING
    assert [each for each in ("DROP TABLE t", create(), "END") if is_refused(each, sqlite)] == ["END"]


@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("step", "rows", "error"),
    [
        (lambda session: session.execute(text("TRUNCATE effect")), [], "this TRUNCATE statement"),
        (lambda session: session.connection().execute(create()), [], "this CREATE statement"),
        (commit_unnoticed, [1], "had committed its earlier writes"),
    ],
)
def test_no_write_is_repeated(step, rows, error, start_consumer, redis_client, effects):
    def handler(session, event):
        write(session, event)
        step(session)
        raise ConnectionError("the service is down")

    add_numbers(redis_client, "A", [1])
    relay = start_consumer(handler, max_attempts=3)
    wait_until(lambda: group_is_done(redis_client))
    (letter,) = relay.consumer_dead_letters.list()
    assert (effects.of("A"), error in letter.last_error) == (rows, True)

"""Faults in the relay's own tables."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine

from tests.support.outbox import column, execute

_READ_ONLY = 1290


class RefusedRecords:
    """The database refuses to record the next ``count`` successes, with the error of a read-only server."""

    def __init__(self, engine: Engine, count: int) -> None:
        self._engine = engine
        # A rollback doesn't undo changes to a MEMORY table.
        execute(engine, f"CREATE TABLE refusal ENGINE=MEMORY SELECT 0 AS done, {count} AS wanted")
        for statement in ("INSERT", "UPDATE"):
            execute(
                engine,
                f"CREATE TRIGGER refuse_{statement} BEFORE {statement} ON zzol_inbox_event FOR EACH ROW"
                " IF NEW.outcome = 'applied' AND (SELECT done < wanted FROM refusal) THEN"
                "  UPDATE refusal SET done = done + 1;"
                f" SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {_READ_ONLY},"
                "  MESSAGE_TEXT = 'The server is running with the --read-only option';"
                " END IF",
            )

    def count(self) -> int:
        return column(self._engine, "SELECT done FROM refusal")[0]

    def end(self) -> None:
        execute(self._engine, "UPDATE refusal SET wanted = 0")


@contextmanager
def forgotten_transaction(engine: Engine) -> Iterator[Connection]:
    """A connection for ``hold``, like that of a host that has vanished."""
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
        yield connection

"""Scheduling compiles nothing, and takes one statement."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session
from sqlalchemy.sql.compiler import SQLCompiler

from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO
from tests.support.outbox import STREAMS, column
from zzol_relay import Event
from zzol_relay.outbox.recorder import RecordingListener

pytestmark = ON_MARIADB_11_TOO

LATER = timedelta(hours=1)


@pytest.fixture
def relay(engine: Any, relay_tables: Any, make_relay: Any) -> Any:
    return make_relay(engine, STREAMS, start=False)


def statements_of(session: Session) -> list[str]:
    statements: list[str] = []
    event.listen(session.connection(), "before_cursor_execute", lambda *call: statements.append(call[2]))
    return statements


@ON_MYSQLDB_TOO
def test_timers_compile_their_statements_once(relay, engine, monkeypatch):
    def schedule_and_cancel() -> None:
        with Session(engine.execution_options(compiled_cache=None)) as session, session.begin():
            for at in (LATER, datetime.now(UTC) + LATER):
                assert relay.cancel(session, relay.record(session, "room:A", "t", at=at).event_id)

    schedule_and_cancel()
    with monkeypatch.context() as patch:
        patch.setattr(SQLCompiler, "__init__", lambda *_, **__: pytest.fail("a statement was compiled"))
        schedule_and_cancel()


@ON_MYSQLDB_TOO
def test_a_timer_takes_one_insert_and_locks_no_channel(relay, engine):
    with Session(engine) as session, session.begin():
        statements = statements_of(session)
        relay.record(session, "room:A", "t", at=LATER)
    # The other two statements save and restore LAST_INSERT_ID().
    assert ["LAST_INSERT_ID" in each for each in statements] == [True, False, True]
    assert column(engine, "SELECT channel FROM zzol_outbox_channel") == []


@ON_MYSQLDB_TOO
def test_a_timer_does_not_hide_that_an_event_was_rolled_back(relay, engine):
    committed: list[Event] = []
    listener = RecordingListener(recorded=lambda events: None, committed=lambda events, outer: committed.extend(events))
    relay._process.outbox.recorder.listeners.append(listener)
    with Session(engine) as session, session.begin():
        kept = relay.record(session, "room:A", "kept")
        with session.begin_nested() as savepoint:
            relay.record(session, "room:A", "undone")
            savepoint.rollback()
        relay.record(session, "room:A", "t", at=LATER)
    assert committed == [kept]

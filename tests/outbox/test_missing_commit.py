"""``record()`` after the last commit: the framework closes the session, and the event is rolled back."""

from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.databases import ON_ONE_DATABASE
from zzol_relay import Stream
from zzol_relay.base.log import Once
from zzol_relay.outbox import missing_commit

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

WARNING = "before session.commit()"
INSERT = text("INSERT INTO move (id) VALUES (NULL)")


class Base(DeclarativeBase):
    pass


class Move(Base):
    __tablename__ = "move"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def relay(make_relay, engine, monkeypatch):
    monkeypatch.setattr(missing_commit, "_once", Once())
    Base.metadata.create_all(engine)
    return make_relay(engine, [Stream(name="room")], start=False)


def request(relay, session, steps):
    actions = {
        "add": lambda: session.add(Move()),
        "sql": lambda: session.connection().execute(INSERT),
        "many": lambda: session.execute(text("INSERT INTO move (id) VALUES (:id)"), [{"id": None}] * 2),
        "bare": lambda: session.connection().exec_driver_sql(INSERT.text, execution_options={"no_parameters": True}),
        "read": lambda: session.get(Move, 1),
        "record": lambda: relay.record(session, "room:A", "moved", "secret"),
        "record_now": lambda: relay.record_now(session, "room:A", "moved", "secret"),
        "other": lambda: relay.record(session, "room:A", "left"),
        "schedule": lambda: relay.record(session, "room:A", "expired", at=timedelta(hours=1)),
        "savepoint": session.begin_nested,
        "release": lambda: session.get_nested_transaction().commit(),
        "undo": lambda: session.get_nested_transaction().rollback(),
        "commit": session.commit,
        "rollback": session.rollback,
    }
    for step in steps.split():
        actions[step]()
    session.close()


@pytest.mark.parametrize(
    "steps", ["add commit record", "add commit read record read", "sql commit record_now savepoint read undo"]
)
def test_a_missing_commit_warns_once(steps, relay, engine, caplog):
    for _ in range(2):
        request(relay, Session(engine), steps)
        assert caplog.text.count(WARNING) == 1
    assert "secret" not in str([vars(each) for each in caplog.records])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("requests", "types"),
    [
        (["commit record", "commit record other", "commit other"], ["moved", "left"]),
        (["other commit record"], ["moved"]),
        (["commit schedule"], ["expired"]),
        (["commit savepoint record release"], ["moved"]),
        (["commit savepoint record release savepoint savepoint other release undo"], ["moved"]),
    ],
)
def test_the_warning_names_each_lost_type_once(requests, types, relay, engine, caplog):
    for steps in requests:
        request(relay, Session(engine), steps)
    warnings = [message for message in caplog.messages if WARNING in message]
    assert [each.partition("harmless event_type=")[2] for each in warnings] == types


def test_the_warned_types_are_bounded(relay, engine, caplog, monkeypatch):
    monkeypatch.setattr(missing_commit, "_once", Once(limit=1))
    request(relay, Session(engine), "commit record other")
    assert caplog.text.count(WARNING) == 1


@pytest.mark.extended
@pytest.mark.parametrize("autoflush", [True, False])
def test_other_requests_do_not_warn(autoflush, relay, engine, caplog):
    for steps in (
        "record",
        "add record",
        "savepoint release record",
        "add commit read",
        "add commit record commit",
        "add commit record rollback",
        "add commit add record",
        "add commit record add",
        "add commit sql record",
        "add commit many record",
        "add commit bare record",
        "add commit record sql",
        "add commit savepoint record undo",
    ):
        request(relay, Session(engine, autoflush=autoflush), steps)
        assert WARNING not in caplog.text, steps


def test_an_exception_that_closes_the_session_does_not_warn(relay, engine, caplog):
    with suppress(ValueError), Session(engine) as session:
        session.commit()
        relay.record(session, "room:A", "moved")
        raise ValueError
    assert WARNING not in caplog.text


def test_a_session_in_an_outer_transaction_does_not_warn(relay, engine, caplog):
    with engine.begin() as connection:
        session = Session(connection)
        session.commit()
        relay.record(session, "room:A", "moved")
    session.close()
    assert WARNING not in caplog.text


def test_a_request_whose_write_fails_does_not_warn(relay, engine, caplog):
    with Session(engine) as session:
        session.execute(INSERT)
        session.commit()
        relay.record(session, "room:A", "moved")
        with pytest.raises(IntegrityError):
            session.execute(text("INSERT INTO move (id) VALUES (1)"))
    assert WARNING not in caplog.text


def test_a_write_that_a_listener_runs_itself_does_not_warn(relay, engine, make_engine, caplog):
    own = make_engine(engine.url)

    @event.listens_for(own, "do_executemany")
    def execute(cursor, statement, parameters, context):
        cursor.executemany(statement, parameters)
        return True

    request(relay, Session(own), "commit many record")
    assert WARNING not in caplog.text


async def test_an_async_session_warns(relay, engine, caplog):
    on = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    async with AsyncSession(on) as session:
        await session.execute(INSERT)
        await session.commit()
        await relay.arecord(session, "room:A", "moved")
    await on.dispose()
    assert WARNING in caplog.text


def test_a_statement_that_is_not_a_string_still_runs(relay, engine):
    with Session(engine) as session:
        session.commit()
        assert (
            session.connection().exec_driver_sql(b"SELECT 7", execution_options={"no_parameters": True}).scalar() == 7
        )

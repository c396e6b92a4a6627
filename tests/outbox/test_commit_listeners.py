"""A commit with events does not flush before the application's listeners, and checks its events after them."""

import pytest
from sqlalchemy import String, event
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.streams import values
from zzol_relay import Event
from zzol_relay.testing import publish_uncommitted_for_tests

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "listened_row"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50))


@pytest.fixture
def listened(engine):
    Base.metadata.create_all(engine)

    class Listened(Session):
        pass

    return Listened


def audit(session):
    for row in list(session.new):
        session.add(Row(name=f"audit of {row.name}"))


@pytest.mark.parametrize("method", ["record", "record_now"])
def test_a_listener_finds_the_new_objects(engine, listened, make_relay, redis_client, method):
    event.listen(listened, "before_commit", audit)
    relay = make_relay(engine, worker=False)
    with listened(engine) as session, session.begin():
        getattr(relay, method)(session, "room:A", "ordered", 1)
        # Recording flushes what was added before it, as a query does.
        session.add(Row(name="order"))
    assert column(engine, "SELECT name FROM listened_row ORDER BY id") == ["order", "audit of order"]
    assert values(redis_client) == [1]


@pytest.mark.extended
def test_the_commit_looks_for_its_events_once(engine, listened, make_relay):
    event.listen(listened, "before_commit", lambda session: session.add(Row(name="audit")))
    relay = make_relay(engine, worker=False)
    statements = []
    with listened(engine) as session, session.begin():
        relay.record(session, "room:A", "ordered")
        session.add(Row(name="order"))
        event.listen(session.connection(), "before_cursor_execute", lambda *call: statements.append(call[2]))
    assert len([each for each in statements if "outbox_event" in each]) == 1


@pytest.mark.extended
@pytest.mark.parametrize("outer", [None, "rollback_only", "create_savepoint"])
@pytest.mark.parametrize("first", [[], ["first"]], ids=["only the listener records", "both record"])
def test_what_a_listener_rolls_back_is_not_published(engine, listened, make_relay, redis_client, outer, first):
    relay = make_relay(engine, worker=False)

    @event.listens_for(listened, "before_commit")
    def record_and_regret(session):
        relay.record_all(session, [Event("room:A", "t", "kept"), Event("room:A", "t", "kept too")])
        session.connection().exec_driver_sql("SAVEPOINT mine")
        relay.record(session, "room:A", "t", "undone")
        session.connection().exec_driver_sql("ROLLBACK TO SAVEPOINT mine")

    with engine.connect() as connection, publish_uncommitted_for_tests(relay):
        if outer:
            connection.begin()
        with listened(connection, join_transaction_mode=outer or "rollback_only") as session, session.begin():
            for data in first:
                relay.record(session, "room:A", "t", data)
    assert values(redis_client) == [*first, "kept", "kept too"]

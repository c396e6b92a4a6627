"""The first ``Relay()`` of a process may come at any moment, also while SQLAlchemy goes through its listeners."""

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from zzol_relay import Stream
from zzol_relay.telemetry import Recorded

START = """
    import atexit, importlib, os, pkgutil, sys
    from sqlalchemy import Engine, Pool, create_engine, event, text
    from sqlalchemy.orm import Session
    import zzol_relay

    engine = create_engine(os.environ["ZZOL_DATABASE_URL"])

    def make_relay():
        return zzol_relay.Relay(engine, [zzol_relay.Stream(name="room")], mode="polling")
"""


@pytest.fixture
def env(sqlite_url, tmp_path):
    """These programs only record, so they need no Redis."""
    return {"ZZOL_DATABASE_URL": sqlite_url, "ZZOL_REDIS_URL": f"unix://{tmp_path}/none"}


@pytest.mark.extended
@pytest.mark.parametrize("moment", ["after_begin", "before_commit", "after_commit", "after_transaction_end"])
def test_in_a_listener_of_all_sessions(moment, run_child, sqlite_engine, env):
    script = """
    @event.listens_for(Session, sys.argv[1], once=True)
    def first_use(session, *more):
        relay = make_relay()
        if sys.argv[1] == "before_commit":
            relay.record(session, "room:A", "now")
            relay.record(session, "room:A", "last")
        print("made")

    with Session(engine) as session, session.begin():
        session.execute(text("SELECT 1"))
    """
    assert run_child(START + script, moment, **env).output() == ["made"]
    recorded = column(sqlite_engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id")
    assert recorded == (["now", "last"] if moment == "before_commit" else [])


@pytest.mark.release
def test_nothing_that_loads_later_listens_to_a_whole_class(run_child, sqlite_engine, env):
    script = """
    def listeners():
        kinds = (Session.dispatch, Engine.dispatch, Pool.dispatch)
        events = [getattr(kind, name) for kind in kinds for name in kind._event_names]
        return {listener for each in events for of_class in each._clslevel.values() for listener in of_class}

    before = listeners()
    make_relay()
    for module in pkgutil.walk_packages(zzol_relay.__path__, "zzol_relay."):
        if not module.name.startswith("zzol_relay.django.") and not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    print([each for each in listeners() - before if each.__module__.startswith("zzol_relay")])
    """
    assert run_child(START + script, **env).output() == ["[]"]


@pytest.mark.extended
def test_when_the_program_exits(run_child, sqlite_engine, env):
    """By then, some modules of the standard library refuse to be imported."""
    script = """
    @atexit.register
    def say_goodbye():
        relay = make_relay()
        with relay.begin(engine) as connection:
            print(relay.record_now(connection, "room:A", "goodbye").sequence)
    """
    child = run_child(START + script, **env)
    assert child.output() == ["1"], child.errors


@pytest.mark.extended
def test_in_a_listener_for_errors(sqlite_engine, make_relay):
    made = []
    event.listen(
        sqlite_engine, "handle_error", lambda context: made.append(make_relay(sqlite_engine, start=False)), once=True
    )
    with sqlite_engine.connect() as connection, pytest.raises(DBAPIError, match="no such table"):
        connection.execute(text("SELECT 1 FROM missing"))
    assert made


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_a_listener_that_records_first_and_rolls_back_publishes_nothing(engine, make_relay):
    """Our own listener runs before it, when the Session has no event yet."""
    relay = make_relay(engine, [Stream(name="room")], worker=False)
    with Session(engine) as session:

        @event.listens_for(session, "before_commit")
        def record_and_regret(session):
            savepoint = session.begin_nested()
            relay.record(session, "room:A", "undone")
            savepoint.rollback()

        session.commit()
    assert column(engine, "SELECT id FROM zzol_outbox_event") == []
    assert relay.facts.of(Recorded) == []

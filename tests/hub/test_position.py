"""A backend reads its state and the channel's position from one snapshot, in SQL or in Python."""

import pymysql
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import column, execute, record
from tests.support.procedures import call, commit_one, connect, run
from zzol_relay import ConfigurationError, InvalidEventError, RecordingError, SchemaError, Settings, Stream, sql_api
from zzol_relay.testing import run_consumers
from zzol_relay.testing.clock import reset_clock

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

STREAMS = [Stream(name="room", durable=True), Stream(name="news")]
STATE = "SELECT COUNT(*) FROM zzol_outbox_event WHERE channel = 'room:A'"


@pytest.fixture
def relay(engine, make_relay):
    made = make_relay(engine, STREAMS, mode="polling", worker=False, start=False)
    made.run_once()
    return made


@pytest.fixture
def epoch(engine, relay):
    return column(engine, "SELECT durable_epoch FROM zzol_relay_stream WHERE name = 'room'")[0]


@pytest.fixture
def owner(engine, relay):
    url = create_user(engine, "procedures")
    sql_api.install(url.render_as_string(hide_password=False), STREAMS)
    return url


def position(connection, channel="room:A"):
    with connection.cursor(pymysql.cursors.DictCursor) as cursor:
        cursor.execute("CALL zzol_position(%s)", (channel,))
        (row,) = cursor.fetchall()
    return row["offset"], row["epoch"]


def test_the_call_reads_the_snapshot_and_holds_nobody_up(engine, owner, epoch):
    with connect(create_user(engine, "caller")) as caller:
        assert position(caller) == position(caller, "room:방 🎲") == (0, epoch)
    commit_one(engine.url)
    short_timeout = {"init_command": "SET innodb_lock_wait_timeout = 1"}
    with connect(engine.url, **short_timeout) as reader, connect(engine.url, **short_timeout) as writer:
        for state_first in (False, True):
            run(reader, "START TRANSACTION READ ONLY")
            call(writer)
            before = run(reader, STATE) if state_first else position(reader)[0]
            call(writer)
            writer.commit()
            assert position(reader) == (run(reader, STATE), epoch) == (before, epoch)
            reader.commit()
        # Nothing is published yet.
        assert position(reader) == (5, epoch)
        assert position(reader, "room:a") == (0, epoch)


@pytest.mark.extended
def test_read_committed_and_own_events(engine, owner, epoch):
    with connect(engine.url) as backend:
        run(backend, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        backend.begin()
        assert position(backend)[0] == 0
        commit_one(engine.url)
        assert position(backend)[0] == run(backend, STATE) == 1
        backend.commit()

        call(backend)
        assert position(backend)[0] == run(backend, STATE) == 2
        backend.rollback()

        # Why the position must be read before an event is recorded, unless that event comes first of all.
        assert run(backend, STATE) == 1
        commit_one(engine.url)
        call(backend)
        assert (position(backend)[0], run(backend, STATE)) == (3, 2)


@pytest.mark.extended
def test_refusals_of_the_call(engine, owner):
    with connect(engine.url, autocommit=True) as backend:
        with pytest.raises(pymysql.OperationalError, match="zzol-relay: no transaction is open"):
            position(backend)
        backend.begin()
        call(backend)
        for channel, message in (
            ("news:A", "the stream news is not durable"),
            ("x" * 64 + ":A", "x is not durable"),
            *((each, "channel: pass a stream and a key") for each in (None, "", "room", "room:", "방:A")),
            ("room:" + "x" * 100_000, "channel: pass a stream and a key"),
        ):
            with pytest.raises(pymysql.OperationalError, match=f"1644, 'zzol-relay: .*{message}"):
                position(backend, channel)
        assert position(backend)[0] == 1


@pytest.mark.extended
def test_an_installation_of_version_3_only_needs_the_new_grant_for_durable_streams(engine, owner):
    address, user = owner.render_as_string(hide_password=False), f"'{owner.username}'@'127.0.0.1'"
    execute(engine, "DROP PROCEDURE zzol_position")
    execute(engine, f"REVOKE SELECT ON zzol_relay_stream FROM {user}")
    ordinary = [Stream(name="room")]
    assert sql_api.install(engine, ordinary) == sql_api.problems(engine, ordinary) == []
    assert "zzol_position does not exist" in sql_api.problems(engine, STREAMS)[0]
    assert sql_api.install(address, ordinary) == ["created zzol_position"]
    line = sql_api.check(Settings(database_url=address), [])
    assert (line.verdict, "grant SELECT on zzol_relay_stream" in line.fix) == ("warn", True)
    with pytest.raises(SchemaError, match=f"grant SELECT on zzol_relay_stream .* to {owner.username}"):
        sql_api.install(address, STREAMS)
    execute(engine, f"GRANT SELECT ON zzol_relay_stream TO {user}")
    assert sql_api.install(address, STREAMS) == []
    assert sql_api.check(Settings(database_url=address), []).verdict == "ok"


def check_python(relay, engine):
    scoped = scoped_session(sessionmaker(engine))
    with Session(engine) as session, engine.connect() as connection:
        for count, target in enumerate((session, connection, scoped)):
            found = relay.position(target, "room:A")
            record(relay, engine)
            assert found.offset == target.scalar(text(STATE)) == count
            target.rollback()
            assert relay.position(target, "room:A") == (count + 1, found.epoch)
    scoped.remove()
    return found.epoch


def test_relay_position_matches_the_snapshot_and_rejects_invalid_arguments(engine, relay, epoch):
    assert check_python(relay, engine) == epoch
    with Session(engine) as session, engine.execution_options(isolation_level="AUTOCOMMIT").connect() as autocommit:
        for target, channel, error, message in (
            (session, "news:A", ConfigurationError, "the stream news is not durable"),
            (session, "other:A", ConfigurationError, "the stream other is not durable"),
            (session, "room", InvalidEventError, "has no key"),
            (session, 7, InvalidEventError, "not a string"),
            (autocommit, "room:A", ConfigurationError, "AUTOCOMMIT"),
            (engine, "room:A", ConfigurationError, "Pass a Session"),
            (Session(), "room:A", ConfigurationError, "no engine"),
        ):
            with pytest.raises(error, match=message):
                relay.position(target, channel)


@pytest.fixture
def read_committed(engine):
    theirs = create_engine(engine.url, isolation_level="READ COMMITTED")
    yield theirs
    theirs.dispose()


def test_read_committed_is_raised_for_one_transaction_or_refused(engine, read_committed, relay):
    check_python(relay, read_committed)
    with read_committed.connect() as connection:
        found = relay.position(connection, "room:A")
        record(relay, engine)
        assert relay.position(connection, "room:A") == found
        connection.commit()

        assert connection.get_isolation_level() == "READ COMMITTED"
        before = connection.scalar(text(STATE))
        record(relay, engine)
        assert connection.scalar(text(STATE)) == before + 1
        with pytest.raises(RecordingError, match="begun under READ COMMITTED"):
            relay.position(connection, "room:A")


@ON_ONE_DATABASE
@pytest.mark.parametrize("is_read_committed", [True, False])
async def test_handlers_snapshots_and_a_tests_outer_transaction_are_not_refused(
    engine, read_committed, make_relay, is_read_committed
):
    engine = read_committed if is_read_committed else engine
    relay, found = make_relay(engine, [Stream(name="room", durable=True, groups=True)], start=False), []

    @relay.consumer("reader", stream="room")
    def read(session, event=None):
        session.scalar(text(STATE))
        found.extend(relay.position(each, "room:A").offset for each in (session, session.connection()))

    record(relay, engine)
    await run_consumers(relay, timeout=50)
    await relay.snapshot("room:A", read)
    reset_clock(relay)
    with engine.begin() as outer, Session(outer, join_transaction_mode="create_savepoint") as session:
        read(session)
    assert found == [1] * 6


@ON_ONE_DATABASE
async def test_an_async_session(engine, relay, epoch):
    theirs = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    async with AsyncSession(theirs) as session:
        assert await relay.aposition(session, "room:A") == (0, epoch)
        record(relay, engine)
        assert await session.scalar(text(STATE)) == 0
        with pytest.raises(ConfigurationError, match="aposition"):
            relay.position(session, "room:A")
    await theirs.dispose()


@ON_ONE_DATABASE
def test_relay_position_works_on_sqlite(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, STREAMS, mode="polling", worker=False, start=False)
    relay.run_once()
    pooled = create_engine(sqlite_engine.url)
    assert check_python(relay, pooled)
    pooled.dispose()

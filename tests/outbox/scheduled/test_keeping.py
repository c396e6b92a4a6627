"""``replace=False`` keeps a waiting timer, and steady callers can't keep it from firing."""

from datetime import timedelta

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.outbox import STREAMS, column, execute
from tests.support.streams import outbox_rows
from zzol_relay import InvalidEventError
from zzol_relay.testing import recorded_events

NOW, LATER = timedelta(0), timedelta(hours=1)
WAITING = "SELECT payload FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL ORDER BY payload"


@pytest.fixture
def relay(engine, relay_tables, make_relay):
    return make_relay(engine, STREAMS, start=False)


@pytest.fixture(params=["server", "sqlite"])
def anywhere(request, engine, relay_tables, make_relay):
    if request.param == "sqlite":
        engine = request.getfixturevalue("sqlite_engine")
    return make_relay(engine, STREAMS, start=False), engine


def keep(relay, session, data, at=LATER, channel="room:A"):
    return relay.record(session, channel, "t", data, at=at, name="rebuild", replace=False)


def ask(relay, engine, data, at=LATER):
    with Session(engine) as session, session.begin():
        return keep(relay, session, data, at)


def fire(relay):
    relay._process.scheduled.run_once(always=True)


def test_only_a_waiting_timer_is_kept(anywhere):
    relay, engine = anywhere
    with recorded_events(relay) as events:
        first = ask(relay, engine, 1)
        due = column(engine, "SELECT due_at FROM zzol_outbox_scheduled")
        assert ask(relay, engine, 2, NOW) is None
    assert events.scheduled.one().event_id == first.event_id
    assert (column(engine, WAITING), column(engine, "SELECT due_at FROM zzol_outbox_scheduled")) == ([b"1"], due)
    with Session(engine) as session:
        assert relay.cancel(session, channel="room:A", name="rebuild")
        session.commit()
        assert keep(relay, session, "rolled back")
    for data in (3, 4):
        assert ask(relay, engine, data, NOW)
        fire(relay)
    assert outbox_rows(engine, "payload, sequence") == [(b"3", 1), (b"4", 2)]


def test_a_due_timer_gives_up_its_name_and_fires_unchanged(anywhere):
    relay, engine = anywhere
    first = ask(relay, engine, {"방": 1}, NOW)
    assert ask(relay, engine, 2)
    assert ask(relay, engine, 3) is None
    fire(relay)
    assert outbox_rows(engine, "event_id, payload") == [(first.event_id.bytes, '{"방":1}'.encode())]
    assert column(engine, WAITING) == [b"2"]


@ON_MARIADB_11_TOO
def test_a_kept_timer_waits_for_the_commit_but_not_for_the_next_caller(relay, engine):
    ask(relay, engine, 1)
    with Session(engine) as session, session.begin():
        session.execute(text("SELECT * FROM zzol_outbox_scheduled"))
        # The row changes after this transaction's snapshot.
        execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = due_at + INTERVAL 1 HOUR")
        assert keep(relay, session, 2) is None
        assert column(engine, "SELECT id FROM zzol_outbox_scheduled FOR UPDATE SKIP LOCKED") == []
    execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = created_at + INTERVAL 1 MICROSECOND")
    ask(relay, engine, 3)
    with Session(engine) as session, session.begin():
        assert keep(relay, session, 4) is None
        fire(relay)
        assert outbox_rows(engine, "payload") == [(b"1",)]


@ON_MARIADB_11_TOO
@pytest.mark.extended
@pytest.mark.parametrize("at", [NOW, LATER], ids=["due", "waiting"])
def test_other_timers_and_the_insert_id_are_left_alone(relay, engine, at):
    ask(relay, engine, 1, at)
    with Session(engine) as session, session.begin(), Session(engine) as other, other.begin():
        session.execute(text("DO LAST_INSERT_ID(77)"))
        keep(relay, session, 2)
        assert session.scalar(text("SELECT LAST_INSERT_ID()")) == 77
        other.execute(text("SET innodb_lock_wait_timeout = 5"))
        assert keep(relay, other, 3, channel="room:B")
        relay.record(other, "room:A", "t", 4, at=NOW)


@ON_ONE_DATABASE
@pytest.mark.parametrize("options", [{}, {"at": LATER}, {"name": "rebuild"}])
def test_keeping_needs_a_time_and_a_name(relay, engine, options):
    with Session(engine) as session, pytest.raises(InvalidEventError, match="pass at="):
        relay.record(session, "room:A", "t", replace=False, **options)


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_with_an_async_session(relay, engine, driver):
    twin = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    async with AsyncSession(twin) as session, session.begin():
        options = {"name": "rebuild", "replace": False}
        results = [await relay.arecord(session, "room:A", "t", 1, at=at, **options) for at in (NOW, LATER, LATER)]
    await twin.dispose()
    assert [each is None for each in results] == [False, False, True]
    assert column(engine, WAITING) == [b"1", b"1"]

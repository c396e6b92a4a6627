"""``arecord``, ``arecord_all`` and ``acancel`` work in the transaction of an ``AsyncSession``."""

import asyncio
import uuid
from datetime import timedelta

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import until
from zzol_relay import Event, RecordingError


@ON_ONE_DATABASE
@pytest.mark.parametrize("scoped", [False, True])
async def test_awaitable_calls_belong_to_the_transaction(engine, relay_tables, make_relay, redis_client, scoped):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine)
    sessions = async_sessionmaker(async_engine)
    session = async_scoped_session(sessions, asyncio.current_task) if scoped else sessions()

    await relay.arecord(session, "room:A", "undone")
    await session.rollback()
    first = await relay.arecord(session, "room:A", "first", {"n": 1})
    others = await relay.arecord_all(session, (Event("room:A", name) for name in ("second", "third")))
    cancelled = await relay.arecord(session, Event("room:A", "cancelled"), at=timedelta(hours=1))
    await relay.arecord(session, "room:A", "later", at=timedelta(hours=1))
    assert [await relay.acancel(session, cancelled.event_id) for _ in range(2)] == [True, False]
    await session.commit()
    await session.close()
    await async_engine.dispose()

    assert [event.sequence for event in (first, *others)] == [1, 2, 3]
    await until(lambda: redis_client.xlen("zzol:{room:0}") == 3)
    sent = [(fields["type"], fields["data"]) for _, fields in redis_client.xrange("zzol:{room:0}")]
    assert sent == [("first", '{"n":1}'), ("second", "null"), ("third", "null")]
    assert column(engine, "SELECT event_type FROM zzol_outbox_scheduled WHERE ended_at IS NULL") == ["later"]


async def test_a_plain_session_is_refused(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, start=False)
    with Session(sqlite_engine) as session, pytest.raises(RecordingError, match="pass an AsyncSession, not Session"):
        await relay.arecord(session, "room:A", "created")


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("record", ("room:A", "created")),
        ("record_all", ([Event("room:A", "created")],)),
        ("record_now", ("room:A", "created")),
        ("cancel", (uuid.UUID(int=1),)),
        ("block", ("eve",)),
        ("unblock", ("eve",)),
    ],
)
def test_a_plain_call_with_an_async_session_names_its_awaitable_form(sqlite_engine, make_relay, method, arguments):
    relay = make_relay(sqlite_engine, start=False)
    with pytest.raises(RecordingError, match=rf"await relay\.a{method}\("):
        getattr(relay, method)(AsyncSession(), *arguments)

"""The database drivers: those that are supported do everything, and the others are refused at once."""

import asyncio
import sys
import threading

import pymysql
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from tests.support.consumers import group_is_done, order, record
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, Event, RecordingError, Relay, Settings, Stream
from zzol_relay.base.database.connections.connection import Database

ROOM = [Stream(name="room")]
EVENT = Event("room:A", "t")
SUPPORTED = "use mysql\\+pymysql:// or mysql\\+mysqldb://"


@pytest.mark.parametrize("driver", ["mysqlconnector", "mariadbconnector", "pyodbc", "cymysql"])
@pytest.mark.parametrize("dialect", ["mysql", "mariadb"])
def test_other_drivers_are_refused_at_once(dialect, driver):
    advice = rf"use {dialect}\+pymysql:// or {dialect}\+mysqldb://.* {dialect}\+asyncmy:// or {dialect}\+aiomysql://"
    with pytest.raises(ConfigurationError, match=f"driver '{driver}' is not supported: {advice}"):
        Relay(f"{dialect}+{driver}://app:secret@127.0.0.1/game", ROOM)


@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
def test_nothing_is_recorded_over_another_driver(engine, make_relay):
    """The relay has an engine of its own. That of the session works as PyMySQL does."""
    theirs = create_engine(engine.url.set(drivername="mysql+cymysql"), module=pymysql)
    relay = make_relay(engine, start=False)
    with Session(theirs) as session, pytest.raises(RecordingError, match=SUPPORTED):
        relay.record(session, EVENT)


@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
async def test_an_asyncio_engine_in_autocommit_is_refused(driver, database_url, make_relay):
    """Each statement would be committed on its own, and a rolled-back event published."""
    relay = make_relay(database_url, ROOM, start=False)
    engine = create_async_engine(database_url.replace("pymysql", driver), isolation_level="AUTOCOMMIT")
    async with AsyncSession(engine) as session:
        with pytest.raises(RecordingError, match="AUTOCOMMIT"):
            await session.run_sync(relay.record, EVENT)
    await engine.dispose()


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_consumers_run_with_the_url_of_an_asyncio_driver(driver, engine, redis_client, start_consumer, effects):
    """A URL gives a consumer a synchronous engine: that of an asyncio driver ended in MissingGreenlet."""
    relay = start_consumer(on=engine.url.set(drivername=f"mysql+{driver}").render_as_string(hide_password=False))
    record(relay, engine, [order("A", 1)])
    wait_until(lambda: effects.all() == [("A", 1)] and group_is_done(redis_client))


@pytest.mark.extended
async def test_the_relay_never_touches_how_the_applications_asyncio_engine_connects(database_url):
    """The first view of a dashboard made a pool while requests opened connections; one of them got a dict instead."""
    engine = create_async_engine(database_url.replace("pymysql", "aiomysql"), poolclass=NullPool)
    stopping = threading.Event()

    def make_pools() -> None:
        while not stopping.is_set():
            Database(engine, Settings()).dispose()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    making = asyncio.create_task(asyncio.to_thread(make_pools))
    try:
        for _ in range(300):
            async with engine.connect() as connection:
                assert (await connection.execute(text("SELECT 1"))).scalar() == 1
    finally:
        stopping.set()
        await making
        sys.setswitchinterval(interval)

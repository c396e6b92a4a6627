"""Another server has become the primary. Connections to the old one stay open: they read old rows and cannot write."""

import asyncio
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from tests.support.consumers import FAST, ORDERS, Effects, order, write
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.outbox import execute, record
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import Event, InboundEvent, InvalidEventError, RecordingError, Stream
from zzol_relay.embedded import DatabaseServer

pytestmark = pytest.mark.usefixtures("relay_tables")


class Switched:
    """An engine whose new connections lead to the old primary until ``switch()``."""

    def __init__(self, new: Engine, driver: str, **old: object) -> None:
        self._old = old
        url = new.url.set(drivername=f"mysql+{driver}")
        self.engine = create_engine(url) if driver == "pymysql" else create_async_engine(url)
        event.listen(getattr(self.engine, "sync_engine", self.engine), "do_connect", self._choose)

    def switch(self) -> None:
        self._old = {}

    async def dispose(self) -> None:
        if isinstance(self.engine, AsyncEngine):
            await self.engine.dispose()
        else:
            self.engine.dispose()

    def _choose(self, dialect: Any, record: Any, arguments: Any, keywords: dict[str, Any]) -> None:
        keywords |= self._old


@pytest.fixture
def old_primary(database_server: DatabaseServer) -> Iterator[str]:
    """The name of a database that knows nothing of later events, and refuses writes as a read-only server does."""
    name = "old_primary"
    engine = create_engine(database_server.create_database(name))
    TABLES.metadata.create_all(engine)
    refuse = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = 'running with the --read-only option'"
    for table in TABLES.metadata.tables:
        execute(engine, f"CREATE TRIGGER no_{table} BEFORE INSERT ON {table} FOR EACH ROW {refuse}")
    engine.dispose()
    yield name
    database_server.drop_database(name)


def test_an_idle_relay_finds_the_new_primary(engine, old_primary, make_relay, redis_client, facts):
    server = Switched(engine, "pymysql", database=old_primary)
    make_relay(server.engine)
    facts.wait_for_beats("poller", 1)
    server.switch()
    record(make_relay(engine, start=False, mode="polling"), engine, count=3)
    facts.wait_until(lambda: statuses(engine) == {"PUBLISHED": 3})
    assert len(entries(redis_client)) == 3
    asyncio.run(server.dispose())


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["pymysql", "asyncmy"])
async def test_consumers_find_the_new_primary(driver, engine, make_relay, facts):
    """Their connections are the application's, whose pool keeps them for ever by default."""
    effects = Effects(engine)
    server = Switched(engine, driver, init_command="SET SESSION TRANSACTION READ ONLY")

    async def write_async(session: AsyncSession, inbound: InboundEvent) -> None:
        await session.run_sync(write, inbound)

    relay = make_relay(server.engine, [ORDERS], start=False, **FAST)
    relay.consumer("billing", stream="orders")(write if driver == "pymysql" else write_async)
    async with relay:
        await relay.publish(order("A", 1))
        await facts.until(lambda fact: "1792" in getattr(fact, "error", ""))
        server.switch()
        await asyncio.to_thread(wait_until, lambda: effects.of("A") == [1])
    await server.dispose()


@pytest.fixture(scope="module")
def second_server() -> Iterator[DatabaseServer]:
    with DatabaseServer(kind="mariadb") as server:
        yield server


@pytest.fixture
def old_server(second_server: DatabaseServer, engine: Engine) -> Iterator[dict[str, object]]:
    """The connect arguments for another server, which has the same database with empty tables."""
    name = str(engine.url.database)
    old = create_engine(second_server.create_database(name), poolclass=NullPool)
    TABLES.metadata.create_all(old)
    yield {"port": old.url.port, "user": old.url.username, "password": old.url.password or ""}
    second_server.drop_database(name)


def keeps_the_order(relay, session):
    relay.record(session, "room:A", "first")
    session.execute(text("DO 1"))
    assert relay.record_now(session, "room:A", "second").sequence == 2


def refuses_the_position(relay, session):
    relay.record(session, "room:A", "first")
    session.execute(text("DO 1"))
    with pytest.raises(RecordingError, match="position"):
        relay.position(session, "room:A")


def refuses_a_recorded_id(relay, session):
    recorded = relay.record(session, "room:A", "first")
    session.commit()
    for at in (None, "1h"):
        with pytest.raises(InvalidEventError, match="event_id"):
            relay.record(session, Event("room:A", "again", event_id=recorded.event_id), at=at)


def cancels(relay, session):
    assert relay.cancel(session, relay.record(session, "room:A", "timer", at="1h").event_id)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("check", [keeps_the_order, refuses_the_position, refuses_a_recorded_id, cancels])
@pytest.mark.parametrize("can_follow", [True, False])
def test_lookups_ask_the_server_of_the_transaction(check, can_follow, engine, old_server, make_relay):
    server = Switched(engine, "pymysql", **old_server)
    streams = [Stream(name="room", durable=True)]
    make_relay(engine, streams, start=False).run_once()
    relay = make_relay(server.engine, streams, start=False, mode="polling")
    with Session(server.engine) as session:
        relay.record(session, Event("room:A", "opens_the_connection_for_lookups", event_id=uuid.uuid4()))
    if can_follow:
        server.switch()
    with Session(engine) as session:
        check(relay, session)
    asyncio.run(server.dispose())

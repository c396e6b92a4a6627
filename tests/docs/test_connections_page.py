"""The timeouts that docs/running/connections.md advises do what it says. Here they are 3 seconds instead of 60."""

import asyncio
import re

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from loadtest.harness.proxy import HOST, TcpProxy
from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.processes import ROOT

pytestmark = [pytest.mark.docs, pytest.mark.usefixtures("relay_tables"), pytest.mark.timed, pytest.mark.timeout(60)]


@pytest.fixture
def proxy(engine):
    with TcpProxy(HOST, engine.url.port) as proxy:
        yield proxy


@pytest.fixture
def advised(engine, proxy):
    page = (ROOT / "docs/running/connections.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"(?s)```python\n(limits = .*?)```", page)
    names = {"create_engine": create_engine, "url": engine.url.set(port=proxy.port)}
    exec(code.replace("60", "3"), names)
    yield names["engine"]
    proxy.cut()
    names["engine"].dispose()


@ON_MYSQLDB_TOO
def test_a_commit_fails_and_its_channel_becomes_free(advised, proxy, engine, make_relay):
    relay = make_relay(advised, start=False, mode="polling")
    with Session(advised) as session:
        relay.record_now(session, "room:A", "lost")
        proxy.forget_connections()
        with pytest.raises(OperationalError):
            session.commit()

    with Session(engine) as session, session.begin():
        session.execute(text("SET innodb_lock_wait_timeout = 20"))
        event = make_relay(engine, start=False, mode="polling").record(session, "room:A", "next")
    assert event.sequence == 1


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
async def test_a_timeout_of_asyncio_ends_a_commit(driver, engine, proxy):
    url = engine.url.set(drivername=f"mysql+{driver}", port=proxy.port)
    limits = {"init_command": "SET wait_timeout = 3, lock_wait_timeout = 50"}
    advised = create_async_engine(url, connect_args=limits, pool_pre_ping=True)

    async def commit():
        async with asyncio.timeout(3), AsyncSession(advised) as session, session.begin():
            await session.execute(text("DELETE FROM zzol_relay_pause"))
            proxy.forget_connections()

    with pytest.raises(TimeoutError):
        await commit()
    proxy.cut()
    await advised.dispose()

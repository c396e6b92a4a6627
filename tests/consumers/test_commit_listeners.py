"""With a ``before_commit`` listener, the commit flushes a handler's changes."""

import logging

import pytest
from sqlalchemy import event as events
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tests.support.consumers import FAST, ORDERS
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.waiting import until

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

TOKEN = "a-secret-of-the-user"


class Base(DeclarativeBase):
    pass


class Login(Base):
    __tablename__ = "login"
    id: Mapped[int] = mapped_column(primary_key=True)
    token: Mapped[str]


def handle(session, event):
    events.listen(getattr(session, "sync_session", session), "before_commit", lambda session: None)
    session.add(Login(id=1, token=event.data))


async def handle_async(session, event):
    handle(session, event)


@pytest.mark.parametrize("handler", [handle, handle_async])
async def test_a_failed_flush_is_logged_without_its_parameters(engine, make_relay, caplog, handler):
    execute(engine, "CREATE TABLE login (id INT PRIMARY KEY, token VARCHAR(50))")
    execute(engine, "INSERT INTO login VALUES (1, '')")
    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_relay(engine if handler is handle else async_engine, [ORDERS], start=False, max_attempts=2, **FAST)
    relay.consumer("logins", stream="orders")(handler)
    async with relay:
        await relay.publish("orders:A", "logged_in", TOKEN)
        await until(lambda: "entry is a dead letter" in caplog.text)
    await async_engine.dispose()
    originals = "".join(logging.Formatter().formatException(each.exc_info) for each in caplog.records if each.exc_info)
    assert "INSERT INTO login" in originals
    assert TOKEN not in originals + caplog.text

"""A handler gets the class of session that its consumer names."""

import importlib

import pytest
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from tests.support.consumers import add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.requirements import require_module
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError, RelayError

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_the_page_counts_wins_with_sqlmodel(engine, redis_server):
    require_module("sqlmodel")
    servers = {
        "mysql+pymysql://app:secret@127.0.0.1/game": engine.url.render_as_string(hide_password=False),
        "redis://127.0.0.1:6379/0": redis_server.url,
    }
    names = {"__name__": __name__}
    exec(Page("reference/consumer-reference.md", servers).programs["scores.py"], names)
    execute(engine, "CREATE TABLE player (name VARCHAR(9) PRIMARY KEY, wins INT)")
    execute(engine, "INSERT INTO player VALUES ('ann', 0)")
    with names["relay"] as relay:
        with names["Session"](names["engine"]) as session, session.begin():
            for _ in range(3):
                relay.record(session, "results:1", "finished", {"winner": "ann"})
        wait_until(lambda: column(engine, "SELECT wins FROM player") == [3])
    names["engine"].dispose()


@pytest.mark.extended
async def test_an_async_handler_gets_the_session_of_sqlmodel(engine, make_shop, effects, redis_client):
    require_module("sqlmodel")
    chosen = importlib.import_module("sqlmodel.ext.asyncio.session").AsyncSession
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_shop(on=async_engine)

    @relay.consumer("billing", stream="orders", session_class=chosen)
    async def handle(session, event):
        await session.exec(text("INSERT INTO effect (channel, number) VALUES ('A', :n)"), params={"n": event.data})
        assert isinstance(session.sync_session, chosen.sync_session_class)
        with pytest.raises(RelayError, match="must not commit"):
            await session.commit()

    add_numbers(redis_client, "A", [1, 2])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    await async_engine.dispose()
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
def test_the_class_keeps_its_listeners_and_cannot_commit(start_consumer, effects, redis_client):
    maker, begun = sessionmaker(), []
    events.listen(maker, "after_begin", lambda session, *_: begun.append(session))

    def handle(session, event):
        assert session in begun
        write(session, event)
        with pytest.raises(RelayError, match="must not commit"):
            session.commit()

    add_numbers(redis_client, "A", [1, 2])
    start_consumer(handle, declare={"session_class": maker.class_})
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
@pytest.mark.parametrize("chosen", [AsyncSession, sessionmaker(), Session()], ids=["async", "maker", "instance"])
def test_what_does_not_fit_the_handler_is_refused(make_shop, chosen):
    with pytest.raises(ConfigurationError, match="subclass of SQLAlchemy's Session"):
        make_shop().consumer("billing", stream="orders", session_class=chosen)(write)

"""A dead letter does not need the application's session, and is logged only once it is written."""

import contextvars

import pytest
from sqlalchemy import event as events
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

TABLE = "zzol_inbox_dead_letter"


def fail(*arguments, **keywords):
    raise RuntimeError("needs a request")


class FailsAtCreation(Session):
    __init__ = fail


class FailsAtCommit(Session):
    pass


events.listen(FailsAtCommit, "before_commit", fail)


class AsyncFailsAtCommit(AsyncSession):
    sync_session_class = FailsAtCommit


async def handle_async(session, event):
    pass


@pytest.mark.parametrize("chosen", [FailsAtCreation, FailsAtCommit, AsyncFailsAtCommit])
async def test_a_broken_session_class_ends_in_a_dead_letter(chosen, engine, make_shop, redis_client, caplog):
    is_async = issubclass(chosen, AsyncSession)
    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_shop(on=async_engine if is_async else engine)
    handler = handle_async if is_async else lambda session, event: None
    relay.consumer("billing", stream="orders", session_class=chosen, max_attempts=2)(handler)
    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    await async_engine.dispose()
    (error,) = column(engine, f"SELECT last_error FROM {TABLE}")
    assert "needs a request" in error
    assert caplog.text.count("entry is a dead letter") == 1


@pytest.mark.extended
def test_a_dead_letter_is_logged_only_when_it_is_written(engine, start_consumer, redis_client, caplog):
    execute(engine, f"CREATE TRIGGER refuse BEFORE INSERT ON {TABLE} FOR EACH ROW SIGNAL SQLSTATE '45000'")
    try:
        add_numbers(redis_client, "A", [1])
        start_consumer(fail, max_attempts=1)
        wait_until(lambda: "could not record the outcome" in caplog.text)
        assert "entry is a dead letter" not in caplog.text
    finally:
        execute(engine, "DROP TRIGGER refuse")
    wait_until(lambda: group_is_done(redis_client))
    assert column(engine, f"SELECT COUNT(*) FROM {TABLE}") == [1]
    assert caplog.text.count("entry is a dead letter") == 1


@pytest.mark.extended
async def test_an_own_run_sync_is_refused_with_advice_that_works(engine, make_shop, redis_client):
    tenant = contextvars.ContextVar("tenant", default=None)
    seen = []

    class Entering(AsyncSession):
        async def __aenter__(self):
            self.token = tenant.set("acme")
            return await super().__aenter__()

        async def __aexit__(self, *error):
            await super().__aexit__(*error)
            tenant.reset(self.token)

    async def never_called(session, event):
        raise AssertionError

    class Overriding(Entering):
        async def run_sync(self, fn, *args, **kwargs):
            return await super().run_sync(fn, *args, **kwargs)

    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_shop(on=async_engine)
    with pytest.raises(ConfigurationError, match="overrides run_sync"):
        relay.consumer("billing", stream="orders", session_class=Overriding)(never_called)

    @relay.consumer("billing", stream="orders", session_class=Entering)
    async def handle(session, event):
        seen.append(tenant.get())
        events.listen(session.sync_session, "after_commit", lambda session: seen.append(tenant.get()))

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    await async_engine.dispose()
    assert seen == ["acme", "acme"]

"""No mistake acknowledges events in silence, and none keeps a program from starting."""

import asyncio
import contextlib
import contextvars
import inspect
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import add_numbers, inbox, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
async def handle_three(engine, make_shop, redis_client, caplog):
    """Returns the outcomes of three events, the errors of their dead letters, and the consumer's warnings."""

    async def run(handler, **settings):
        is_async = inspect.iscoroutinefunction(handler)
        on = create_async_engine(engine.url.set(drivername="mysql+asyncmy")) if is_async else engine
        relay = make_shop(on=on, max_attempts=1, **settings)
        relay.consumer("billing", stream="orders")(handler)
        add_numbers(redis_client, "A", [1, 2, 3])
        async with relay:
            await until(lambda: sum(inbox(engine).values()) == 3)
            errors = {dead.last_error for dead in relay.consumer_dead_letters.list()}
        if is_async:
            await on.dispose()
        return inbox(engine), " ".join(errors), warnings_in(caplog)

    return run


def warnings_in(caplog):
    return [each for each in caplog.records if each.name == "zzol_relay.consumer" and each.levelno == logging.WARNING]


async def fail_later():
    await asyncio.sleep(0.01)
    raise ConnectionError("too late")


@pytest.mark.parametrize("start", [lambda work: work, asyncio.ensure_future], ids=["coroutine", "task"])
async def test_returned_work_is_part_of_the_handler(start, handle_three, effects):
    async def pay(session, event):
        await asyncio.sleep(0.01)
        await session.run_sync(write, event)
        if event.data == 2:
            await fail_later()

    async def handler(session, event):
        return start(pay(session, event))

    assert await handle_three(handler) == ({"applied": 2, "dead": 1}, "ConnectionError: too late", [])
    assert effects.of("A") == [1, 3]


async def test_a_def_handler_waits_for_the_future_that_it_returns(handle_three):
    with ThreadPoolExecutor() as pool:
        outcomes, _, _ = await handle_three(lambda session, event: pool.submit(lambda: 1 / (event.data - 2)))
    assert outcomes == {"applied": 2, "dead": 1}


async def test_only_a_statement_that_never_started_fails_its_event(handle_three):
    tasks = []

    async def handler(session, event):
        statement = session.execute(text("SELECT 1"))
        if event.data != 2:
            tasks.append(asyncio.ensure_future(statement))

    outcomes, errors, _ = await handle_three(handler)
    await asyncio.gather(*tasks)
    assert (outcomes, "never awaited session.execute()" in errors) == ({"applied": 2, "dead": 1}, True)


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_context_variable_does_not_reach_later_events(is_async, handle_three):
    tenant, seen = contextvars.ContextVar("tenant", default=None), []

    def handler(session, event):
        seen.append(tenant.get())
        tenant.set(event.data)

    async def async_handler(session, event):
        handler(session, event)

    await handle_three(async_handler if is_async else handler, consumer_concurrency=1)
    assert seen == [None] * 3


async def test_an_awaitable_with_a_field_named_done_fails_no_event(handle_three):
    class Todo:
        """Some ORMs have models that can be awaited."""

        done = False

        def __await__(self):
            yield

    outcomes, _, _ = await handle_three(lambda session, event: Todo())
    assert outcomes == {"applied": 3}


@contextlib.contextmanager
def with_contextmanager(session, event):
    yield


@contextlib.asynccontextmanager
async def with_asynccontextmanager(session, event):
    yield


@pytest.mark.extended
@pytest.mark.parametrize(
    ("handler", "cure"),
    [
        (lambda session, event: (each for each in [1]), "generator"),
        (with_contextmanager, "@contextmanager"),
        (with_asynccontextmanager, "@contextmanager"),
    ],
)
async def test_a_handler_that_certainly_never_runs_loses_no_event(handler, cure, handle_three):
    outcomes, errors, _ = await handle_three(handler)
    assert (outcomes, cure in errors) == ({"dead": 3}, True)


@pytest.mark.extended
async def test_other_results_are_nothing_to_speak_of(handle_three):
    assert await handle_three(lambda session, event: session) == ({"applied": 3}, "", [])

"""No mistake acknowledges events in silence, and none keeps a program from starting."""

import asyncio
import contextlib
import functools
import inspect
import logging

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import add_numbers, inbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
async def handle_three(engine, make_shop, redis_client, caplog):
    """Returns the outcomes of three events, the errors of their dead letters, and the consumer's warnings."""

    async def run(handler):
        is_async = inspect.iscoroutinefunction(handler)
        on = create_async_engine(engine.url.set(drivername="mysql+asyncmy")) if is_async else engine
        relay = make_shop(on=on, max_attempts=1)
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


async def send_mail(session, event):
    """Never runs."""


async def test_a_helper_without_await_gets_one_warning(handle_three):
    returned = []

    async def handler(session, event):
        returned.append(send_mail(session, event))
        return returned[-1]

    outcomes, _, (warning,) = await handle_three(handler)
    for coroutine in returned:
        coroutine.close()
    assert (outcomes, warning.coroutine) == ({"applied": 3}, "send_mail")
    assert "write 'return await'" in warning.getMessage()


@pytest.mark.extended
async def test_a_task_that_still_runs_gets_one_warning(handle_three):
    async def handler(session, event):
        return asyncio.get_running_loop().create_future()

    outcomes, _, (warning,) = await handle_three(handler)
    assert (outcomes, "wait for it in the handler" in warning.getMessage()) == ({"applied": 3}, True)


async def test_an_awaitable_with_a_field_named_done_fails_no_event(handle_three):
    class Todo:
        """Some ORMs have models that can be awaited."""

        done = False

        def __await__(self):
            yield

    outcomes, _, _ = await handle_three(lambda session, event: Todo())
    assert outcomes == {"applied": 3}


@functools.wraps(send_mail)
async def decorated_without_await(session, event):
    return send_mail(session, event)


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
        (decorated_without_await, "write 'return await'"),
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

"""Background tasks end for sure, even if a library swallows their cancellation."""

import asyncio
import inspect

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.background.tasks import TaskSet, end_tasks, start_task, wait_for_event
from zzol_relay.direct.circuit_breaker import DirectCircuitBreaker
from zzol_relay.telemetry import TelemetryEvent

pytestmark = pytest.mark.quick


async def test_a_test_write_that_turns_its_cancellation_into_an_error_ends():
    begun = asyncio.Event()
    swallowed: list[bool] = []

    async def probe() -> None:
        begun.set()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            if not swallowed:
                swallowed.append(True)
                raise RedisConnectionError("cancelled") from None
            raise

    facts: list[TelemetryEvent] = []
    circuit = DirectCircuitBreaker(probe, pytest.fail, delay=0.01, delay_max=0.02, observe=facts.append)
    circuit.open("gone")
    await begun.wait()
    async with asyncio.timeout(MAX_WAIT):
        await circuit.close()
    assert circuit.is_open


@pytest.mark.extended
async def test_a_task_that_swallows_its_cancellation_is_cancelled_again():
    swallowed: list[bool] = []

    async def deaf() -> None:
        while len(swallowed) < 2:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                swallowed.append(True)
        await asyncio.sleep(60)

    async def failing() -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            raise RedisConnectionError("cancelled") from None

    tasks = [asyncio.create_task(deaf()), asyncio.create_task(failing())]
    await asyncio.sleep(0)
    async with asyncio.timeout(MAX_WAIT):
        await end_tasks(tasks)
    assert tasks[0].cancelled()
    assert isinstance(tasks[1].exception(), RedisConnectionError)


async def test_a_set_forgets_tasks_that_are_done_reports_their_errors_and_ends_the_others():
    async def failing() -> None:
        raise ValueError("wrong")

    errors: list[BaseException] = []
    tasks = TaskSet(on_error=errors.append)
    sleeping = tasks.start(asyncio.sleep(60), name="sleeping")
    await asyncio.wait([tasks.start(failing(), name="failing"), tasks.start(asyncio.sleep(0), name="quick")])
    assert [task.get_name() for task in tasks] == ["sleeping"]
    await tasks.end()
    assert sleeping.cancelled()
    assert not tasks
    assert [str(error) for error in errors] == ["wrong"]


async def test_a_wait_ends_with_its_time_or_with_the_event():
    event = asyncio.Event()
    async with asyncio.timeout(MAX_WAIT):
        await wait_for_event(event, 0.001)
        await wait_for_event(event, -1)
        asyncio.get_running_loop().call_soon(event.set)
        await wait_for_event(event, None)
    assert event.is_set()


def tracing_factory(loop, coroutine, **options):
    return asyncio.Task(coroutine, loop=loop, **options)


TASK_FACTORIES = [None, tracing_factory]
if hasattr(asyncio, "eager_task_factory"):
    TASK_FACTORIES.append(asyncio.eager_task_factory)


@pytest.mark.parametrize("factory", TASK_FACTORIES)
async def test_a_task_begins_on_the_next_loop_iteration_under_its_own_name(factory):
    asyncio.get_running_loop().set_task_factory(factory)

    async def work():
        return asyncio.current_task().get_name()

    task = start_task(work(), name="ours")
    assert not task.done()
    assert task.get_coro().__qualname__ == work.__qualname__
    await asyncio.sleep(0)
    assert task.result() == "ours"


@pytest.mark.parametrize("factory", TASK_FACTORIES)
async def test_a_task_that_is_canceled_before_it_begins_closes_its_coroutine(factory):
    asyncio.get_running_loop().set_task_factory(factory)
    work = asyncio.Event().wait()

    await end_tasks([start_task(work)])

    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED

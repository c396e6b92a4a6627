"""How the event loop learns that a task's ``def`` calls have ended."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.consumers.tasks.function import TaskFunction
from zzol_relay.consumers.tasks.thread_ends import ThreadEnds


async def test_calls_that_end_together_share_a_wakeup(monkeypatch):
    loop = asyncio.get_running_loop()
    wake = Mock(wraps=loop.call_soon_threadsafe)
    monkeypatch.setattr(loop, "call_soon_threadsafe", wake)
    ends = ThreadEnds()
    for wakeups in (1, 2):
        running = [Future() for _ in range(5)]
        abandoned, *ended = map(ends.of, running)
        abandoned.cancel()
        for call in running:
            call.set_result(None)
        await asyncio.gather(*ended)
        assert wake.call_count == wakeups


async def test_no_end_is_missed():
    ends = ThreadEnds()

    async def call_often(threads):
        for number in range(100):
            running = threads.submit(int, number)
            await ends.of(running)
            assert running.result(timeout=0) == number

    with ThreadPoolExecutor(8) as threads:
        await asyncio.gather(*(call_often(threads) for _ in range(20)))


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("reason", ["canceled", "stopped"])
async def test_a_call_that_waits_for_a_thread_never_runs(reason, timeout):
    calls = []
    release = Future()
    function = TaskFunction("mail", Mock(function=calls.append, timeout=timeout, around=nullcontext), nullcontext)
    function.start(concurrency=1)
    threads: ResilientExecutor = function._threads
    threads.submit(release.result)
    call = asyncio.create_task(function.call("event", Mock()))
    await asyncio.sleep(0)
    if reason == "canceled":
        call.cancel()
    else:
        function.stop()
    await asyncio.wait([call])
    release.set_result(None)
    threads.shutdown(wait=True)
    assert call.cancelled()
    assert calls == []

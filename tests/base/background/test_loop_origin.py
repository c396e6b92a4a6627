"""Running work on the event loop that an object was started on."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.background import loop_origin

pytestmark = pytest.mark.quick


async def test_a_caller_stops_waiting_for_a_blocked_loop_which_does_the_work_later(monkeypatch, caplog):
    monkeypatch.setattr(loop_origin, "_MAX_WAIT_SECONDS", 0.01)
    origin = loop_origin.LoopOrigin()
    has_returned = threading.Event()
    is_done = asyncio.Event()

    async def work():
        is_done.set()

    def call():
        asyncio.run(origin.run(work))
        has_returned.set()

    pool = ThreadPoolExecutor(1)
    pool.submit(call)
    pool.shutdown(wait=False)
    assert has_returned.wait(MAX_WAIT)
    assert "is blocked" in caplog.text
    await asyncio.wait_for(is_done.wait(), MAX_WAIT)

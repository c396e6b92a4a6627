"""The dispatcher wakes the commits that wait for it."""

import asyncio

from zzol_relay.outbox import waiters


async def test_one_wake_up_serves_all_commits_of_a_loop(monkeypatch):
    loop = asyncio.get_running_loop()
    waiting = [loop.create_future() for _ in range(3)]
    waiting[0].cancel()
    closed = asyncio.new_event_loop()
    closed.close()
    calls = []
    call_soon = loop.call_soon_threadsafe
    monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *call: calls.append(call_soon(*call)))
    waiters.wake([closed.create_future(), *waiting])
    assert len(calls) == 1
    await asyncio.wait_for(asyncio.gather(*waiting[1:]), 20)

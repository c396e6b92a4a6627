"""The webhook's backend, which logs each event it accepts and occasionally fails.

It simulates two replicas behind a round-robin load balancer. One is unhealthy half of the time, and then answers every
request with a 500 response.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from loadtest.chaos.shared import ActionLog
from zzol_relay import Relay
from zzol_relay.embedded.process import HOST

__all__ = ["POSTED", "backend", "declare_webhook"]

POSTED = "posted"
"""The file that logs the event IDs the backend received."""
_PHASE_SECONDS = 5.0
"""The second replica alternates between unhealthy and healthy phases of this length."""


def declare_webhook(relay: Relay) -> None:
    url = f"http://{HOST}:{os.environ['CHAOS_BACKEND_PORT']}/"
    relay.webhook("chaos-webhook", stream="room", url=url, secret="A" * 32, on_replay="apply")


@contextlib.asynccontextmanager
async def backend(directory: Path, seed: str) -> AsyncIterator[None]:
    posted = ActionLog(directory / POSTED)
    rng = random.Random(seed)
    replicas = itertools.cycle(("first", "second"))
    began = time.monotonic()
    down_until = 0.0

    async def answer(request: web.BaseRequest) -> web.Response:
        nonlocal down_until
        events = (await request.json())["events"]
        is_sick_phase = (time.monotonic() - began) % (2 * _PHASE_SECONDS) < _PHASE_SECONDS
        if next(replicas) == "second" and is_sick_phase:
            return web.Response(status=500)
        chance = rng.random()
        if chance < 0.001:
            down_until = time.monotonic() + 0.5
        if time.monotonic() < down_until:
            return web.Response(status=502)
        fails = chance > 0.997
        for event in events[: len(events) // 2] if fails else events:
            posted.write(event["id"])
        return web.Response(status=500 if fails else 200)

    runner = web.ServerRunner(web.Server(answer, access_log=None), shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, int(os.environ["CHAOS_BACKEND_PORT"]), reuse_port=True).start()
        yield
    finally:
        await runner.cleanup()

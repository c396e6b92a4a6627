"""Restart a consumer's loops after a failure, without repeating the same warning throughout an outage."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from zzol_relay.base.background.loops import LoopHealth
from zzol_relay.base.background.user_code import raise_if_cancelled

_RECOVERED_AFTER_SECONDS = 60.0
"""How long a loop must run for its next failure to be logged as a new outage."""


async def keep_running(run: Callable[[], Awaitable[None]], health: LoopHealth) -> None:
    """Restart the long-running function ``run`` whenever it ends, until canceled.

    Because ``run`` doesn't report successes, the backoff is reset when a run lasts longer than the maximum delay. That
    is too short to prove a recovery, since the run may only have been sleeping or waiting for a timeout.
    """
    quick_failures = 0
    while True:
        started = time.monotonic()
        try:
            await run()
        except Exception as error:
            raise_if_cancelled()
            seconds = time.monotonic() - started
            if seconds > _RECOVERED_AFTER_SECONDS:
                health.failures = 0
            if seconds > health.max_delay:
                quick_failures = 0
            quick_failures += 1
            delay = health.backoff_after(quick_failures)
            health.failed(error, retry_in=delay)
            await asyncio.sleep(delay)

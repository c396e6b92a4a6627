"""Let shutdown code finish although its caller is canceled."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from zzol_relay.base.background.tasks import TaskSet

_stops = TaskSet()


def shield_from_cancel_scopes() -> AbstractContextManager[object]:
    """Return a context manager that holds off anyio's cancellation. Use it only around work that ends by itself.

    asyncio cancels a task once, so its cleanup code can still await. Inside a canceled anyio scope, every ``await``
    raises ``CancelledError``. ``Task.cancel()``, and therefore Ctrl-C, still interrupts the block.
    """
    cancel_scope = getattr(sys.modules.get("anyio"), "CancelScope", None)
    return nullcontext() if cancel_scope is None else cancel_scope(shield=True)


async def finish_stopping(stop: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run ``stop``. If asyncio cancels the caller, raise at once and let ``stop`` finish in the background.

    After a second Ctrl-C, ``asyncio.run()`` cancels all tasks, which ends ``stop`` too.
    """
    has_begun = False

    async def run() -> None:
        nonlocal has_begun
        has_begun = True
        await stop()

    with shield_from_cancel_scopes():
        task = _stops.start(run(), name="zzol-relay-stop")
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            if task.cancelled() and not has_begun:
                # The loop is shutting down and has canceled all tasks. It still waits for the caller, so stop here.
                await stop()
            raise

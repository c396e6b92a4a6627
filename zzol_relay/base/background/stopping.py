"""Let shutdown code finish although its caller is canceled."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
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


async def finish_stopping(stop: Coroutine[Any, Any, None]) -> None:
    """Await ``stop``. If asyncio cancels the caller, raise at once and let ``stop`` finish in the background.

    After a second Ctrl-C, ``asyncio.run()`` cancels all tasks, which ends ``stop`` too.
    """
    with shield_from_cancel_scopes():
        await asyncio.shield(_stops.start(stop, name="zzol-relay-stop"))

"""What makes a busy server answer faster: uvloop, priority, and garbage collection when no race is running.

A full garbage collection looks at every live object and stops the process meanwhile, with 1,000 players for more
than a tenth of a second.
Python frees most objects without it. Only objects that refer to each other in a circle must wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import time
from collections.abc import AsyncIterator, Callable
from importlib.util import find_spec
from pathlib import Path

__all__ = ["event_loop_factory", "is_gc_due", "lower_priority", "scheduled_gc"]

_log = logging.getLogger("game_server")

_GC_THRESHOLDS = (500, 1_000_000_000, 1_000_000_000)
"""Python looks at each new object once, and never starts a full collection by itself (before Python 3.14)."""
_NICE = 10
_CHECK_INTERVAL = 1.0
_WHEN_IDLE = 60.0
_AT_THE_LATEST = 600.0


def event_loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """For ``asyncio.Runner``: uvloop, which needs a tenth less CPU, or None if it is not installed."""
    if find_spec("uvloop") is None:
        return None
    import uvloop

    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


def lower_priority() -> None:
    """Let other processes of this machine go first. Call it before threads are started, which inherit the priority."""
    try:
        os.nice(_NICE)
        # Linux may divide the CPU among sessions first; see sched(7). Change ours only if we have begun it.
        session = Path("/proc/self/autogroup")
        if os.getsid(0) == os.getpid() and session.exists():
            session.write_text(str(_NICE), encoding="ascii")
    except OSError as error:
        _log.info("cannot lower the priority of this process: %s", error)


def is_gc_due(seconds: float, idle: bool) -> bool:
    """Whether to run a full collection ``seconds`` after the last one."""
    return seconds >= (_WHEN_IDLE if idle else _AT_THE_LATEST)


@contextlib.asynccontextmanager
async def scheduled_gc(is_idle: Callable[[], bool]) -> AsyncIterator[None]:
    """Run full collections only when ``is_idle()``, or after ten minutes. They skip all objects that exist now."""
    thresholds = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    task = asyncio.create_task(_collect(is_idle), name="game-gc")
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        gc.set_threshold(*thresholds)
        gc.unfreeze()


async def _collect(is_idle: Callable[[], bool]) -> None:
    last = time.monotonic()
    while True:
        await asyncio.sleep(_CHECK_INTERVAL)
        started = time.monotonic()
        if is_gc_due(started - last, is_idle()):
            found = gc.collect()
            last = time.monotonic()
            _log.debug("garbage collection freed %d objects in %.3f s", found, last - started)

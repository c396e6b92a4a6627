"""Creates the event loop of a background thread.

It is an ordinary loop, unless gevent or eventlet has patched threading. Only then is ``greenlet_loops`` loaded. The
check runs for each new loop, because gunicorn with ``--preload`` patches after our import.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_greenlet_loops: ModuleType | None = None
"""Set with the first greenlet loop, so that no handler or publisher waits for an import."""


def has_greenlets_for_threads() -> bool:
    """Whether gevent or eventlet has patched threading."""
    return threading.get_ident.__module__.startswith(("gevent", "eventlet"))


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A loop whose ``run_forever`` is the target of a ``threading.Thread``."""
    global _greenlet_loops
    if not has_greenlets_for_threads():
        return asyncio.new_event_loop()
    from zzol_relay.base.background import greenlet_loops

    _greenlet_loops = greenlet_loops
    return greenlet_loops.new_event_loop()


def call_beside_loop(loop: asyncio.AbstractEventLoop, work: Callable[..., T], /, *args: Any) -> T:
    """Call the application's code on a worker thread of ``loop``."""
    if _greenlet_loops is None:
        return work(*args)
    result: T = _greenlet_loops.call_beside_loop(loop, work, *args)
    return result


def call_with_loop(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call ``work``, which schedules on the running loop."""
    if _greenlet_loops is None:
        return work(*args, **kwargs)
    result: T = _greenlet_loops.call_with_loop(work, *args, **kwargs)
    return result

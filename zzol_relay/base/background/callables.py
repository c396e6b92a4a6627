"""Tell whether an application's handler is async, be it a function, a callable object or a partial of either."""

from __future__ import annotations

import functools
import inspect
from typing import Any

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay")


def without_partials(function: Any) -> Any:
    """Return the callable inside any ``functools.partial``. A subclass with its own ``__call__`` isn't unwrapped."""
    while type(function).__call__ is functools.partial.__call__:
        function = function.func
    return function


def is_async_callable(function: object) -> bool:
    """Return whether calling ``function`` starts an ``async def``.

    This doesn't follow ``__wrapped__``, because a synchronous decorator may run the coroutine itself.
    """
    inner = without_partials(function)
    return inspect.iscoroutinefunction(inner if inspect.isroutine(inner) else type(inner).__call__)


def warn_if_async(**callbacks: object) -> None:
    """Warn about async callbacks that will be called but not awaited. Pass each one under its argument's name."""
    for argument, callback in callbacks.items():
        if callable(callback) and is_async_callable(callback):
            inner = without_partials(callback)
            # Avoid repr(), which could reveal a partial's arguments or an object's fields.
            named = inner if hasattr(inner, "__qualname__") else type(inner)
            _warn_once(argument, f"{named.__module__}.{named.__qualname__}")


@functools.lru_cache(maxsize=256)
def _warn_once(argument: str, callback: str) -> None:
    _log.warning(
        "an async callback is never awaited, so its code won't run; make it a plain def",
        extra={"argument": argument, "callback": callback},
    )

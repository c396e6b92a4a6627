"""Tell whether an application's handler is async, be it a function, a callable object or a partial of either."""

from __future__ import annotations

import functools
import inspect
from typing import Any

from zzol_relay.base.errors import ConfigurationError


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


def refuse_async(**callbacks: object) -> None:
    """Raise ``ConfigurationError`` for an async callback that nothing would await. Pass each by its argument's name."""
    for argument, callback in callbacks.items():
        if callable(callback) and is_async_callable(callback):
            raise ConfigurationError(
                f"{argument} must be a plain def, not async def: it is never awaited, so its code wouldn't run. If"
                " its result doesn't depend on the async work, it can start a task for that work"
            )

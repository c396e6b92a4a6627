"""Turn the arguments of ``Relay.task``, or of a framework's decorator, into a consumer's declaration."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from zzol_relay.base.background.callables import is_async_callable, without_partials
from zzol_relay.base.config.parsing.times import Duration, to_seconds
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.consumers.consumer import Consumer, TimeoutSeconds, known_types
from zzol_relay.consumers.targets import Task
from zzol_relay.typed.declarations import EventTypes
from zzol_relay.typed.handlers import handling_of

_Function = Callable[..., Any]


def task_consumer(
    event_types: EventTypes,
    function: _Function,
    *,
    name: str,
    stream: Stream,
    concurrency: int,
    types: Collection[str] | None = None,
    versions: Mapping[str, int] | None = None,
    timeout: Duration | None = None,
    on_success: _Function | None = None,
    on_give_up: _Function | None = None,
    around: Callable[[], AbstractContextManager[object]] = nullcontext,
    **options: Any,
) -> Consumer:
    """Check a task, and build its declaration. ``options`` are further fields of ``Consumer``.

    A framework can pass ``around`` (see ``Task``), and ``session_class`` or ``begin`` for the callbacks' transactions.
    With ``begin``, the callbacks take no session.
    """
    where = f"task {name!r}"
    session = () if options.get("begin") else ("session",)
    _check_function(where, "its function", function, "event")
    if on_success is not None:
        _check_function(where, "on_success", on_success, *session, "event", "result")
    if on_give_up is not None:
        _check_function(where, "on_give_up", on_give_up, *session, "event", "error")
    are_async = {is_async_callable(each) for each in (on_success, on_give_up) if each is not None}
    if len(are_async) > 1:
        raise ConfigurationError(f"{where}: on_success and on_give_up must both be def, or both be async def")
    if concurrency is None:
        raise ConfigurationError(f"{where}: concurrency must be a whole number; leave it out to use the default")

    wrap = functools.partial(
        handling_of, event_types, name=name, stream=stream.name, upcasts=options.get("upcast") is not None
    )
    handling = wrap(function, types=known_types(types), position=0)

    def as_callback(callback: _Function | None) -> _Function | None:
        if callback is None:
            return None
        typed = wrap(callback, types=handling.types, position=len(session)).handler
        return typed if session else lambda _, event, outcome: typed(event, outcome)

    return Consumer(
        name=name,
        stream=stream,
        target=Task(
            function=handling.handler,
            timeout=_checked_timeout(where, timeout),
            on_success=as_callback(on_success),
            around=around,
        ),
        concurrency=concurrency,
        types=handling.types,
        versions=dict(versions or {}),
        on_give_up=as_callback(on_give_up),
        **options,
    )


def _check_function(where: str, role: str, function: _Function, *parameters: str) -> None:
    try:
        inspect.signature(function).bind(*parameters)
    except TypeError:
        raise ConfigurationError(f"{where}: {role} must be a function that takes ({', '.join(parameters)})") from None
    inner = without_partials(function)
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (inner, inner.__call__)):
        raise ConfigurationError(f"{where}: {role} must not yield, or its code would never run")


def _checked_timeout(where: str, timeout: Duration | None) -> float | None:
    if timeout is None:
        return None
    option = f"{where}: timeout, in seconds"
    seconds: float = read(option, to_seconds(option, timeout), TimeoutSeconds)
    return seconds

"""Detect mistakes in a consumer that would mark events as done without the handler's work ever running."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from types import AsyncGeneratorType, GeneratorType
from typing import Any, TypeGuard

from zzol_relay.base.errors import RelayError
from zzol_relay.base.log import Once, get_logger
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import NewerVersion, Received

_log = get_logger("zzol_relay.consumer")


class ResultCheck:
    """Checks the return values of one consumer's handler.

    The event fails if the value proves that the handler's code never ran. Other unfinished work, such as a pending
    task, only triggers a one-time warning, because the handler may have done its job before returning it.
    """

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._once = Once()

    def check(self, result: object) -> None:
        if result is None:
            return
        if isinstance(result, contextlib.AbstractContextManager | contextlib.AbstractAsyncContextManager):
            # This is where @contextmanager keeps the generator.
            result = getattr(result, "gen", result)
        if inspect.iscoroutine(result):
            self._check_coroutine(result)
        elif _is_unstarted_generator(result):
            self._check_generator(result)
        elif _is_unfinished(result) and self._once.is_first("result"):
            _log.warning(
                "a handler returned a task or a future that is not done, and its events count as applied even if"
                " that fails; wait for it in the handler",
                extra={"consumer": self._consumer.name, "result": type(result).__name__},
            )

    def _check_coroutine(self, coroutine: Any) -> None:
        if not self._consumer.is_async:
            coroutine.close()
            raise RelayError(
                "the handler returned a coroutine, which nothing awaits: a plain def, such as a decorator, hides"
                " an async def"
            )
        if inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED:
            return
        is_own = coroutine.cr_code is _code_of(self._consumer.handler)
        if is_own:
            coroutine.close()
            raise RelayError("a decorator does not await the handler, so its code never runs; write 'return await'")
        if self._once.is_first("coroutine"):
            _log.warning(
                "a handler returned a coroutine, which nothing awaits, and its events count as applied;"
                " write 'return await' in the handler and in its decorators",
                extra={"consumer": self._consumer.name, "coroutine": coroutine.__qualname__},
            )

    def _check_generator(self, generator: GeneratorType[Any, Any, Any] | AsyncGeneratorType[Any, Any]) -> None:
        # A decorator may have run the handler's generator and returned a generator expression over the results.
        is_expression = generator.__name__ == "<genexpr>"
        if _yields(self._consumer.handler) and not is_expression:
            raise RelayError("the handler must not yield, or its code never runs; remove yield and any @contextmanager")
        if self._once.is_first("generator"):
            _log.warning(
                "a handler returned a generator, which nothing runs, and its events count as applied;"
                " do the work in the handler, and return nothing",
                extra={"consumer": self._consumer.name, "generator": generator.__qualname__},
            )


class SkippedVersions:
    """Warns the first time a consumer skips an event for its schema version, and again for each higher version."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._newest: dict[str, int] = {}
        """The highest skipped version per event type. Contains only types listed in the consumer's ``versions``."""

    def warn(self, skipped: NewerVersion, event_id: str) -> None:
        if skipped.version <= self._newest.get(skipped.type, 0):
            return
        self._newest[skipped.type] = skipped.version
        _log.warning(
            "a consumer skips events of a newer version than it knows; roll out consumers before you record a new"
            " version. 'zzol-relay status' says how many were skipped, and how to send them again",
            extra={
                "consumer": self._consumer.name,
                "type": skipped.type,
                "schema_version": skipped.version,
                "known_version": self._consumer.versions.get(skipped.type),
                "event_id": event_id,
            },
        )


class UndeclaredTypes:
    """Warns, once per event type, that a consumer skips events because its upcast returns a type outside ``types``."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._once = Once()

    def warn(self, received: Received) -> None:
        entry = received.entry
        if entry is None or not self._once.is_first(entry.type):
            return
        _log.warning(
            "a consumer skips events because its upcast returns a type that is not in its types;"
            " to handle them, list both the old and the new type",
            extra={
                "consumer": self._consumer.name,
                "type": entry.type,
                "upcast_type": received.undeclared_type,
                "event_id": entry.event_id,
            },
        )


def _is_unfinished(result: Any) -> bool:
    if not (inspect.isawaitable(result) or isinstance(result, Future)):
        return False
    done = getattr(result, "done", None)
    return not (callable(done) and done())


def _is_unstarted_generator(result: object) -> TypeGuard[GeneratorType[Any, Any, Any] | AsyncGeneratorType[Any, Any]]:
    if inspect.isgenerator(result):
        return inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    # Python 3.11 doesn't expose the state of an async generator, so assume that it hasn't started.
    return inspect.isasyncgen(result)


def _code_of(handler: Callable[..., object]) -> object:
    inner = inspect.unwrap(handler)
    if isinstance(inner, functools.partial):
        return _code_of(inner.func)
    return getattr(inner, "__code__", None)


def _yields(handler: Callable[..., object]) -> bool:
    inner = inspect.unwrap(handler, stop=_has_yield)
    if isinstance(inner, functools.partial):
        return _yields(inner.func)
    return _has_yield(inner) or _has_yield(inspect.unwrap(type(inner).__call__, stop=_has_yield))


def _has_yield(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)

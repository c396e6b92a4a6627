"""Recognizes a handler with ``yield``. Calling it runs none of its code, so its events must not count as applied."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable

__all__ = ["is_own_generator"]


def is_own_generator(handler: Callable[..., object], result: object) -> bool:
    """Whether a call of the handler gave its own generator.

    Both matter: a decorator may run the generator, and a handler that has run may return that of another function.
    """
    is_unstarted = inspect.isgenerator(result) and inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    return (is_unstarted or inspect.isasyncgen(result)) and _yields(handler)


def _yields(handler: Callable[..., object]) -> bool:
    inner = inspect.unwrap(handler, stop=_has_yield)
    if isinstance(inner, functools.partial):
        return _yields(inner.func)
    return _has_yield(inner) or _has_yield(inspect.unwrap(type(inner).__call__, stop=_has_yield))


def _has_yield(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)

"""Keeps the relay's own queries and Redis commands out of the application's traces.

Otherwise each poll would be a root span. ``untraced`` surrounds single transactions and commands, never a loop, so that
handlers, callbacks and observers run outside of it. It uses only libraries that the application has imported.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

_is_internal: ContextVar[bool] = ContextVar("zzol_relay_is_internal", default=False)
_NO_TRACER = nullcontext()


def in_untraced_block() -> bool:
    return _is_internal.get()


@contextmanager
def untraced() -> Iterator[None]:
    """OpenTelemetry's instrumentations and Sentry create no spans in this block. Sentry still gets errors."""
    token = _is_internal.set(True)
    try:
        with _suppress_opentelemetry(), _suppress_sentry():
            yield
    finally:
        _is_internal.reset(token)


def _suppress_opentelemetry() -> AbstractContextManager[object]:
    suppress = _imported("opentelemetry.instrumentation.utils", "suppress_instrumentation")
    return _NO_TRACER if suppress is None else _unsampled_context(suppress)


@contextmanager
def _unsampled_context(suppress: Any) -> Iterator[None]:
    """Suppress OpenTelemetry's spans.

    Older instrumentations ignore ``suppress``. The default sampler drops their spans under an unsampled parent.
    """
    trace = sys.modules["opentelemetry.trace"]
    # Keep the ids of a request, which its log lines carry.
    current = trace.get_current_span().get_span_context()
    parent = trace.SpanContext(current.trace_id or 1, current.span_id or 1, is_remote=False)
    with suppress(), trace.use_span(trace.NonRecordingSpan(parent)):
        yield


def _suppress_sentry() -> AbstractContextManager[object]:
    new_scope = _imported("sentry_sdk", "new_scope")
    return _NO_TRACER if new_scope is None else _unsampled_scope(new_scope)


@contextmanager
def _unsampled_scope(new_scope: Any) -> Iterator[None]:
    """Suppress Sentry's spans with a no-op parent.

    An unsampled incoming trace is not enough: a ``traces_sampler`` overrides that.
    """
    # The second name is that of sentry-sdk 2. Versions with neither send no span that lacks a parent.
    no_op_span = _imported("sentry_sdk.traces", "NoOpSpan") or _imported("sentry_sdk.traces", "NoOpStreamedSpan")
    with new_scope() as scope:
        scope.span = None if no_op_span is None else no_op_span()
        yield


def _imported(module: str, name: str) -> Any:
    """An attribute of a module.

    None if the module lacks the name, or is not imported. Not cached: tracing may start after the relay.
    """
    return getattr(sys.modules.get(module), name, None)

"""Keep the relay's own queries and Redis commands out of the application's traces.

Without this, every poll would create a root span. Wrap individual transactions and commands in ``untraced``, never a
whole loop, so that handlers, callbacks and observers are still traced. This module uses a tracing library only if the
application has already imported it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from zzol_relay.base.reporting.sentry import initialized_sentry

_is_internal: ContextVar[bool] = ContextVar("zzol_relay_is_internal", default=False)
_NO_TRACER = nullcontext()


def in_untraced_block() -> bool:
    return _is_internal.get()


@contextmanager
def untraced() -> Iterator[None]:
    """Suppress spans from OpenTelemetry instrumentation and Sentry in this block. Sentry still receives errors."""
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
    """Suppress OpenTelemetry spans.

    Older instrumentation ignores ``suppress``, so also set an unsampled parent span, whose children the default sampler
    drops.
    """
    trace = sys.modules["opentelemetry.trace"]
    # Keep the current trace and span IDs, so that log lines can still be correlated with the request.
    current = trace.get_current_span().get_span_context()
    parent = trace.SpanContext(current.trace_id or 1, current.span_id or 1, is_remote=False)
    with suppress(), trace.use_span(trace.NonRecordingSpan(parent)):
        yield


def _suppress_sentry() -> AbstractContextManager[object]:
    sentry = initialized_sentry()
    return _NO_TRACER if sentry is None else _unsampled_scope(sentry)


@contextmanager
def _unsampled_scope(sentry: Any) -> Iterator[None]:
    """Suppress Sentry's spans with a no-op parent, and its breadcrumbs with a scope that is then discarded.

    An unsampled incoming trace is not enough: a ``traces_sampler`` overrides that.
    """
    # sentry-sdk 2 calls the class NoOpStreamedSpan. Versions with neither class don't send parentless spans, so
    # clearing the span is enough.
    no_op_span = _imported("sentry_sdk.traces", "NoOpSpan") or _imported("sentry_sdk.traces", "NoOpStreamedSpan")
    with sentry.isolation_scope():
        sentry.Scope.get_current_scope().span = None if no_op_span is None else no_op_span()
        yield


def _imported(module: str, name: str) -> Any:
    """Return a module's attribute, or None if the module isn't imported or has no such attribute.

    The result isn't cached, because the application may set up tracing after the relay starts.
    """
    return getattr(sys.modules.get(module), name, None)

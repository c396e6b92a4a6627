"""Give each handler, call and callback its own Sentry scope and trace, and report dead letters with that scope.

Only the failure policy knows whether an error ends in a dead letter, and it runs later, on the event loop. The scopes
therefore travel on the exception.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.reporting.sentry import Report, ignoring_logs, initialized_sentry, redact_report
from zzol_relay.consumers.monitoring.handler_span import SpanOf

_LOGGER = "zzol_relay.consumer"
_SCOPES = "_zzol_relay_sentry"
_OPERATION = "queue.process"
_MAX_CAUSES = 10


class _Scopes(NamedTuple):
    job: tuple[str, str]
    """The consumer and the event ID. Two jobs can raise the same exception object, such as a shared future's."""
    isolation: Any
    current: Any


def with_sentry(consumer: str, inner: SpanOf | None) -> SpanOf:
    """Wrap a span factory, so that its spans open within the job's own Sentry scope."""

    def span_of(event: InboundEvent) -> AbstractContextManager[object]:
        span = nullcontext() if inner is None else inner(event)
        sentry = initialized_sentry()
        return span if sentry is None else _job(sentry, consumer, event, span)

    return span_of


@contextmanager
def _job(sentry: Any, consumer: str, event: InboundEvent, span: AbstractContextManager[object]) -> Iterator[None]:
    with _own_scope(sentry) as scope, _root_span(sentry, f"{consumer} {event.type}"):
        scope.set_tag("zzol.consumer", consumer)
        try:
            with span:
                yield
        except Exception as error:
            # Fork the current scope while it still has the root span, which links the report to the trace.
            current = sentry.Scope.get_current_scope().fork()
            vars(error)[_SCOPES] = _Scopes((consumer, str(event.event_id)), scope, current)
            raise


@contextmanager
def _own_scope(sentry: Any) -> Iterator[Any]:
    """Keep the application's tags, but nothing else of the code that started this thread, which may be a request."""
    kinds = sentry.scope.ScopeType
    scope = sentry.Scope(kinds.ISOLATION, sentry.get_client())
    scope.set_new_propagation_context()
    inherited = _scope_reader(sentry)()
    for each in (sentry.Scope.get_isolation_scope(), sentry.Scope.get_current_scope()):
        inherited.update_from_scope(each)
    for name, value in inherited.apply_to_event({}, {}).get("tags", {}).items():
        scope.set_tag(name, value)
    with sentry.scope.use_isolation_scope(scope), sentry.scope.use_scope(sentry.Scope(kinds.CURRENT)):
        yield scope


@functools.cache
def _scope_reader(sentry: Any) -> Any:
    """A scope shows its tags only by applying them to a report. This class does so without running any processor."""
    return type("ScopeReader", (sentry.Scope,), {"run_event_processors": lambda self, report, hint: report})


def _root_span(sentry: Any, name: str) -> Any:
    options = sentry.get_client().options
    lifecycle = options.get("trace_lifecycle") or (options.get("_experiments") or {}).get("trace_lifecycle")
    # Version 2 has transactions, unless the application has opted into the spans of version 3.
    if hasattr(sentry, "start_transaction") and lifecycle != "stream":
        return sentry.start_transaction(op=_OPERATION, name=name, source="task")
    return sentry.traces.start_span(name=name, attributes={"sentry.op": _OPERATION}, parent_span=None)


@contextmanager
def reporting_dead_letter(fields: Mapping[str, Any], exc_info: Sequence[Any] | None = None) -> Iterator[None]:
    """Report a new dead letter. Log it within the block, so that Sentry doesn't report it a second time.

    ``fields`` are those of the log record. Without an exception, their ``error`` says what has happened.
    """
    if (sentry := initialized_sentry()) is not None:
        _report(sentry, fields, exc_info)
    with ignoring_logs(_LOGGER):
        yield


def _report(sentry: Any, fields: Mapping[str, Any], exc_info: Sequence[Any] | None) -> None:
    def complete(report: Report, hint: object) -> Report:
        report.pop("request", None)
        report.update(logger=_LOGGER, extra={**report.get("extra", {}), **fields})
        if exc_info:
            report["logentry"] = {"message": "entry is a dead letter"}
        return redact_report(report, exc_info)

    job = (fields["consumer"], fields.get("event_id"))
    scopes = _scopes_of(exc_info[1], job) if exc_info else None
    with ExitStack() as stack:
        if scopes is None:
            stack.enter_context(_own_scope(sentry)).set_tag("zzol.consumer", fields["consumer"])
        else:
            stack.enter_context(sentry.scope.use_isolation_scope(scopes.isolation))
            stack.enter_context(sentry.scope.use_scope(scopes.current))
        stack.enter_context(sentry.new_scope()).add_event_processor(complete)
        if exc_info:
            sentry.capture_exception(tuple(exc_info))
        else:
            sentry.capture_message(f"{fields['consumer']} has a dead letter: {fields['error']}", "error")


def _scopes_of(error: BaseException | None, job: tuple[object, object]) -> _Scopes | None:
    """Find the job's scopes, also if we have wrapped its exception in one of ours."""
    for _ in range(_MAX_CAUSES):
        if error is None:
            break
        scopes: _Scopes | None = vars(error).get(_SCOPES)
        if scopes is not None and scopes.job == job:
            return scopes
        error = error.__cause__
    return None

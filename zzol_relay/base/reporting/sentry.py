"""Keep event data out of what Sentry receives from us. Sentry is used only if the application has initialized it."""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from zzol_relay.base.reporting.error_report import redacted_message
from zzol_relay.base.reporting.tracebacks import data_of

Report = dict[str, Any]

_AUTOMATIC_BREADCRUMBS = ("query", "redis", "httplib", "subprocess")
_SAFE_BREADCRUMB_FIELDS = ("http.method", "http.request.method", "http.response.status_code")


def initialized_sentry() -> Any:
    """Return ``sentry_sdk`` if it is version 2 or later and was initialized, which can happen at any time, or None."""
    sentry = sys.modules.get("sentry_sdk")
    is_initialized = getattr(sentry, "is_initialized", None)
    return sentry if is_initialized is not None and is_initialized() else None


def redact_report(report: Report, exc_info: Sequence[Any] | None) -> Report:
    """Remove the local variables, and redact the messages as in our logs. ``exc_info`` may carry the event's data."""
    data = data_of(exc_info or ())
    exceptions = report.get("exception", {}).get("values", [])
    for each in (*exceptions, *report.get("threads", {}).get("values", [])):
        stack = each.get("stacktrace")
        for frame in stack["frames"] if isinstance(stack, dict) else ():
            frame.pop("vars", None)
    for each in exceptions:
        each["value"] = redacted_message(Exception(each.get("value", "")), *data)
    if exceptions and exc_info:
        exceptions[-1]["value"] = redacted_message(exc_info[1], *data)
    crumbs = report.get("breadcrumbs", {}).get("values", [])
    crumbs[:] = [_redact_breadcrumb(each, data) for each in crumbs]
    return report


def _redact_breadcrumb(crumb: Report, data: Sequence[object]) -> Report:
    """Sentry's own breadcrumbs hold query parameters and URLs. What the application adds is its own choice."""
    if crumb.get("type") == "log":
        # HTTP clients log their URLs.
        return {**crumb, "data": {}, "message": redacted_message(Exception(crumb.get("message") or ""), *data)}
    if crumb.get("category") not in _AUTOMATIC_BREADCRUMBS:
        return crumb
    fields = {name: value for name, value in (crumb.get("data") or {}).items() if name in _SAFE_BREADCRUMB_FIELDS}
    statement = " ".join(str(crumb.get("message") or "").split())
    return {**crumb, "data": fields, "message": redacted_message(Exception(statement), *data)}


def redact_for_sentry(record: logging.LogRecord) -> bool:
    """A log filter, which makes sure that Sentry redacts any report that it makes of this record."""
    if (sentry := initialized_sentry()) is not None:
        _add_processor(sentry)
    return True


@functools.cache
def _add_processor(sentry: Any) -> None:
    def redact(report: Report, hint: dict[str, Any]) -> Report:
        record = hint.get("log_record")
        if record is None or record.name.partition(".")[0] != "zzol_relay":
            return report
        return redact_report(report, record.exc_info)

    sentry.scope.add_global_event_processor(redact)


@contextmanager
def ignoring_logs(*loggers: str) -> Iterator[None]:
    """Keep Sentry from reporting what these loggers log within the block."""
    if (sentry := initialized_sentry()) is None:
        yield
        return
    with sentry.new_scope() as scope:
        scope.add_event_processor(lambda report, hint: None if report.get("logger") in loggers else report)
        yield

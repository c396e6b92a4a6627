"""Format tracebacks for logs, keeping all frames but redacting messages as for dead letters.

Only the text is redacted, because error trackers need the original exception in the log record.
"""

from __future__ import annotations

import json
import logging
import textwrap
import traceback
from collections.abc import Iterator, Sequence
from types import TracebackType

from zzol_relay.base.reporting.error_report import first_member, redacted_message

_MAX_ERRORS = 20
"""Maximum number of exceptions shown per traceback. An exception group may contain thousands."""
_CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"


class _ExcInfo(tuple[type[BaseException], BaseException, TracebackType | None]):
    """An ``exc_info`` that carries the data to redact.

    Formatters and error trackers see an ordinary tuple. They would expose the data if it were a log record field.
    """

    data: Sequence[object] = ()


def redacting_exc_info(error: BaseException, *data: object) -> _ExcInfo:
    """Build an ``exc_info`` for an error whose message may quote the event ``data``. Bytes are parsed as JSON.

    Usage: ``log.error("the handler failed", exc_info=redacting_exc_info(error, event.data))``.
    """
    exc_info = _ExcInfo((type(error), error, error.__traceback__))
    exc_info.data = data
    return exc_info


def redact_traceback(record: logging.LogRecord) -> bool:
    """A log filter that sets the record's ``exc_text``, which ``logging.Formatter`` prints instead of its exception."""
    if record.exc_info and record.exc_info[1] is not None and not has_custom_exception_format(record):
        try:
            record.exc_text = format_without_data(record.exc_info)
        except Exception:
            # Unlike a formatter's error, a filter's error would reach the code that logs.
            record.exc_text = _name_of(type(record.exc_info[1]))
    return True


def has_custom_exception_format(record: logging.LogRecord) -> bool:
    """Return whether a formatter overrides ``formatException``.

    Setting ``exc_text`` would bypass the override, which the application may rely on to redact secrets.
    """
    standard = logging.Formatter.formatException
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        if any(getattr(type(each.formatter), "formatException", standard) is not standard for each in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False


def format_without_data(exc_info: Sequence[object]) -> str:
    """Format a redacted traceback, including chained exceptions and the members of exception groups."""
    error = exc_info[1]
    if not isinstance(error, BaseException):
        return ""
    return "".join(_parts(error, data_of(exc_info), set())).rstrip("\n")


def summary_without_data(exc_info: Sequence[object]) -> str:
    """Return the exception's type and redacted message on one line. For an exception group, use its first member."""
    error = exc_info[1]
    assert isinstance(error, BaseException)
    error = first_member(error)
    return f"{_name_of(type(error))}: {redacted_message(error, *data_of(exc_info))}"


def data_of(exc_info: Sequence[object]) -> list[object]:
    """Return the data that was passed to ``redacting_exc_info``. An ordinary ``exc_info`` has none."""
    return [_decoded(each) for each in exc_info.data] if isinstance(exc_info, _ExcInfo) else []


def _decoded(data: object) -> object:
    if not isinstance(data, bytes):
        return data
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        return data.decode(errors="replace")


def _parts(error: BaseException, data: Sequence[object], shown: set[int]) -> Iterator[str]:
    def may_show(other: BaseException) -> bool:
        # Exception chains can contain cycles.
        return id(other) not in shown and len(shown) < _MAX_ERRORS

    shown.add(id(error))
    earlier = error.__cause__ if error.__suppress_context__ else error.__context__
    if earlier is not None and may_show(earlier):
        yield from _parts(earlier, data, shown)
        yield _CAUSE if earlier is error.__cause__ else _CONTEXT
    if error.__traceback__ is not None:
        yield "Traceback (most recent call last):\n"
        yield from traceback.format_tb(error.__traceback__)
    yield f"{_name_of(type(error))}: {redacted_message(error, *data)}\n"
    if isinstance(error, BaseExceptionGroup):
        for member in filter(may_show, error.exceptions):
            yield textwrap.indent("".join(_parts(member, data, shown)), "  | ")


def _name_of(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"

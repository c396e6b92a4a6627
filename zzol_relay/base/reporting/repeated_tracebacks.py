"""Suppress duplicate tracebacks when many events fail at the same line.

Every log record keeps its ``exc_info``, because error trackers such as Sentry use it to group and count errors. A
duplicate gets a one-line ``exc_text``, which ``logging.Formatter`` prints instead of the traceback.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable, Hashable

from zzol_relay.base.log import Message
from zzol_relay.base.reporting.tracebacks import has_custom_exception_format, summary_without_data

_INTERVAL_SECONDS = 60.0
_MAX_TRACEBACKS = 1000
_MAX_CHAINED_ERRORS = 20
_REPEATED = " (same traceback as before)"


class RepeatedTracebacks(logging.Filter):
    """Limits each traceback to once a minute per consumer and log message. The history is cleared when it is full."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._printed_at: dict[int, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.exc_info and record.exc_info[1] is not None and isinstance(record.msg, Message):
            key = hash((record.msg.text, record.msg.fields.get("consumer"), _fingerprint(record.exc_info[1])))
            if self._is_repeat(key) and not has_custom_exception_format(record):
                record.exc_text = summary_without_data(record.exc_info) + _REPEATED
        return True

    def _is_repeat(self, key: int) -> bool:
        now = self._clock()
        printed_at = self._printed_at.get(key)
        if printed_at is not None and now - printed_at < _INTERVAL_SECONDS:
            return True
        if len(self._printed_at) >= _MAX_TRACEBACKS:
            self._printed_at.clear()
        self._printed_at[key] = now
        return False


def summary_of_repeat(record: logging.LogRecord) -> str | None:
    """Return the one-line summary that replaces a repeated traceback, or None if the record isn't a repeat."""
    return record.exc_text if record.exc_text and record.exc_text.endswith(_REPEATED) else None


def _fingerprint(error: BaseException) -> Hashable:
    """Identify an exception chain by its types and code locations, ignoring messages, which often vary by event."""
    parts: list[Hashable] = []
    pending = [error]
    while pending and len(parts) < _MAX_CHAINED_ERRORS:
        current = pending.pop()
        lines = tuple((frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(current.__traceback__))
        parts.append((type(current).__qualname__, lines))
        cause = current.__cause__ if current.__suppress_context__ else current.__context__
        if cause is not None:
            pending.append(cause)
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
    return tuple(parts)

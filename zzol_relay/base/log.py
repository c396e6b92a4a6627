"""Loggers that add the fields of ``extra`` to the message, and keep event data out of tracebacks.

Most formatters, such as those of uvicorn and Django, print only the message and would hide these fields.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Hashable, Mapping, MutableMapping
from typing import Any

from zzol_relay.base.reporting.sentry import redact_for_sentry
from zzol_relay.base.reporting.tracebacks import redact_traceback

_DEFERRED_FIELDS = "_zzol_fields"


class Message:
    """The message of a log record: a constant ``text``, followed by ``name=value`` for each field."""

    def __init__(self, text: str, fields: Mapping[str, object]) -> None:
        self.text = text
        self.fields = fields

    def __str__(self) -> str:
        return " ".join([self.text, *(f"{name}={_format(value)}" for name, value in self.fields.items())])


class Once:
    """Remembers which messages have been logged, so that each is logged only once.

    The caller does the logging, which keeps the caller as the record's origin. This class is thread-safe without a
    lock, which a fork could leave held. A forked process inherits the keys and doesn't repeat its parent's messages.

    Args:
        limit: Accept no new keys after this many. Set it if the application can generate keys dynamically.
    """

    def __init__(self, *, limit: float = math.inf) -> None:
        self._limit = limit
        self.seen: dict[Hashable, object] = {}

    def is_first(self, key: Hashable = None) -> bool:
        """Remember ``key`` and return whether it is new. Test this last, after the other conditions for logging."""
        if len(self.seen) >= self._limit:
            return False
        marker = object()
        return self.seen.setdefault(key, marker) is marker


class _Logger(logging.LoggerAdapter[logging.Logger]):
    # Don't override log(): handlers that walk the stack would then report this module as the origin of every record.
    def process(self, msg: str, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        fields = kwargs.get("extra") or {}
        if logging.getLogRecordFactory() is not logging.LogRecord:
            # A custom record factory may set an attribute with the same name as one of our fields, which makes logging
            # raise KeyError. Let _add_deferred_fields() set the fields instead.
            kwargs["extra"] = {_DEFERRED_FIELDS: fields}
        return Message(msg, fields), kwargs


def _add_deferred_fields(record: logging.LogRecord) -> bool:
    """Copy the deferred fields onto the record, without overwriting attributes set by the record factory.

    A field that is skipped here still appears in the message.
    """
    attributes = vars(record)
    for name, value in attributes.pop(_DEFERRED_FIELDS, {}).items():
        attributes.setdefault(name, value)
    return True


def get_logger(name: str) -> _Logger:
    """Return the named logger. Pass fields in ``extra``: ``log.info("relay started", extra={"relay": name})``."""
    logger = logging.getLogger(name)
    if _add_deferred_fields not in logger.filters:
        # Run before the application's filters, so that they can see the fields.
        logger.filters[:0] = [_add_deferred_fields, redact_traceback, redact_for_sentry]
    return _Logger(logger)


def _format(value: object) -> str:
    text = str(value)
    if text.isprintable() and text and " " not in text:
        return text
    # Escape lone surrogates, which clients can send in JSON but which can't be encoded as UTF-8.
    return json.dumps(text, ensure_ascii=False).encode(errors="backslashreplace").decode()

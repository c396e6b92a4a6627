"""Loggers that add the fields of ``extra`` to the message.

Most formatters, such as those of uvicorn and Django, print only the message and would hide these fields.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, MutableMapping
from typing import Any

_DEFERRED_FIELDS = "_zzol_fields"


class Message:
    """The message of a log record: a constant ``text``, followed by ``name=value`` for each field."""

    def __init__(self, text: str, fields: Mapping[str, object]) -> None:
        self.text = text
        self.fields = fields

    def __str__(self) -> str:
        return " ".join([self.text, *(f"{name}={_format(value)}" for name, value in self.fields.items())])


class _Logger(logging.LoggerAdapter[logging.Logger]):
    # Do not override log(). Handlers that walk the stack would take this module for the origin of every record.
    def process(self, msg: str, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        fields = kwargs.get("extra") or {}
        if logging.getLogRecordFactory() is not logging.LogRecord:
            # The application's factory may set an attribute of the same name, and then extra raises KeyError.
            kwargs["extra"] = {_DEFERRED_FIELDS: fields}
        return Message(msg, fields), kwargs


def _add_deferred_fields(record: logging.LogRecord) -> bool:
    """A filter that sets the fields which the record factory has not set. The message has all of them."""
    attributes = vars(record)
    for name, value in attributes.pop(_DEFERRED_FIELDS, {}).items():
        attributes.setdefault(name, value)
    return True


def get_logger(name: str) -> _Logger:
    """The logger ``name``. Write ``log.info("relay started", extra={"relay": name})``."""
    logger = logging.getLogger(name)
    if _add_deferred_fields not in logger.filters:
        # First, so that the application's filters see the fields.
        logger.filters.insert(0, _add_deferred_fields)
    return _Logger(logger)


def _format(value: object) -> str:
    text = str(value)
    if text.isprintable() and text and " " not in text:
        return text
    # Half a surrogate pair, which a client can send in JSON, cannot be written as UTF-8.
    return json.dumps(text, ensure_ascii=False).encode(errors="backslashreplace").decode()

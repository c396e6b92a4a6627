"""Loggers that add the fields of ``extra`` to the message.

Most formatters, such as those of uvicorn and Django, print only the message and would hide these fields.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Any


class Message:
    """The message of a log record: a constant ``text``, followed by ``name=value`` for each field."""

    def __init__(self, text: str, fields: Mapping[str, object]) -> None:
        self.text = text
        self.fields = fields

    def __str__(self) -> str:
        return " ".join([self.text, *(f"{name}={_format(value)}" for name, value in self.fields.items())])


class _Logger(logging.LoggerAdapter[logging.Logger]):
    def log(self, level: int, msg: Any, *args: Any, stacklevel: int = 1, **kwargs: Any) -> None:
        if not self.isEnabledFor(level):
            return
        extra = kwargs.pop("extra", None) or {}
        message = Message(msg, extra)
        while True:
            try:
                self.logger.log(level, message, *args, extra=extra, stacklevel=stacklevel + 1, **kwargs)
                return
            except KeyError as error:
                # The application's record factory has set this attribute. The message still has our value.
                taken = [name for name in extra if f"overwrite {name!r}" in str(error)]
                if not taken:
                    raise
                extra = {name: value for name, value in extra.items() if name not in taken}


def get_logger(name: str) -> _Logger:
    """The logger ``name``. Write ``log.info("relay started", extra={"relay": name})``."""
    return _Logger(logging.getLogger(name))


def _format(value: object) -> str:
    text = str(value)
    if text.isprintable() and text and " " not in text:
        return text
    # Half a surrogate pair, which a client can send in JSON, cannot be written as UTF-8.
    return json.dumps(text, ensure_ascii=False).encode(errors="backslashreplace").decode()

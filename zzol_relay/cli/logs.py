"""Text and JSON logging. Both formats mask passwords in URLs and keep event data out of the relay's tracebacks."""

from __future__ import annotations

import logging
import re
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import orjson

from zzol_relay.base.log import Message, get_logger
from zzol_relay.base.reporting.masking import mask_url
from zzol_relay.base.reporting.repeated_tracebacks import summary_of_repeat
from zzol_relay.base.reporting.tracebacks import format_without_data

IMPORT_LOGGER = "zzol_relay.cli.import"
"""Name of the logger that reports a failure to import the application."""

_OURS = "zzol_relay"
_INPUT_OF_PYDANTIC = re.compile(r", input_value=.*(?=, input_type=)")
_STANDARD = frozenset(logging.LogRecord("", 0, "", 0, "", (), None).__dict__) | {"message", "asctime", "taskName"}
_MAX_DEPTH = 4
_LINE_ENDS = {0x85: "\\u0085", 0x2028: "\\u2028", 0x2029: "\\u2029"}
"""Characters to escape because some log readers treat them as line breaks, even though JSON strings allow them."""

_log = get_logger("zzol_relay.cli")


def configure(level: str, *, json: bool) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if json else TextFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    # At INFO, Alembic logs its plugins and every revision lookup.
    logging.getLogger("alembic.runtime").setLevel(logging.WARNING)


def reenable_our_loggers() -> None:
    """Enable our loggers again. By default, ``dictConfig`` and ``fileConfig`` disable all existing loggers."""
    for logger in _our_loggers():
        logger.disabled = False


@contextmanager
def preserve_logging() -> Iterator[None]:
    """Keep our logging working while importing an application that may reconfigure logging.

    If the import succeeds, the application's handlers and levels stay in effect. If it fails, our stderr handler is
    restored so that the error is visible.
    """
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    try:
        yield
    except BaseException:
        _restore_handlers(handlers, level)
        raise
    reenable_our_loggers()
    if not _log.logger.hasHandlers():
        for handler in handlers:
            root.addHandler(handler)


def _restore_handlers(handlers: list[logging.Handler], level: int) -> None:
    """Route our log records to ``handlers`` again, keeping any application handlers that don't write to stderr."""
    root = logging.getLogger()
    logging.disable(logging.NOTSET)
    reenable_our_loggers()
    for logger in _our_loggers():
        logger.setLevel(logging.NOTSET)
        logger.propagate = True
    for logger in (root, *_our_loggers()):
        for handler in logger.handlers[:]:
            if getattr(handler, "stream", None) is sys.stderr:
                logger.removeHandler(handler)
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(level)


def _our_loggers() -> list[logging.Logger]:
    known = logging.root.manager.loggerDict.copy()
    return [each for name, each in known.items() if _is_ours(name) and isinstance(each, logging.Logger)]


def notify_user(text: str, level: int = logging.WARNING) -> None:
    """Write a message to stderr regardless of the log level, formatted as JSON if the log is."""
    is_json = any(isinstance(handler.formatter, JsonFormatter) for handler in logging.getLogger().handlers)
    if is_json:
        _log.logger.handle(logging.LogRecord(_log.name, level, "", 0, text, (), None))
    else:
        print(f"zzol-relay: {text}", file=sys.stderr)


@contextmanager
def capture_warnings_and_errors() -> Iterator[None]:
    """Log warnings and uncaught exceptions from threads and finalizers.

    Python would otherwise print them as plain text in the middle of a JSON log.
    """

    def log_error(found: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
        if found.exc_type is not SystemExit:
            _log.error("a thread or finalizer raised an uncaught exception", exc_info=found.exc_value)

    of_threads = threading.excepthook
    of_finalisers = sys.unraisablehook
    threading.excepthook = log_error
    sys.unraisablehook = log_error
    logging.captureWarnings(True)
    try:
        yield
    finally:
        logging.captureWarnings(False)
        sys.unraisablehook = of_finalisers
        threading.excepthook = of_threads


class JsonFormatter(logging.Formatter):
    """One JSON object per line: ``time`` (UTC), ``level``, ``logger``, ``message``, the extra fields, ``exception``."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": _time(record),
            "level": record.levelname,
            "logger": record.name,
            "message": _message(record),
        }
        line |= {name: value for name, value in _extra(record).items() if name not in line}
        if record.exc_info:
            line["exception"] = summary_of_repeat(record) or _traceback(self, record)
        return orjson.dumps(_json_safe(line, _MAX_DEPTH)).decode().translate(_LINE_ENDS)


class TextFormatter(logging.Formatter):
    """``time LEVEL logger: message``, followed by the traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        line = f"{_time(record)} {record.levelname} {record.name}: {record.getMessage()}"
        if summary := summary_of_repeat(record):
            line = f"{line} {summary}"
        elif record.exc_info:
            line = f"{line}\n{_traceback(self, record)}"
        return mask_url(line)


def _traceback(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    assert record.exc_info
    if not _is_ours(record.name):
        # Don't redact the application's own log records.
        return formatter.formatException(record.exc_info)
    if record.name == IMPORT_LOGGER:
        # No event data exists at import time, and the user needs the full message to see which setting is wrong.
        return _INPUT_OF_PYDANTIC.sub("", formatter.formatException(record.exc_info))
    return format_without_data(record.exc_info)


def _is_ours(logger: str) -> bool:
    return logger.partition(".")[0] == _OURS


def _message(record: logging.LogRecord) -> str:
    if isinstance(record.msg, Message):
        return record.msg.text
    try:
        return record.getMessage()
    except (TypeError, ValueError, KeyError):
        # The arguments don't match the format string. Raising would make logging print a plain-text traceback.
        return str(record.msg)


def _json_safe(value: object, depth: int) -> object:
    """Convert ``value`` to types that orjson can always serialize, and mask passwords.

    Containers nested more than ``depth`` levels deep become strings. Each string is masked separately, because masking
    the serialized line could remove the backslash that escapes a quote.
    """
    if value is None or isinstance(value, bool) or type(value) is float:
        return value
    if isinstance(value, int):
        # orjson can't serialize integers wider than 64 bits.
        return orjson.Fragment(int.__repr__(value))
    if depth and isinstance(value, Mapping):
        return {_text(name): _json_safe(inner, depth - 1) for name, inner in value.items()}
    if depth and isinstance(value, list | tuple):
        return [_json_safe(inner, depth - 1) for inner in value]
    if isinstance(value, datetime):
        return value.isoformat()
    return _text(value)


def _text(value: object) -> str:
    # Replace lone surrogates, which orjson rejects, with their escape sequences.
    return mask_url(str(value)).encode(errors="backslashreplace").decode()


def _time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")


def _extra(record: logging.LogRecord) -> dict[str, Any]:
    return {name: value for name, value in record.__dict__.items() if name not in _STANDARD}

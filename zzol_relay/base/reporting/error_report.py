"""Describes an exception for operators: what it was and where it was raised, without the data of the event."""

from __future__ import annotations

import dataclasses
import json
import re
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath

from zzol_relay.base.reporting.masking import mask_url

# In characters.
MAX_ERROR = 500
MAX_LOCATION = 200
MAX_TRACEBACK = 2000

_MAX_FRAMES = 8
_MIN_REDACTED_CHARS = 3
"""Shorter values stay in a message. They would also match its own words and numbers."""
_PREFIX_CHARS = 16
"""A message may quote only the start of a long value. So many characters are enough to recognise it."""
HIDDEN = "<data>"
_QUOTED_BY_DATABASE = re.compile(
    r"(Duplicate entry |[Ii]ncorrect \w+ value: |syntax to use near )\\?'(?:.*'(?= for key | for column | at line )|.*)"
)
"""Errors 1062, 1292, 1366 and 1064 quote a value, which a handler may have changed or read from another table."""
_OURS = f"{PurePath(__file__).parents[2]}/"
_LIBRARIES = (_OURS, *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")


@dataclasses.dataclass(frozen=True, slots=True)
class ErrorReport:
    """``text`` is the type and the message, ``location`` a file and a line. Errors of Redis have only a text."""

    text: str
    location: str = ""
    traceback: str = ""


def report_error(error: BaseException, data: object = None, package: str = "") -> ErrorReport:
    """Describe an exception of a handler. Values of the event's ``data`` are removed from its message.

    The traceback has the lines of the application: those outside the libraries, and those of its installed ``package``.
    """
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    frames = traceback.extract_tb(error.__traceback__)
    installed = (f"{sysconfig.get_path('purelib')}/{package}/", f"{sysconfig.get_path('purelib')}/{package}.py")
    own = [each for each in frames if not each.filename.startswith(_LIBRARIES) or each.filename.startswith(installed)]
    shown = (own or frames)[-_MAX_FRAMES:]
    lines = "\n".join(f"{_location(frame)}\n    {(frame.line or '')[:120]}" for frame in shown)
    return ErrorReport(
        _storable(f"{type(error).__name__}: {message_of(error, data)}")[:MAX_ERROR],
        _storable(_location(shown[-1]))[-MAX_LOCATION:] if shown else "",
        _storable(lines)[-MAX_TRACEBACK:],
    )


def message_of(error: BaseException, *data: object) -> str:
    """The first line of the error's message, without the ``data`` of these events and what the database quotes."""
    message = _QUOTED_BY_DATABASE.sub(rf"\1'{HIDDEN}'", _first_line(error))
    for of_one_event in data:
        message = without_data(of_one_event, message)
    return message


def _first_line(error: BaseException) -> str:
    try:
        # Further lines have the statement and its parameters (SQLAlchemy), or the input (pydantic).
        return str(error).strip().partition("\n")[0][: 4 * MAX_ERROR]
    except Exception:
        return "its message cannot be printed"


def _location(frame: traceback.FrameSummary) -> str:
    return f"{PurePath(*PurePath(frame.filename).parts[-2:])}:{frame.lineno} in {frame.name}"


def _storable(text: str) -> str:
    return mask_url(text).encode(errors="replace").decode()


def without_data(data: object, message: str) -> str:
    """Replace the strings and numbers of an event's ``data`` in a message by ``<data>``."""
    if data and isinstance(data, dict | list):
        with suppress(RecursionError):
            message = message.replace(repr(data), HIDDEN).replace(json.dumps(data), HIDDEN)
    quoted = {
        value for value in _values(data) if len(value) >= _MIN_REDACTED_CHARS and value[:_PREFIX_CHARS] in message
    }
    for value in sorted(quoted, key=len, reverse=True):
        if len(value) < _PREFIX_CHARS:
            message = re.sub(rf"(?<![a-zA-Z0-9]){re.escape(value)}(?![a-zA-Z0-9])", HIDDEN, message)
        else:
            message = message.replace(value, HIDDEN)
    for value in quoted:
        if len(value) >= _PREFIX_CHARS and value[:_PREFIX_CHARS] in message:
            message = message.partition(value[:_PREFIX_CHARS])[0] + HIDDEN
    return message


def _values(data: object) -> Iterator[str]:
    """All strings and numbers in ``data``, in the ways that a message may spell them."""
    left = [data]
    while left:
        match left.pop():
            case dict() as mapping:
                left += mapping.values()
            case list() as items:
                left += items
            case str() as text:
                yield from (text.partition("\n")[0], repr(text)[1:-1], json.dumps(text)[1:-1])
            case int() | float() as number if not isinstance(number, bool):
                yield str(number)

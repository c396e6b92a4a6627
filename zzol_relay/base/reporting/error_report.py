"""Describe an exception and its location for operators, with the event's data redacted.

Pydantic is an optional dependency, so this module describes its errors without importing it.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import PurePath
from types import CodeType
from typing import Any

from zzol_relay.base.reporting.masking import mask_url

# Maximum lengths, in characters.
_UNPRINTABLE = "its message cannot be printed"
_KEPT_MESSAGE = "_zzol_relay_message"
MAX_ERROR = 500
MAX_LOCATION = 200
MAX_TRACEBACK = 2000

_SITE_PACKAGES = sysconfig.get_path("purelib")
_MAX_FRAMES = 8
_MAX_CAUSES = 10
_MIN_REDACTED_CHARS = 3
"""Shorter values aren't redacted, because they would also match unrelated words and numbers in the message."""
_PREFIX_CHARS = 16
"""Long values are recognized by a prefix of this length, because a message may truncate them."""
HIDDEN = "<data>"
_QUOTED_BY_DATABASE = re.compile(
    r"(Duplicate entry |[Ii]ncorrect \w+ value: |syntax to use near )\\?'(?:.*'(?= for key | for column | at line )|.*)"
)
"""Matches the value quoted by MySQL errors 1062, 1292, 1366 and 1064.

Redacting the event's data isn't enough, because the handler may have transformed the value or read it from a table.
"""
_QUOTED_IN_TRANSLATION = re.compile(
    r"""
    (?P<before>
        \( (?: (?P<duplicate>1062|1586) | 1064|1292|1366|1411|1525 ) ,\ \\?['"]
        (?! [^']* (?:Duplicate\ entry|\ value:|\ near) \ \\*' )   # English is left to _QUOTED_BY_DATABASE.
        [^']*?
    ) \\?'
    (?(duplicate) (?: .*' (?= [^']+ '[\w.]+\\?' ['"]\)$ ) | .* )  # Keep the key's name if it ends the message.
    | .* )
    """,
    re.VERBOSE,
)
"""Matches the same values by error number, because ``lc_messages`` translates the words around them.

The number is read from the text, since other exceptions quote the driver's. A value may contain quotes, so its end is
unknown, and the match extends to the end of the line.
"""
_QUERY_VALUE = re.compile(
    r"""
    ( [?&] [^\s"?&=]+ =                 # A name. The host is optional, because a message may quote only the path.
    | / [^\s"?/]* \? (?![^\s"?&=]+=) )  # Or a query that begins without a name.
    [^\s"&]* [^\s"&'),.:;\]]            # Punctuation after the value belongs to the message.
    """,
    re.VERBOSE,
)
_QUOTED_URL = re.compile(r"""(['"])(?:\w+:)?/[^\s'"?]*\?.*?\1""")
_HTTP_URL = re.compile(
    rf"""
    (?P<quote> ['"] )?
    (?P<scheme> (?: https? | wss? | {HIDDEN} ) :// )     # The event's data may have contained the scheme.
    (?P<rest>
        (?(quote) .*? (?= (?P=quote) (?: [\s,.:;)\]}}] | $ ) | $ )  # A quoted URL may contain spaces.
        | (?: \S* [^\s'"),.:;] )? )                      # Punctuation after the URL belongs to the message.
    )
    """,
    re.VERBOSE | re.IGNORECASE | re.MULTILINE,
)
_HOST_AND_PATH = re.compile(
    rf"(?:[^/?#]*@)?(?P<host>(?:[\w.-]|{HIDDEN})+|\[[\w:.]+\])(?P<port>:(?:\d+|{HIDDEN}))?(?P<path>[/?#].*)?"
)
_BARE_PATH = re.compile(
    rf" with (?:url|{HIDDEN}): .*?(?= \(Caused by |$)|(?<=can't contain control characters\.) .*", re.MULTILINE
)
"""Matches the paths that urllib3 and ``http.client`` quote without their host."""
_PATH_AFTER_DATA = re.compile(rf"(?<={HIDDEN}/)\S*[^\s'\"),.:;]")
"""The event's data may have contained the start of a URL."""
_STATEMENT = re.compile(r"\[(?:SQL|parameters): ")
"""Matches the start of the statement or the parameters that SQLAlchemy appends to a database error."""
_MAX_WRAPPERS = 20
_OUTSIDE_HANDLER = "(raised before or after this handler's code ran, for example when its changes were flushed)"
_OURS = f"{PurePath(__file__).parents[2]}/"
_LIBRARIES = (_OURS, *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")
_NOT_SCHEMAS = ("default", "metadata")
"""Core schema keys that hold the application's own objects rather than nested schemas."""


@dataclasses.dataclass(frozen=True, slots=True)
class ErrorReport:
    """A redacted description of an exception.

    ``text`` holds the exception type and message, and ``location`` the file and line. Redis errors only have ``text``.
    """

    text: str
    location: str = ""
    traceback: str = ""


def report_error(error: BaseException, data: object = None, package: str = "", handler: object = None) -> ErrorReport:
    """Describe an exception raised by a handler, redacting the event's ``data`` from the message.

    The traceback shows the application's frames: those outside any library, and those in its installed ``package``. If
    there are none, it points to ``handler`` instead. Chained exceptions are appended as space allows.
    """
    error = first_member(error)
    frames = traceback.extract_tb(error.__traceback__)
    own = _application_frames(frames, package)
    if not own and (code := _code_of(handler)):
        own = _frames_of_handler(code, frames)
    shown = (own or frames)[-_MAX_FRAMES:]
    lines = _storable("\n".join(map(_format_frame, shown)))[-MAX_TRACEBACK:]
    return ErrorReport(
        _storable(f"{type(error).__name__}: {redacted_message(error, data)}")[:MAX_ERROR],
        _storable(_location(shown[-1]))[-MAX_LOCATION:] if shown else "",
        lines + _format_causes(error, package, MAX_TRACEBACK - len(lines)),
    )


def first_member(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _application_frames(frames: traceback.StackSummary, package: str) -> list[traceback.FrameSummary]:
    installed = (f"{_SITE_PACKAGES}/{package}/", f"{_SITE_PACKAGES}/{package}.py")
    return [each for each in frames if not _is_library(each.filename) or each.filename.startswith(installed)]


def _format_frame(frame: traceback.FrameSummary) -> str:
    return f"{_location(frame)}\n    {_without_http_paths(frame.line or '')[:120]}"


def _causes(error: BaseException) -> Iterator[tuple[str, BaseException]]:
    """Yield a label and an exception for each link in the exception chain, starting with the immediate cause."""
    seen = {id(error)}
    for _ in range(_MAX_CAUSES):
        earlier = error.__cause__ if error.__suppress_context__ else error.__context__
        if earlier is None:
            return
        relation = "Caused by" if earlier is error.__cause__ else "While handling"
        error = first_member(earlier)
        if id(error) in seen:
            return
        seen.add(id(error))
        yield relation, error


def _format_causes(error: BaseException, package: str, max_chars: int) -> str:
    """Format each chained exception's type and frames. Messages are omitted because they may contain secrets."""
    sections: list[list[str]] = []
    for relation, cause in _causes(error):
        frames = traceback.extract_tb(cause.__traceback__)
        shown = _application_frames(frames, package)[-_MAX_FRAMES:] or frames[-1:]
        parts = [f"{relation} {type(cause).__name__}", *map(_format_frame, shown)]
        sections.append([f"\n{_storable(part)}" for part in parts])
    while len(text := "".join(map("".join, sections))) > max_chars:
        # Drop the outermost frames first, and a type only when no frames are left.
        longest = max(sections, key=len)
        if len(longest) > 1:
            del longest[1]
        else:
            sections.pop()
    return text


def redacted_message(error: BaseException, *data: object) -> str:
    """Return the first line of the error message, followed by any fields that failed Pydantic validation.

    The given event ``data``, values quoted by the database, the paths of HTTP URLs and query values are redacted.
    """
    message = _without_database_values(_first_line(error))
    for of_one_event in data:
        message = redact_data(of_one_event, message)
    message = _without_query_values(_without_http_paths(message))
    if fields := invalid_fields(error):
        message += f": {', '.join(fields)}"[:MAX_ERROR]
    return message


def redacted_reason(rejection: BaseException, data: object) -> str:
    """Return a rejection's message, redacted like ``redacted_message`` because it may quote another exception.

    All lines are kept, up to any SQL statement or parameters.
    """
    message = safe_str(rejection)
    if statement := _STATEMENT.search(message):
        message = message[: statement.start()].rstrip()
    message = "\n".join(map(_without_database_values, message.split("\n")))
    message = redact_data(data, message)
    return _without_query_values(_without_http_paths(message))


def _without_database_values(line: str) -> str:
    line = _QUOTED_IN_TRANSLATION.sub(rf"\g<before>'{HIDDEN}'", line)
    return _QUOTED_BY_DATABASE.sub(rf"\1'{HIDDEN}'", line)


def _without_http_paths(message: str) -> str:
    """Keep only the scheme and host of each HTTP URL, because many services put their API key in the path."""
    message = _PATH_AFTER_DATA.sub(HIDDEN, _BARE_PATH.sub("", message))
    return _HTTP_URL.sub(lambda url: (url["quote"] or "") + url["scheme"] + _host_only(url["rest"]), message)


def _host_only(address: str) -> str:
    parts = _HOST_AND_PATH.fullmatch(address)
    if parts is None:
        return HIDDEN if address else ""
    path = parts["path"] or ""
    if "@" in path and (parts["port"] or parts.start("host")):
        # In "ann:123/4@host" or "ann:1@2/3@host", what looks like the host belongs to the credentials.
        return HIDDEN
    return parts["host"] + (parts["port"] or "") + (path if path in ("", "/") else f"/{HIDDEN}")


def _without_query_values(message: str) -> str:
    # In a quoted URL, a query value may contain spaces. Replace them so that the whole value is matched.
    message = _QUOTED_URL.sub(lambda url: url[0].replace(" ", "+"), message)
    # "//a:80/?to=b@c" could contain either a query or a password. Keep the "@" until mask_url() has run, so that both
    # interpretations are redacted.
    message = _QUERY_VALUE.sub(lambda value: value[1] + ("@" if "@" in value[0] else "") + HIDDEN, message)
    return _QUERY_VALUE.sub(rf"\1{HIDDEN}", mask_url(message))


def _frames_of_handler(code: CodeType, frames: traceback.StackSummary) -> list[traceback.FrameSummary]:
    """Return the handler's frames, even from library files. If there are none, return a frame for its definition."""
    running = [each for each in frames if (each.filename, each.name) == (code.co_filename, code.co_name)]
    definition = traceback.FrameSummary(code.co_filename, code.co_firstlineno, code.co_name, line=_OUTSIDE_HANDLER)
    return running or [definition]


def _is_library(filename: str) -> bool:
    # Compiled drivers report relative paths, such as "asyncmy/errors.pyx", which match no library directory.
    return filename.startswith(_LIBRARIES) or filename.endswith(".pyx")


def _code_of(handler: Any) -> CodeType | None:
    """Return the handler's code object, unwrapping decorators, partials and callable objects.

    Return None if the handler has no application code, as with a webhook.
    """
    for _ in range(_MAX_WRAPPERS):
        inner = getattr(handler, "__wrapped__", None) or getattr(handler, "func", None)
        if not callable(inner):
            break
        handler = inner
    function = handler if inspect.isroutine(handler) else type(handler).__call__
    code: CodeType | None = getattr(function, "__code__", None)
    return None if code is None or code.co_filename.startswith(_OURS) else code


def safe_str(error: BaseException) -> str:
    """Return ``str(error)`` as valid Unicode, or a placeholder if ``str()`` fails."""
    try:
        return str(error).encode(errors="replace").decode()
    except Exception:
        return str(vars(error).get(_KEPT_MESSAGE, _UNPRINTABLE))


@contextmanager
def keeping_message(error: BaseException) -> Iterator[None]:
    """Let ``safe_str`` return the error's present message if the block expires the objects that it prints."""
    message = safe_str(error)
    yield
    if safe_str(error) == _UNPRINTABLE:
        vars(error)[_KEPT_MESSAGE] = message


def _first_line(error: BaseException) -> str:
    # Later lines may contain data: SQLAlchemy adds the statement and its parameters, and Pydantic adds the input.
    return safe_str(error).strip().partition("\n")[0][: 4 * MAX_ERROR]


def _location(frame: traceback.FrameSummary) -> str:
    return f"{PurePath(*PurePath(frame.filename).parts[-2:])}:{frame.lineno} in {frame.name}"


def _storable(text: str) -> str:
    return mask_url(text).encode(errors="replace").decode()


def redact_data(data: object, message: str) -> str:
    """Replace the strings and numbers from an event's ``data`` with ``<data>`` where they appear in ``message``."""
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
    """Yield each string and number in ``data``, in the forms in which an error message might quote it."""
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


def invalid_fields(error: BaseException) -> list[str]:
    """Return the distinct field paths and error types, such as ``lines.*.price (missing)``.

    Path segments that the model doesn't declare are replaced with ``*``, because dict keys are part of the input. The
    list is empty unless ``error`` is a ``ValidationError``.
    """
    core = sys.modules.get("pydantic_core")
    described = []
    try:
        if core is None or not isinstance(error, core.ValidationError):
            return []
        names = set(_field_names(_schema_of(error)))
        for each in error.errors():
            path = ".".join(part if part in names else "*" for part in each["loc"])
            described.append(f"{path} ({each['type']})" if path else each["type"])
    except Exception:
        # The core schema isn't a stable API, and an error here must not keep the original failure from being stored.
        return []
    return list(dict.fromkeys(described))


def _schema_of(error: BaseException) -> object:
    """Return the core schema that rejected the input, or None if it can't be found.

    The exception only carries the model's title, so inspect the traceback: the first argument of the function that
    called the validator is the model class, a model instance or a ``TypeAdapter``.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or not frames[-1].f_code.co_varnames:
        return None
    caller = frames[-1]
    model = caller.f_locals.get(caller.f_code.co_varnames[0])
    return getattr(model, "__pydantic_core_schema__", None) or getattr(model, "core_schema", None)


def _field_names(schema: object) -> Iterator[str]:
    """Yield the names and aliases of all fields, including those in nested models."""
    left: list[Any] = [schema]
    seen = set()
    while left:
        node = left.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        match node:
            case {"type": "model-fields" | "typed-dict", "fields": dict() as fields}:
                yield from fields
                left += fields.values()
            case {"type": "model-field" | "typed-dict-field" | "dataclass-field"}:
                yield from _strings([node.get("name"), node.get("validation_alias")])
                left.append(node["schema"])
            case dict():
                left += (value for key, value in node.items() if key not in _NOT_SCHEMAS)
            case list() | tuple():
                left += node


def _strings(alias: object) -> Iterator[str]:
    """Yield the strings in an alias, which may be a name, a path or a list of paths."""
    if isinstance(alias, str):
        yield alias
    elif isinstance(alias, list):
        for part in alias:
            yield from _strings(part)

"""Mask URL passwords in messages, logs and printed settings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import unquote

_Span = tuple[int, int]

# As in the URL parsers, a user name may contain anything but a colon or a slash.
_PASSWORD = re.compile(r"://[^:/\s]*:([^\s'\"]*)@")
_WHOLE = re.compile(r"\A\W*+(?:(?:jdbc:)?[\w+-]+://[^:/]*:|[\w.@-]+:(?!//|\w+://|\s))(.*)@", re.DOTALL)
_OPTION_NAME = re.compile(r"[?&,;]([\w%-]+)=")
_OPTION_VALUE = re.compile(r"[^&]*")
_OPTION_VALUE_IN_TEXT = re.compile(r"[^&\s'\"]*")


def mask_url(text: str) -> str:
    """Replace every URL password in ``text`` with ``***``.

    This uses regular expressions because a URL parser would expose passwords containing an unescaped ``/``, ``#`` or
    ``@``.
    """
    return _masked(text, list(_password_spans(text, _OPTION_VALUE_IN_TEXT)))


def mask_value(value: str) -> str:
    """Like ``mask_url``, but for a setting value that holds at most one URL.

    This also handles a missing scheme, and passwords containing spaces or quotes. It would mask too much in free text.
    """
    spans = list(_password_spans(value, _OPTION_VALUE))
    if login := _WHOLE.match(value):
        spans.append(login.span(1))
    return _masked(value, spans)


def _password_spans(text: str, option_value: re.Pattern[str]) -> Iterator[_Span]:
    """Yield the positions of the passwords before a host, and of those in options, in any accepted spelling."""
    for login in _PASSWORD.finditer(text):
        yield login.span(1)
    position = 0
    while option := _OPTION_NAME.search(text, position):
        position = option.end()
        name = re.sub("[-_]", "", unquote(option[1]).lower())
        if name.endswith(("password", "passwd", "pwd")) and (value := option_value.match(text, position)):
            yield value.span()
            position = value.end()


def _masked(text: str, spans: list[_Span]) -> str:
    """Mask all spans at once. They overlap in ``//host:1?password=a@b``, where masking one would conceal the other."""
    kept = []
    position = 0
    for start, end in sorted(spans):
        if start > position:
            kept.append(text[position:start])
        position = max(position, end)
    return "***".join([*kept, text[position:]])

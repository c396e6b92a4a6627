"""The text that an ``EventSource`` reads. An event here lacks its ``id``, because that differs between clients.

A line break ends a field, so every text from outside passes ``_one_line``, ``_html_lines`` or ``_name_of``.
"""

from __future__ import annotations

import random
import urllib.parse
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Literal

import msgspec
from msgspec import Raw

from zzol_relay.hub.http.event_address import Format

Notice = Literal["subscribed", "reload", "expired", "refused", "ping"]

KEEP_ALIVE = b":\n"
SHORT_RETRY_MS = (500, 3000)
"""The minimum and maximum delay before a client reconnects."""
LONG_RETRY_MS = (2000, 8000)
"""The same after a temporary refusal."""

_CHUNK_BYTES = 8 * 1024
_CONTINUATION_BYTES = range(0x80, 0xC0)
_ONE_DAY_MS = 24 * 3600 * 1000
_RESERVED_EVENT_NAMES = ("open", "error")
# No line breaks for a browser, but for libraries that use Python's splitlines().
_UNICODE_BREAKS = {each.encode(): b"\\u%04x" % ord(each) for each in "\x85\u2028\u2029"}
_MARKUP = {each.encode(): b"\\u%04x" % ord(each) for each in "<>&"}


def publication(format: Format, data: Raw, *, channel: str, type: str, event_id: str) -> bytes:
    head, content, escape = _parts(format, data, channel, type, event_id)
    return b"%b%b\n\n" % (head, escape(content))


def publication_in_pieces(format: Format, data: Raw, *, channel: str, type: str, event_id: str) -> Iterator[bytes]:
    """The same text, without its last two line breaks. Whole, it can be six times as large as the data."""
    head, content, escape = _parts(format, data, channel, type, event_id)
    yield head
    start = 0
    while start < len(content):
        end = start + _CHUNK_BYTES
        # Do not cut a character.
        while end < len(content) and content[end] in _CONTINUATION_BYTES:
            end += 1
        yield escape(content[start:end])
        start = end


def _parts(
    format: Format, data: Raw, channel: str, type: str, event_id: str
) -> tuple[bytes, bytes, Callable[[bytes], bytes]]:
    """The beginning of an event, its content, and what makes that content safe."""
    if format == "data":
        return b"data: ", bytes(data), _one_line
    if format == "full":
        full = {"channel": channel, "type": type, "id": event_id, "data": data}
        return b"data: ", msgspec.json.encode(full), _one_line
    head = b"event: %b\ndata: " % _name_of(type)
    # A string is HTML. Other data stays JSON, and may hold what users wrote.
    with suppress(msgspec.DecodeError):
        html = msgspec.json.decode(data, type=str).encode()
        return head, html.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), _html_lines
    return head, bytes(data), _without_markup


def notice(name: Notice, about: dict[str, Any]) -> bytes:
    """An event of the hub itself. The type of an application's event cannot have a colon, so it cannot fake one."""
    return b"event: zzol:%b\ndata: %b\n\n" % (name.encode(), _without_markup(msgspec.json.encode(about)))


def with_id(event: bytes, event_id: bytes) -> bytes:
    """Append the id. It comes last, because some libraries store it at once and would skip a truncated event."""
    return b"%bid: %b\n\n" % (event[:-1], event_id)


def retry_field(after: tuple[int, int], reason: str = "") -> bytes:
    """A ``retry`` field with jitter, so that the clients of one server do not all reconnect at once.

    No empty line follows. Strictly by the standard, one would clear the client's id if no ``id`` came before it.
    """
    comment = b": %b\n" % b" ".join(reason.encode(errors="replace").splitlines()) if reason else b""
    return b"%bretry: %d\n" % (comment, random.randint(*after))


def final_retry_field(format: Format) -> bytes:
    """The ``retry`` field of a final event. The browser reconnects once, and a 204 then closes its ``EventSource``.

    But htmx replaces a closed one at once, without its id. So its browser is left waiting instead.
    """
    return retry_field((_ONE_DAY_MS, _ONE_DAY_MS) if format == "html" else SHORT_RETRY_MS)


def _one_line(json: bytes) -> bytes:
    """The same JSON value on one line. In valid JSON, CR and LF can only stand between values."""
    json = json.replace(b"\r", b" ").replace(b"\n", b" ")
    return json if json.isascii() else _escaped(json, _UNICODE_BREAKS)


def _without_markup(json: bytes) -> bytes:
    """The same JSON value with markup escaped, so that a page can safely insert it as HTML."""
    return _escaped(_one_line(json), _MARKUP)


def _escaped(json: bytes, escapes: dict[bytes, bytes]) -> bytes:
    """Escape characters that can only stand within JSON strings."""
    for character, escape in escapes.items():
        json = json.replace(character, escape)
    return json


def _html_lines(html: bytes) -> bytes:
    """Give each line its own ``data`` field."""
    return html.replace(b"\n", b"\ndata: ")


def _name_of(type: str) -> bytes:
    if type in _RESERVED_EVENT_NAMES:
        return b"type:" + type.encode()
    # Valid types stay as they are. But any producer can write an entry to Redis.
    return urllib.parse.quote(type, safe="").encode() or b"message"

"""Format server-sent events. The ``id`` field is added separately, because it differs between clients.

A line break ends an SSE field, so untrusted text must go through ``_one_line``, ``_html_lines`` or ``_name_of``.
"""

from __future__ import annotations

import html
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
"""The minimum and maximum reconnect delay after a temporary refusal."""

_CHUNK_BYTES = 8 * 1024
_CONTINUATION_BYTES = range(0x80, 0xC0)
_ONE_DAY_MS = 24 * 3600 * 1000
_RESERVED_EVENT_NAMES = ("open", "error")
# Browsers don't treat these characters as line breaks, but client libraries that use Python's splitlines() do.
_UNICODE_BREAKS = {each.encode(): b"\\u%04x" % ord(each) for each in "\x85\u2028\u2029"}
_MARKUP = {each.encode(): b"\\u%04x" % ord(each) for each in "<>&"}


def publication(format: Format, data: Raw, *, channel: str, type: str, event_id: str, is_text: bool = False) -> bytes:
    """Format an event. With ``is_text``, the data is a client's string, which must not become HTML."""
    head, content, escape = _parts(format, data, channel, type, event_id, is_text)
    return b"%b%b\n\n" % (head, escape(content))


def publication_in_pieces(
    format: Format, data: Raw, *, channel: str, type: str, event_id: str, is_text: bool = False
) -> Iterator[bytes]:
    """Yield the text of ``publication`` in chunks, without its two final line breaks.

    This saves memory, because escaping can make the text six times as large as the data.
    """
    head, content, escape = _parts(format, data, channel, type, event_id, is_text)
    yield head
    start = 0
    while start < len(content):
        end = start + _CHUNK_BYTES
        # Don't split a multibyte UTF-8 character.
        while end < len(content) and content[end] in _CONTINUATION_BYTES:
            end += 1
        yield escape(content[start:end])
        start = end


def _parts(
    format: Format, data: Raw, channel: str, type: str, event_id: str, is_text: bool
) -> tuple[bytes, bytes, Callable[[bytes], bytes]]:
    """Return an event's prefix, its content, and the function that escapes the content."""
    if format == "data":
        return b"data: ", bytes(data), _one_line
    if format == "full":
        full = {"channel": channel, "type": type, "id": event_id, "data": data}
        return b"data: ", msgspec.json.encode(full), _one_line
    head = b"event: %b\ndata: " % _name_of(type)
    # The backend's strings are HTML. Other data stays JSON, with markup escaped because it may contain user input.
    with suppress(msgspec.DecodeError):
        string = msgspec.json.decode(data, type=str).encode()
        return head, string.replace(b"\r\n", b"\n").replace(b"\r", b"\n"), _text_lines if is_text else _html_lines
    return head, bytes(data), _without_markup


def notice(name: Notice, about: dict[str, Any]) -> bytes:
    """Format one of the hub's own events. Application events can't spoof these, as their types can't contain colons."""
    return b"event: zzol:%b\ndata: %b\n\n" % (name.encode(), _without_markup(msgspec.json.encode(about)))


def with_id(event: bytes, event_id: bytes) -> bytes:
    """Append the ``id`` field to an event.

    It goes last because some libraries store the ID immediately, and would skip a truncated event on reconnecting.
    """
    return b"%bid: %b\n\n" % (event[:-1], event_id)


def retry_field(after: tuple[int, int], reason: str = "") -> bytes:
    """Return a ``retry`` field with jitter, so that a server's clients don't all reconnect at once.

    No blank line follows it: in a strictly conforming client, a blank line before any ``id`` field would clear the last
    event ID.
    """
    comment = b": %b\n" % b" ".join(reason.encode(errors="replace").splitlines()) if reason else b""
    return b"%bretry: %d\n" % (comment, random.randint(*after))


def final_retry_field(format: Format) -> bytes:
    """Return the ``retry`` field for a final event.

    Normally the browser reconnects once, and a 204 response closes its ``EventSource``. However, htmx immediately
    replaces a closed ``EventSource`` and loses the last event ID, so the HTML format uses a one-day delay instead.
    """
    return retry_field((_ONE_DAY_MS, _ONE_DAY_MS) if format == "html" else SHORT_RETRY_MS)


def _one_line(json: bytes) -> bytes:
    """Return equivalent JSON on a single line. In valid JSON, a literal CR or LF can only be whitespace."""
    json = json.replace(b"\r", b" ").replace(b"\n", b" ")
    return json if json.isascii() else _escaped(json, _UNICODE_BREAKS)


def _without_markup(json: bytes) -> bytes:
    """Return equivalent JSON with markup escaped, so that a page can safely insert it as HTML."""
    return _escaped(_one_line(json), _MARKUP)


def _escaped(json: bytes, escapes: dict[bytes, bytes]) -> bytes:
    """Apply ``escapes``, which must only cover characters that can't appear outside JSON strings."""
    for character, escape in escapes.items():
        json = json.replace(character, escape)
    return json


def _html_lines(markup: bytes) -> bytes:
    """Give each line its own ``data`` field."""
    return markup.replace(b"\n", b"\ndata: ")


def _text_lines(text: bytes) -> bytes:
    return _html_lines(html.escape(text.decode()).encode())


def _name_of(type: str) -> bytes:
    if type in _RESERVED_EVENT_NAMES:
        return b"type:" + type.encode()
    # Any producer can write to Redis, so the type may be invalid. Percent-encoding leaves valid types unchanged.
    return urllib.parse.quote(type, safe="").encode() or b"message"

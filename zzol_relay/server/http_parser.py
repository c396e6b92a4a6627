"""Fast HTTP parsing with uvicorn's C parser (httptools), plus workarounds for its shortcomings.

With the pure-Python parser (h11), an ``/api/publish`` call takes almost twice as much CPU time.

This module relies on uvicorn internals: the ``HttpToolsProtocol`` class and its ``parser``, ``scope``, ``url``,
``headers``, ``_should_upgrade``, ``handle_websocket_upgrade`` and ``on_*`` callbacks. ``tests/server/test_http.py``
covers them, and ``http_guards.check_uvicorn`` checks the installed version at startup.

A request's *head* is its request line and headers.
"""

from __future__ import annotations

import re
from typing import Any

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from zzol_relay.hub.wire.heads import TRANSFER_ENCODING

_BLANK_LINE = re.compile(rb"\n\r?\n")


class FastHttp(HttpToolsProtocol):
    """Corrects how uvicorn and httptools handle some requests. Limits are added by the ``GuardedHttp`` subclass.

    - Offers to upgrade to HTTP/2 are ignored. Java's HttpClient sends one with every call, and the parser would
      otherwise drop the request body.
    - A bare line feed may end a header line, as in handwritten requests, but not a chunk size line.
    - The Host header is optional, which also helps handwritten requests. uvicorn requires it from 0.59 on.
    - The trailers of a chunked request are dropped. Before 1.0, uvicorn would add them to the headers.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._request_is_incomplete = True
        self._in_head = True
        self._head_ends_with = b""
        """The last two bytes of an incomplete head, kept because a line ending may be split across two reads."""

    def _feed(self, data: bytes) -> None:
        """Parse received bytes. Raise ``HttpParserError`` if they aren't valid HTTP."""
        self._request_is_incomplete = True
        if self._in_head:
            data = _with_crlf(self._head_ends_with, data)
        last_bytes = data[-2:]
        while data:
            data = self._parse(data)
        if self._request_is_incomplete and self._in_head:
            self._head_ends_with = (self._head_ends_with + last_bytes)[-2:]
        else:
            self._head_ends_with = b""

    def _parse(self, data: bytes) -> bytes:
        """Feed ``data`` to the parser. Return any bytes that must be parsed again after ignoring an upgrade offer."""
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            is_websocket = self._should_upgrade()
            if not is_websocket:
                end_of_head: int = upgrade.args[0]
                return self._start_again_without_upgrade() + data[end_of_head:]
            self._request_is_incomplete = False
            self._on_handshake()
        return b""

    def _on_handshake(self) -> None:
        """Handle a WebSocket upgrade request."""
        self.handle_websocket_upgrade()

    def _start_again_without_upgrade(self) -> bytes:
        """Replace the parser, and return the request head to feed it, without the ``Upgrade`` header."""
        method = self.parser.get_method()
        if method == b"CONNECT":
            raise httptools.HttpParserError from None
        version = self.parser.get_http_version().encode()
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
        headers = b"".join(b"%b: %b\r\n" % (name, value) for name, value in self.headers if name != b"upgrade")
        return b"%b %b HTTP/%b\r\n%b\r\n" % (method, self.url, version, headers)

    # Parser callbacks. They don't pass upgrade requests on to the application.

    def on_message_begin(self) -> None:
        self._request_is_incomplete = True
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade():
            self.scope["method"] = self.parser.get_method().decode()
            return
        self._in_head = False
        fields = dict(self.headers)
        if TRANSFER_ENCODING in fields:
            # Put Transfer-Encoding last, because ``possible_trailers`` distrusts every header that follows it.
            self.headers.sort(key=lambda header: header[0] == TRANSFER_ENCODING)
        if b"host" in fields:
            super().on_headers_complete()
        else:
            # Only uvicorn's check sees this placeholder, because the application runs later.
            self.headers.append((b"host", b""))
            super().on_headers_complete()
            self.headers.pop()
        # The scope keeps the original header list, so any trailers end up in this throwaway one.
        self.headers = []

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        self._request_is_incomplete = False
        self._in_head = True
        super().on_message_complete()


def next_head_boundary(data: bytes | bytearray) -> int:
    """Return the offset just past the first blank line, where a head may end, or ``len(data)`` if there is none."""
    blank_line = _BLANK_LINE.search(data)
    return blank_line.end() if blank_line else len(data)


def _with_crlf(before: bytes, data: bytes) -> bytes:
    """Normalize the line endings of a request head to CRLF. ``before`` holds the last bytes of the head so far."""
    end_of_head = len(data)
    blank_line = _BLANK_LINE.search(before + data)
    if blank_line:
        end_of_head = max(0, blank_line.end() - len(before))
    # If the previous read ended with a carriage return, don't add another before the leading line feed.
    completes_a_line_end = before.endswith(b"\r") and data.startswith(b"\n") and end_of_head > 0
    begin = 1 if completes_a_line_end else 0
    lines = data[begin:end_of_head].replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return data[:begin] + lines + data[end_of_head:]

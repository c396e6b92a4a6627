"""Fast HTTP parsing with uvicorn's parser in C (httptools), and what that parser lacks.

With the parser in Python (h11), a call of ``/api/publish`` takes almost twice the CPU time.

Private names of uvicorn that this file relies on: the class ``HttpToolsProtocol`` with ``parser``, ``scope``, ``url``,
``headers``, ``_should_upgrade``, ``handle_websocket_upgrade``, and the parser's callbacks ``on_*``.
``tests/server/test_http.py`` covers them. ``http_guards.check_uvicorn`` checks a newer version.

A request's *head* is its request line and headers.
"""

from __future__ import annotations

import re
from typing import Any

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from zzol_relay.hub.wire.heads import CHUNKED

_BLANK_LINE = re.compile(rb"\n\r?\n")


class FastHttp(HttpToolsProtocol):
    """Accepts two kinds of request that the parser in C gets wrong. It has no limits: ``GuardedHttp`` adds them.

    It ignores an offer of HTTP/2, which Java's HttpClient makes with every call: the parser would drop the body. A bare
    line feed ends a header, as in scripts that write requests by hand, but not the size of a chunk.

    It drops the trailers of a chunked request. uvicorn would add them to the headers.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._request_is_incomplete = True
        self._in_head = True
        self._head_ends_with = b""
        """The last two bytes of an incomplete head, because a line end may be split between two reads."""

    def _feed(self, data: bytes) -> None:
        """Parse one read. Raises ``HttpParserError`` if it is not valid HTTP."""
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
        """Returns what must be parsed again."""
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
        """The request asks for a WebSocket."""
        self.handle_websocket_upgrade()

    def _start_again_without_upgrade(self) -> bytes:
        """Make a new parser. Returns the head of the request for it, without the header ``Upgrade``."""
        method = self.parser.get_method()
        if method == b"CONNECT":
            raise httptools.HttpParserError from None
        version = self.parser.get_http_version().encode()
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
        headers = b"".join(b"%b: %b\r\n" % (name, value) for name, value in self.headers if name != b"upgrade")
        return b"%b %b HTTP/%b\r\n%b\r\n" % (method, self.url, version, headers)

    # The parser calls the following methods. A request with an upgrade does not reach the application through them.

    def on_message_begin(self) -> None:
        self._request_is_incomplete = True
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade():
            self.scope["method"] = self.parser.get_method().decode()
            return
        self._in_head = False
        if CHUNKED in dict(self.headers):
            # Put Transfer-Encoding last, so that ``possible_trailers`` takes no header for a trailer.
            self.headers.sort(key=lambda header: header[0] == CHUNKED)
        super().on_headers_complete()
        # The scope keeps the list that it has. Trailers go into this one.
        self.headers = []

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        self._request_is_incomplete = False
        self._in_head = True
        super().on_message_complete()


def next_cut(data: bytes | bytearray) -> int:
    """The first offset at which a head may end, or else the end of the data."""
    blank_line = _BLANK_LINE.search(data)
    return blank_line.end() if blank_line else len(data)


def _with_crlf(before: bytes, data: bytes) -> bytes:
    """Give each line of a request's head its carriage return. ``before`` are the last bytes of the head so far."""
    end_of_head = len(data)
    blank_line = _BLANK_LINE.search(before + data)
    if blank_line:
        end_of_head = max(0, blank_line.end() - len(before))
    # If the carriage return came with the last read, the first line feed needs no other.
    completes_a_line_end = before.endswith(b"\r") and data.startswith(b"\n") and end_of_head > 0
    begin = 1 if completes_a_line_end else 0
    lines = data[begin:end_of_head].replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return data[:begin] + lines + data[end_of_head:]

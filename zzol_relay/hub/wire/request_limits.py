"""The limits for an HTTP request or a handshake, which the libraries would otherwise choose.

``docs/reference/limits.md`` lists all such limits, and what a client gets beyond each.
"""

from __future__ import annotations

import logging
import math
import os
import time

from websockets import http11

MAX_HEAD = 64 * 1024
"""Bytes of the address and all headers together. A browser sends all cookies of a site in one line, and a login
service alone may set 15 kB of them."""
HEAD_TOO_LARGE = f"its address and headers have over {MAX_HEAD} bytes"

_LOG_INTERVAL_SECONDS = 10.0


def allow_long_header_lines() -> None:
    """Raise the 8 KiB that the websockets library allows for one line, unless the operator has chosen a value.

    The library has one value for the whole process. That is also the only way to reach uvicorn, which reads
    handshakes with this library before ``Hub.asgi`` sees them.
    """
    if "WEBSOCKETS_MAX_LINE_LENGTH" not in os.environ:
        http11.MAX_LINE_LENGTH = max(http11.MAX_LINE_LENGTH, MAX_HEAD)


class RefusalLog:
    """Logs each reason at most every ten seconds, because everybody who can reach the port could fill the log."""

    def __init__(self, log: logging.LoggerAdapter[logging.Logger]) -> None:
        self._log = log
        self._logged_at: dict[str, float] = {}

    def refused(self, what: str, reason: str) -> None:
        """Log a refusal. ``reason`` is a constant text. It never quotes the request, which may hold secrets."""
        now = time.monotonic()
        if now - self._logged_at.get(reason, -math.inf) >= _LOG_INTERVAL_SECONDS:
            self._logged_at[reason] = now
            self._log.warning(f"refused {what}", extra={"reason": reason})

"""Limits on HTTP requests and WebSocket handshakes that replace the libraries' defaults.

``docs/reference/limits.md`` lists all of them, and what happens when a client exceeds each one.
"""

from __future__ import annotations

import logging
import math
import os
import time

from websockets import http11

MAX_HEAD = 64 * 1024
"""Maximum combined size of the URL and headers, in bytes.

Browsers send all of a site's cookies in one header line, and a login service alone may set 15 kB of them.
"""
HEAD_TOO_LARGE = f"its address and headers have over {MAX_HEAD} bytes"

_LOG_INTERVAL_SECONDS = 10.0


def allow_long_header_lines() -> None:
    """Increase the websockets library's 8 KiB line length limit, unless the operator has configured it.

    The limit is process-wide. Changing it globally is also the only way to affect uvicorn, which parses handshakes with
    this library before ``Hub.asgi`` sees them.
    """
    if "WEBSOCKETS_MAX_LINE_LENGTH" not in os.environ:
        http11.MAX_LINE_LENGTH = max(http11.MAX_LINE_LENGTH, MAX_HEAD)


class RefusalLog:
    """Logs each refusal reason at most once every ten seconds, so that anonymous clients can't flood the log."""

    def __init__(self, log: logging.LoggerAdapter[logging.Logger]) -> None:
        self._log = log
        self._logged_at: dict[str, float] = {}

    def refused(self, what: str, reason: str, **fields: str) -> None:
        """Log a refusal. ``reason`` must be a constant: never quote the request, which may contain secrets."""
        now = time.monotonic()
        if now - self._logged_at.get(reason, -math.inf) >= _LOG_INTERVAL_SECONDS:
            self._logged_at[reason] = now
            self._log.warning(f"refused {what}", extra={"reason": reason, **fields})

"""Log refused connections, because pages can't see the reason."""

from __future__ import annotations

import logging
import math
import time

from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.origins import origin_for_log

_log = get_logger("zzol_relay.hub")

_LOG_INTERVAL_SECONDS = 10.0


class RefusalWarnings:
    """Logs each cause at most once every ten seconds, so that clients can't flood the log."""

    def __init__(self) -> None:
        self.origin_log: logging.LoggerAdapter[logging.Logger] = _log
        self._logged_at: dict[str, float] = {}

    def not_started(self) -> None:
        if self._is_due("not started"):
            _log.warning("refused a client because the hub was not started; run the server inside 'async with hub'")

    def full(self, limit: int) -> None:
        if self._is_due("full"):
            _log.warning(
                "refused a client because the hub is full; raise Limits.connections, or add servers",
                extra={"limit": limit},
            )

    def origin(self, origin: str) -> None:
        if self._is_due("origin"):
            advice = "serve it from an address, not a file" if origin == "null" else "add it to origins (--origin)"
            self.origin_log.warning(
                f"refused a web page; if it is yours, {advice}", extra={"origin": origin_for_log(origin)}
            )

    def _is_due(self, cause: str) -> bool:
        now = time.monotonic()
        if now - self._logged_at.get(cause, -math.inf) < _LOG_INTERVAL_SECONDS:
            return False
        self._logged_at[cause] = now
        return True

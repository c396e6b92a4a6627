"""Logs the ``send`` commands that the hub drops. They have no reply, so the client does not learn of it."""

from __future__ import annotations

import math
from collections import Counter

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.hub")

ABOVE_LIMIT = (
    "dropped a send above the client's rate limit; raise Limits.messages_burst if inputs arrive together after a"
    " network stall, or else Limits.messages_per_second"
)
OVERLOADED = "dropped a send because the hub is overloaded; make the callbacks faster, or start more processes"

_LOG_INTERVAL_SECONDS = 10.0


class DroppedSends:
    """One instance per hub, so that many clients cannot fill the log either.

    Each message is logged at most every ten seconds, with the number of sends dropped since its previous line.
    """

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}
        self._counts: Counter[str] = Counter()

    def record(self, message: str, user: str, now: float) -> None:
        self._counts[message] += 1
        if now - self._logged_at.get(message, -math.inf) >= _LOG_INTERVAL_SECONDS:
            self._logged_at[message] = now
            _log.warning(message, extra={"user": user, "dropped": self._counts.pop(message)})

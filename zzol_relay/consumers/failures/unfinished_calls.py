"""Count the calls that started but never finished, to detect a replay or a callback that crashes its process."""

from __future__ import annotations

import secrets
from collections.abc import Collection

from zzol_relay.base.log import get_logger
from zzol_relay.consumers.redis.group import Group

_log = get_logger("zzol_relay.consumer")

MAX_UNFINISHED_CALLS = 3
"""Allow several unfinished calls, because another event's handler may have caused the crash."""


class UnfinishedCalls:
    """Sets a marker in Redis for each call, which a crash leaves behind.

    A marker in the database would be rolled back by the crash. While Redis is unavailable, calls still run, but they
    aren't counted.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._token = secrets.token_hex(8)

    async def begin(self, marker: str, ended: Collection[str] = ()) -> int:
        """Set a marker and clear the ``ended`` ones. Return how many other processes have left the same marker."""
        try:
            return await self._group.begin_replay(marker, self._token, ended)
        except Exception as error:
            self._log_failure(error)
            return 0

    async def end(self, marker: str) -> None:
        try:
            await self._group.end_replay(marker, self._token)
        except Exception as error:
            self._log_failure(error)

    def _log_failure(self, error: Exception) -> None:
        _log.info(
            "could not update the count of unfinished calls in Redis; the consumer continues",
            extra={"consumer": self._group.name, "error": repr(error)},
        )

"""Count the calls that started but never finished, to detect a replay or a callback that crashes its process."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence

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

    async def begin(self, marker: str) -> int:
        """Set a marker. Return how many other processes have left the same marker."""
        return (await self.begin_all([marker])).get(marker, 0)

    async def begin_all(self, markers: Sequence[str], ended: Collection[str] = ()) -> dict[str, int]:
        """Like ``begin`` for each marker, and clear the ``ended`` ones. The result is empty if Redis is unavailable."""
        try:
            return dict(zip(markers, await self._group.begin_replays(markers, self._token, ended), strict=True))
        except Exception as error:
            self._log_failure(error)
            return {}

    async def end(self, *markers: str) -> None:
        if markers:
            await self.begin_all((), markers)

    def _log_failure(self, error: Exception) -> None:
        _log.info(
            "could not update the count of unfinished calls in Redis; the consumer continues",
            extra={"consumer": self._group.name, "error": repr(error)},
        )

"""Count replay attempts that started but never finished."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import deque

from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.errors import RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError

_log = get_logger("zzol_relay.consumer")

_MAX_UNFINISHED_ATTEMPTS = 3
"""Allow several unfinished attempts, because another event's handler may have caused the crash."""
_MAX_SKIPPED_REPLAYS = 1000
_EVENT_LOOP_TIMEOUT_SECONDS = 60.0
"""How long a handler's thread waits for the event loop. The limit is needed because the loop may have stopped."""


class OutageError(Exception):
    """The database or Redis is unavailable. Nothing was changed, and no entry is at fault."""


class UnfinishedReplays:
    """Detects replays that crash their process. Each attempt sets a marker in Redis, which a crash leaves behind.

    A marker in the database would be rolled back by the crash. While Redis is unavailable, replays still run, but their
    attempts aren't counted.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._token = secrets.token_hex(8)
        self._skipped: deque[str] = deque(maxlen=_MAX_SKIPPED_REPLAYS)
        self._committed: list[Replay] = []

    def begin(self, dead: Replay, loop: asyncio.AbstractEventLoop, *, is_on_loop: bool) -> None:
        """Set this attempt's marker, and raise if too many earlier attempts never finished.

        The caller must hold the dead letter's lock, to exclude concurrent attempts.
        """
        unfinished = 0
        if is_on_loop:
            unfinished = await_(self._begin(dead))
        else:
            with contextlib.suppress(TimeoutError):
                unfinished = asyncio.run_coroutine_threadsafe(self._begin(dead), loop).result(
                    _EVENT_LOOP_TIMEOUT_SECONDS
                )
        if unfinished and _marker_name(dead) not in self._skipped:
            # The process that left the marker may be alive, and about to record a failure after rolling back. Skip one
            # round to give it time.
            self._skipped.append(_marker_name(dead))
            raise LaneHeldError(dead.channel, ends_transaction=False)
        if unfinished >= _MAX_UNFINISHED_ATTEMPTS:
            raise RelayError(f"begun {unfinished} times and never finished: does its handler end the process?")

    def end_later(self, dead: Replay) -> None:
        """Clear the marker on the next ``begin`` or ``flush``. A committed replay won't run again, so it can wait."""
        self._committed = [dead]

    async def flush(self) -> None:
        if self._committed:
            await self.end(self._committed.pop())

    async def end(self, dead: Replay) -> None:
        try:
            await self._group.end_replay(_marker_name(dead), self._token)
        except Exception as error:
            _log.info(
                "could not record the end of a dead letter's replay in Redis",
                extra={"consumer": dead.consumer, "error": repr(error)},
            )

    async def _begin(self, dead: Replay) -> int:
        ended = [_marker_name(each) for each in self._committed]
        self._committed = []
        try:
            return await self._group.begin_replay(_marker_name(dead), self._token, ended)
        except Exception as error:
            _log.info(
                "could not record the start of a dead letter's replay in Redis; the replay continues",
                extra={"consumer": dead.consumer, "error": repr(error)},
            )
            return 0


def _marker_name(dead: Replay) -> str:
    """Return the marker name. It includes the replay count, so each operator request is counted separately."""
    return f"{dead.id}-{dead.replays}"

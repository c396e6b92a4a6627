"""Count replay attempts that started but never finished."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque

from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.errors import RelayError
from zzol_relay.consumers.failures.unfinished_calls import MAX_UNFINISHED_CALLS, UnfinishedCalls
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.sql.inbox import LaneHeldError

_MAX_SKIPPED_REPLAYS = 1000
_EVENT_LOOP_TIMEOUT_SECONDS = 60.0
"""How long a handler's thread waits for the event loop. The limit is needed because the loop may have stopped."""


class OutageError(Exception):
    """The database or Redis is unavailable. Nothing was changed, and no entry is at fault."""


class UnfinishedReplays:
    """Detects replays that crash their process."""

    def __init__(self, calls: UnfinishedCalls) -> None:
        self._calls = calls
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
        if unfinished >= MAX_UNFINISHED_CALLS:
            raise RelayError(f"begun {unfinished} times and never finished: does its handler end the process?")

    def end_later(self, dead: Replay) -> None:
        """Clear the marker on the next ``begin`` or ``flush``. A committed replay won't run again, so it can wait."""
        self._committed = [dead]

    async def flush(self) -> None:
        if self._committed:
            await self.end(self._committed.pop())

    async def end(self, dead: Replay) -> None:
        await self._calls.end(_marker_name(dead))

    async def _begin(self, dead: Replay) -> int:
        ended = [_marker_name(each) for each in self._committed]
        self._committed = []
        return await self._calls.begin(_marker_name(dead), ended)


def _marker_name(dead: Replay) -> str:
    """Return the marker name. It includes the replay count, so each operator request is counted separately."""
    return f"{dead.id}-{dead.replays}"

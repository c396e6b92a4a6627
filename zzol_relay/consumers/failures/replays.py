"""Counts the attempts on a replayed dead letter that have never finished."""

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
"""More than one, because another event's handler may have crashed the process."""
_MAX_SKIPPED_REPLAYS = 1000
_EVENT_LOOP_TIMEOUT_SECONDS = 60.0
"""Seconds that a handler's thread waits for the event loop, which may have ended."""


class OutageError(Exception):
    """The database or Redis is unavailable. Nothing was changed, and no entry is at fault."""


class UnfinishedReplays:
    """Detects replays that crash their process. Each attempt sets a marker in Redis, which a crash leaves behind.

    The database would roll such a marker back. While Redis is unavailable, replays continue uncounted.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._token = secrets.token_hex(8)
        self._skipped: deque[str] = deque(maxlen=_MAX_SKIPPED_REPLAYS)
        self._committed: list[Replay] = []

    def begin(self, dead: Replay, loop: asyncio.AbstractEventLoop, *, is_on_loop: bool) -> None:
        """Set the marker, or raise if too many were left behind. Hold the dead letter's lock, to exclude others."""
        unfinished = 0
        if is_on_loop:
            unfinished = await_(self._begin(dead))
        else:
            with contextlib.suppress(TimeoutError):
                unfinished = asyncio.run_coroutine_threadsafe(self._begin(dead), loop).result(
                    _EVENT_LOOP_TIMEOUT_SECONDS
                )
        if unfinished and _name_of(dead) not in self._skipped:
            # The other process may be alive, and store a failure after its rollback. Give it one round.
            self._skipped.append(_name_of(dead))
            raise LaneHeldError(dead.channel, ends_transaction=False)
        if unfinished >= _MAX_UNFINISHED_ATTEMPTS:
            raise RelayError(f"begun {unfinished} times and never finished: does its handler end the process?")

    def end_later(self, dead: Replay) -> None:
        """A committed replay does not run again. So its marker can wait for the next ``begin``, or for ``flush``."""
        self._committed = [dead]

    async def flush(self) -> None:
        if self._committed:
            await self.end(self._committed.pop())

    async def end(self, dead: Replay) -> None:
        try:
            await self._group.end_replay(_name_of(dead), self._token)
        except Exception as error:
            _log.info("could not note the end of a replay", extra={"consumer": dead.consumer, "error": repr(error)})

    async def _begin(self, dead: Replay) -> int:
        ended = [_name_of(each) for each in self._committed]
        self._committed = []
        try:
            return await self._group.begin_replay(_name_of(dead), self._token, ended)
        except Exception as error:
            _log.info("could not count a replay", extra={"consumer": dead.consumer, "error": repr(error)})
            return 0


def _name_of(dead: Replay) -> str:
    """Each replay that an operator asks for is counted by itself."""
    return f"{dead.id}-{dead.replays}"

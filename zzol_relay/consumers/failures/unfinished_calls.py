"""Count the calls that started but never finished, to detect a replay or a callback that crashes its process.

Every running replay has a marker. One whose marker was left behind is a *suspect*, and runs alone from then on. It then
gets a second marker, and only those count as crashes.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import deque
from collections.abc import Collection, Sequence

from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.errors import RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.dead_letter_queue import Replay

_log = get_logger("zzol_relay.consumer")

MAX_UNFINISHED_CALLS = 3
"""Allow several unfinished calls, because another event's handler may have caused the crash."""
_MAX_SUSPECTS = 1000
_EVENT_LOOP_TIMEOUT_SECONDS = 60.0
"""How long a handler's thread waits for the event loop. The limit is needed because the loop may have stopped."""


class SuspectsError(Exception):
    """Another process has started the ``suspects`` without finishing them. No handler was called."""

    def __init__(self, suspects: Sequence[Replay]) -> None:
        super().__init__("another process has begun these replays")
        self.suspects = suspects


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
            _log.info(
                "could not update the count of unfinished calls in Redis; the consumer continues",
                extra={"consumer": self._group.name, "error": repr(error)},
            )
            return {}

    async def end(self, *markers: str) -> None:
        if markers:
            await self.begin_all((), markers)


class UnfinishedReplays:
    """Keeps one consumer's markers. Only ``begin`` and ``end_later`` may be called from another thread.

    ``can_crash`` is False for a webhook, which runs no application code and so needs no markers.
    """

    def __init__(self, calls: UnfinishedCalls, *, can_crash: bool = True) -> None:
        self._can_crash = can_crash
        self._calls = calls
        self._suspects: deque[str] = deque(maxlen=_MAX_SUSPECTS)
        self._committed: deque[str] = deque()
        self._running: set[str] = set()

    def begin(
        self, replays: Sequence[Replay], loop: asyncio.AbstractEventLoop, *, is_on_loop: bool, is_alone: bool
    ) -> None:
        """Set the markers. Raise if a suspect is new or isn't alone, or if it has crashed too many processes.

        The caller must hold the dead letters' locks, to exclude concurrent attempts.
        """
        begin = self.mark(replays, is_alone=is_alone)
        if is_on_loop:
            await_(begin)
            return
        with contextlib.suppress(TimeoutError):
            asyncio.run_coroutine_threadsafe(begin, loop).result(_EVENT_LOOP_TIMEOUT_SECONDS)

    def end_later(self, replays: Sequence[Replay], *, is_alone: bool) -> None:
        """Clear the markers on the next ``begin`` or ``flush``. Committed replays won't run again, so they can wait."""
        self._committed.extend(self._markers(replays, is_alone=is_alone))

    async def flush(self) -> None:
        await self._calls.end(*self._take_committed())

    async def end(self, replays: Sequence[Replay], *, is_alone: bool) -> None:
        markers = self._markers(replays, is_alone=is_alone)
        await self._calls.end(*markers)
        self._running.difference_update(markers)

    async def end_all(self) -> None:
        """Clear this process's markers at a graceful stop, because only a crash makes a replay a suspect."""
        await self._calls.end(*self._running)

    async def mark(self, replays: Sequence[Replay], *, is_alone: bool) -> None:
        """Like ``begin``, for a coroutine."""
        if not self._can_crash:
            return
        ended = self._take_committed()
        markers = self._markers(replays, is_alone=is_alone)
        self._running.update(markers)
        left = await self._calls.begin_all(markers, ended)
        suspects = [dead for dead in replays if left.get(_running(dead))]
        if suspects and not (is_alone and _running(suspects[0]) in self._suspects):
            self._suspects.extend(map(_running, suspects))
            raise SuspectsError(suspects)
        if (crashes := left.get(_alone(replays[0]), 0)) >= MAX_UNFINISHED_CALLS:
            raise RelayError(f"begun {crashes} times and never finished: does its handler end the process?")

    def _take_committed(self) -> list[str]:
        markers = [self._committed.popleft() for _ in range(len(self._committed))]
        self._running.difference_update(markers)
        return markers

    def _markers(self, replays: Sequence[Replay], *, is_alone: bool) -> list[str]:
        if not self._can_crash:
            return []
        return [*map(_running, replays), *map(_alone, replays if is_alone else ())]


def _running(dead: Replay) -> str:
    """Return the marker name. It includes the replay count, so each operator request is counted separately."""
    return f"{dead.id}-{dead.replays}"


def _alone(dead: Replay) -> str:
    return f"{_running(dead)}-alone"

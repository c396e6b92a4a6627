"""Run a consumer's replays in several channels at once, each channel in order."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.failures.replay_lanes import ReplayBatch, ReplayLanes
from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay

_log = get_logger("zzol_relay.consumer")

_POLL_SECONDS = 1.0
"""How often to look for new replays while others are still running."""

_Run = Callable[[ReplayBatch], Coroutine[Any, Any, bool]]


class OutageError(Exception):
    """The database or Redis is unavailable. Nothing was changed, and no entry is at fault."""


class ReplayScheduler:
    """Reads pending replays into ``lanes``, and runs up to ``concurrency`` batches of them at once.

    ``read_page`` returns the pending replays that follow an ID. ``end_round`` is called when none is left to start.
    """

    def __init__(
        self,
        consumer: str,
        queue: ReplayQueue,
        *,
        concurrency: int,
        batch_size: Callable[[], int],
        read_page: Callable[[int], Awaitable[list[PendingReplay]]],
        end_round: Callable[[], Awaitable[None]],
    ) -> None:
        self.lanes = ReplayLanes(queue)
        self._batch_size = batch_size
        self._consumer = consumer
        self._task_name = f"zzol-relay-consumer {consumer} replay"
        self._queue = queue
        self._concurrency = concurrency
        self._read_page = read_page
        self._end_round = end_round
        self._running: dict[asyncio.Task[bool], ReplayBatch] = {}
        self._exhausted_at = -math.inf

    @property
    def running_channels(self) -> list[str]:
        return [each.channel for batch in self._running.values() for each in batch.replays]

    async def replay_next(self, run: _Run, is_active: Callable[[], bool]) -> bool:
        """Start batches, and wait for one to end. Return False if the caller should wait before calling again.

        ``run`` replays a batch, and returns False if no more should start for a while. Other batches keep running only
        if this method returns True. Raises ``OutageError`` if a dependency is unavailable.
        """
        try:
            if await self._advance_despite_errors(run, is_active) and is_active():
                return True
            while self._running:
                await self._wait_for_all(timeout=_POLL_SECONDS)
                if self._running and is_active():
                    # A replay that hangs must not hold up the others once a pause has ended.
                    return True
            return False
        except BaseException:
            await end_tasks(self._running)
            self._release(self._running)
            self._queue.request_scan()
            raise

    async def _advance_despite_errors(self, run: _Run, is_active: Callable[[], bool]) -> bool:
        """Raise an error once the running replays have ended. If one is slow, only pause, or all would wait for it."""
        while True:
            try:
                return await self._advance(run, is_active)
            except Exception as error:
                await self._wait_for_all(timeout=2 * _POLL_SECONDS)
                if not self._running:
                    raise
                _log.warning("replays failed; retrying", extra={"consumer": self._consumer, "error": repr(error)})
                self._queue.request_scan()

    async def _advance(self, run: _Run, is_active: Callable[[], bool]) -> bool:
        while is_active():
            if not await self._read_ahead():
                return False
            while len(self._running) < self._concurrency and (batch := self.lanes.take(self._batch_size())):
                self._running[start_task(run(batch), name=self._task_name)] = batch
            if self._running:
                timeout = 0 if self._is_starved and self._wants_page() else _POLL_SECONDS
                ended, _ = await asyncio.wait(self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if ended:
                    outcomes = [task.result() for task in ended]
                    self._release(ended)
                    return all(outcomes)
        return False

    async def _wait_for_all(self, *, timeout: float) -> None:
        """Let the running replays end. If one meets an outage, it stays pending, so its error can be ignored."""
        if self._running:
            ended, _ = await asyncio.wait(self._running, timeout=timeout)
            await asyncio.gather(*ended, return_exceptions=True)
            self._release(ended)

    def _release(self, tasks: Collection[asyncio.Task[bool]]) -> None:
        for task in list(tasks):
            self.lanes.release(self._running.pop(task))

    async def _read_ahead(self) -> bool:
        """Read another page if there is room for it. Return False if a round has ended, and nothing is running."""
        is_idle = not self._running and self.lanes.is_empty
        if not is_idle and not self._wants_page():
            return True
        try:
            page = await self._queue.next_page(self._read_page, is_idle=is_idle)
            # Wait for running replays only until the next poll, or older and postponed ones would wait with them.
            has_waited = self._is_starved and self._exhausted_at > -math.inf
            if not page and (is_idle or has_waited):
                await self._end_round()
        except Exception as problem:
            raise OutageError(repr(problem)) from problem
        self._exhausted_at = -math.inf if page else time.monotonic()
        self.lanes.add(page)
        return bool(page) or not is_idle

    def _wants_page(self) -> bool:
        is_due = time.monotonic() - self._exhausted_at >= _POLL_SECONDS
        return is_due and self.lanes.has_room(is_starved=self._is_starved)

    @property
    def _is_starved(self) -> bool:
        """Whether another batch could start, but every buffered lane is occupied."""
        return len(self._running) < self._concurrency and not self.lanes.has_free_lane

"""Track the ``def`` calls that have exceeded their timeout.

Only the end of its process ends a thread. An overdue call therefore keeps its slot and its channel, and nothing is
settled, or a retry could overlap it. If it returns, it has succeeded. If the relay stops first, it has failed.
"""

from __future__ import annotations

import asyncio
import time

from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.failures.failure_policy import FailurePolicy
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch
from zzol_relay.consumers.sql.dead_letter_queue import Replay
from zzol_relay.consumers.tasks.function import ThreadCall
from zzol_relay.consumers.transactions.transaction import entry_from_dead_letter

_log = get_logger("zzol_relay.consumer")

_MIN_GRACE_SECONDS = 60.0
"""A call is *stuck* once it is overdue by another timeout, and by at least this long."""


class OverdueCalls:
    """One task's overdue calls, by the live batch or the replay that they are for."""

    def __init__(self, context: ConsumerContext, policy: FailurePolicy) -> None:
        self._name = context.consumer.name
        self._timeout = context.consumer.target.thread_timeout or 0.0
        self._lanes = context.lanes
        self._policy = policy
        self._calls: dict[int, tuple[LaneBatch | Replay, ThreadCall]] = {}

    def add(self, job: LaneBatch | Replay, call: ThreadCall) -> None:
        self._calls[id(job)] = job, call
        if isinstance(job, LaneBatch):
            self._lanes.mark_overdue(job)
        received = job.entries[0] if isinstance(job, LaneBatch) else entry_from_dead_letter(job)
        _log.warning(
            "a task's call has exceeded its timeout, and its channel waits until it returns or the process ends",
            extra={"consumer": self._name, **self._policy.recorder.event_fields(received)},
            exc_info=redacting_exc_info(call.timeout_error(self._timeout), None),
        )

    def discard(self, job: LaneBatch | Replay) -> None:
        if self._calls:
            self._calls.pop(id(job), None)

    def stuck_call(self) -> str | None:
        """Describe a stuck call, if there is one. Thread-safe."""
        now = time.monotonic()
        longest = max((now - (call.began or now) for _, call in self._calls.copy().values()), default=0.0)
        if longest < self._timeout + max(self._timeout, _MIN_GRACE_SECONDS):
            return None
        return f"a call of task {self._name} has run for {longest:.0f} s, and its timeout is {self._timeout:g} s"

    async def fail_all(self) -> None:
        """Store a failed attempt for each call that a stop leaves behind."""
        await asyncio.gather(*(self._fail(job, call) for job, call in self._calls.values()))

    async def _fail(self, job: LaneBatch | Replay, call: ThreadCall) -> None:
        error = call.timeout_error(self._timeout)
        if isinstance(job, LaneBatch):
            await self._policy.store_failure(job.entries[0], error)
        else:
            await self._policy.fail_replay(job, error)

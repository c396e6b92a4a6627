"""Check the inbox before a call, and record the outcome after it, on the relay's own connections."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, TypeVar

from sqlalchemy import Connection

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.data_loss.bookmark import MAX_UNCHECKED_COMMITS
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.sql.inbox import LaneHeldError, LaneProgress
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import Decoded, Transaction

T = TypeVar("T")

_DATABASE_THREADS = 2
"""Each thread uses one connection from the relay's pool at a time."""
_BLOCKED_RETRY_SECONDS = 2.0
_UNCHECKED_SECONDS = 0.1
"""How long a check for lost commits stays valid for records. No failover is over this quickly."""
_POSTPONE_SECONDS = 0.25
_HELD_RETRY_DELAYS = tuple(0.005 * 2**number for number in range(9))


@dataclasses.dataclass(slots=True)
class Part:
    """The checked entries of a lane batch. ``result`` and ``progress`` are valid once ``events`` are delivered."""

    result: LaneResult
    progress: LaneProgress | None
    events: list[InboundEvent]
    invalid: Exception | None
    """Why an entry can't be delivered."""
    value: Any = None
    """What a task's function has returned."""
    is_value_remembered: bool = False
    """Whether an earlier attempt made the call, but couldn't record it."""

    @property
    def batch(self) -> LaneBatch:
        return self.result.batch

    @property
    def is_complete(self) -> bool:
        """Whether none of the entries has failed or has to wait."""
        return len(self.result.handled) == len(self.result.batch.entries)


def postponed(batch: LaneBatch) -> LaneResult:
    """Return the result of a batch whose call or record may not start yet. It uses up no attempt."""
    counted = [one for one in batch.entries if one.needs_counting]
    return LaneResult(batch, alone=batch.alone, limit=batch.limit, retry_in=_POSTPONE_SECONDS, refunded=counted)


async def while_held(result: LaneResult, record: Callable[[], Awaitable[LaneResult]]) -> LaneResult:
    """Repeat a record for about 2.5 seconds while its lane is locked.

    Once the lane is released, a stop or a handover repeats the call, and most locks are brief. Do this only once for
    each call, or lanes that stay locked would hold up the others.
    """
    for delay in _HELD_RETRY_DELAYS:
        if result.failure_kind is not FailureKind.HELD:
            break
        await asyncio.sleep(delay)
        result = await record()
    return result


class _EventCollector:
    """A stand-in for a handler that only collects the ``events`` passed to it."""

    can_continue = True

    def __init__(self) -> None:
        self.events: list[InboundEvent] = []

    def apply(self, event: InboundEvent, progress: LaneProgress) -> None:
        self.events.append(event)


Steps = Transaction[_EventCollector]


class CallInbox:
    """Runs the transactions of one task or webhook, off the event loop."""

    def __init__(self, context: ConsumerContext, database: Database, stores: ConsumerStores) -> None:
        self._consumer = context.consumer
        self._schemas = context.schemas
        self._database = database
        self._stores = stores
        self._threads: ResilientExecutor | None = None
        self.has_write_failed = False
        self._unchecked_commits: Counter[str] = Counter()
        """For each shard, the number of records since the database was last checked for lost commits."""
        self._checked_at: dict[str, float] = {}

    def start(self) -> None:
        self._threads = ResilientExecutor(f"{self._consumer.kind}-{self._consumer.name}", _DATABASE_THREADS)

    def stop(self) -> None:
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    def steps(self, connection: Connection, *, has_fast_path: bool = False) -> Steps:
        if self._schemas:
            connection.execution_options(schema_translate_map=self._schemas)
        return Transaction(self._consumer, self._stores, connection, _EventCollector(), has_fast_path=has_fast_path)

    async def run(self, work: Callable[[Steps], T], *, has_fast_path: bool = False) -> T:
        """Run ``work`` in a transaction, and commit what its steps have recorded."""

        def transact(connection: Connection) -> T:
            steps = self.steps(connection, has_fast_path=has_fast_path)
            result = work(steps)
            steps.finish()
            return result

        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, self._database.run, self._consumer.kind, transact)

    async def check(self, batches: Sequence[LaneBatch]) -> list[Part]:
        """Find the events that need a call, in one batch of each lane. May raise ``LaneHeldError``."""
        return [part for (part,) in await self.check_series([[batch] for batch in batches])]

    async def check_series(self, lanes: Sequence[Sequence[LaneBatch]]) -> list[list[Part]]:
        """Like ``check``, for consecutive batches of each lane. A lane's parts end after the first incomplete one."""
        batches = [batch for series in lanes for batch in series]
        # A task's lone event takes the consumers' fast path, and so starts sooner.
        is_lone = self._consumer.target.calls_each_event and len(batches) == 1 and not self._database.is_sqlite

        def read(steps: Steps) -> list[list[Decoded]]:
            if is_lone and (locked := steps.lock_if_next(batches[0])) is not None:
                return [[locked]]
            screened = steps.screen(batches)
            by_lane = [steps.decode(series, screened) for series in lanes]
            decoded = [each for series in by_lane for each in series]
            # After a failed write, always use ``lock``, which is itself a write. As long as the database rejects
            # writes, retries then fail here instead of making the call again. It also reads the database's clock,
            # which the fast path needs.
            needs_lock = self.has_write_failed or (is_lone and ":" in batches[0].lane)
            if needs_lock or not steps.peek_if_free(decoded):
                # This skips any lane in which another process is running a replay.
                steps.lock(decoded)
            return by_lane

        def work(steps: Steps) -> list[list[Part]]:
            by_lane = read(steps)
            steps.look_up_giving_up([each for series in by_lane for each in series])
            parts = [list(_plan(steps, series)) for series in by_lane]
            steps.connection.rollback()
            return parts

        began = time.monotonic()
        checked = await self.run(work, has_fast_path=is_lone)
        self._mark_checked(batches, began)
        return checked

    async def record(self, parts: Sequence[Part]) -> list[LaneResult]:
        """Commit the parts' outcomes, together if possible, and return their results. Locked lanes are left out."""
        try:
            is_recorded = await self._record_together(parts)
        except LaneHeldError:
            if len(parts) == 1:
                return [LaneResult(parts[0].batch, FailureKind.HELD, alone=True)]
            middle = len(parts) // 2
            return await self.record(parts[:middle]) + await self.record(parts[middle:])
        return [part.result if is_recorded else postponed(part.batch) for part in parts]

    async def _record_together(self, parts: Sequence[Part]) -> bool:
        """Return False, and record nothing, if a failover has lost commits.

        A new checkpoint would make the channel's earlier events look stale, so a lost dead letter or refund would never
        be made again.
        """
        done = [part.progress for part in parts if part.progress is not None and part.result.handled]
        if not done:
            return True
        by_shard = {part.batch.entries[0].key: part.batch for part in parts}
        self._unchecked_commits.update(by_shard.keys())

        def write(steps: Steps) -> bool:
            now = time.monotonic()
            overdue = [batch for key, batch in by_shard.items() if self._is_check_overdue(key, now)]
            steps.screen(overdue)
            self._mark_checked(overdue, now)
            if any(self._stores.safeguards.is_suspect(part.batch.entries[0]) for part in parts):
                return False
            self._stores.inbox.write(steps.connection, done)
            steps.pass_on_outcomes(done)
            return True

        try:
            is_recorded = await self.run(write)
        except LaneHeldError:
            raise
        except Exception:
            self.has_write_failed = True
            raise
        self.has_write_failed = not is_recorded
        return is_recorded

    def _is_check_overdue(self, key: str, now: float) -> bool:
        # The watermark holds only the latest commits, so more records could push out the evidence of a failover.
        is_crowded = self._unchecked_commits[key] > MAX_UNCHECKED_COMMITS
        return is_crowded or now - self._checked_at.get(key, -math.inf) > _UNCHECKED_SECONDS

    def _mark_checked(self, batches: Sequence[LaneBatch], at: float) -> None:
        for key in {batch.entries[0].key for batch in batches}:
            self._unchecked_commits[key] = 0
            self._checked_at[key] = at


def _plan(steps: Steps, series: Sequence[Decoded]) -> Iterator[Part]:
    latest = None
    for decoded in series:
        if decoded.progress is not None:
            # Each part is recorded separately, even if it shares its checkpoint with others.
            latest = decoded.progress = _continued(latest or decoded.progress)
        steps.handlers.events = []
        steps.failure = None
        result = steps.follow_plan(decoded, _BLOCKED_RETRY_SECONDS, lambda: False)
        invalid = None if steps.failure is None else steps.failure[1]
        part = Part(result, decoded.progress, steps.handlers.events, invalid)
        yield part
        if not part.is_complete:
            return


def _continued(before: LaneProgress) -> LaneProgress:
    return LaneProgress(
        before.last, before.outcomes, before.blocked_at, before.lane, before.entered, applied=before.applied
    )

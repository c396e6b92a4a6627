"""Publishes events right after their commit.

The thread that has committed sends its own events, over a connection to Redis that is open already. What it cannot do
in one round trip is done by the dispatcher: a thread that waits for earlier events of a channel, opens connections, and
serves event loops. Whatever cannot be published here is left to the poller at once.
"""

from __future__ import annotations

import asyncio
import dataclasses
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress

from sqlalchemy.util.concurrency import await_, in_greenlet

from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.log import get_logger
from zzol_relay.core.ordering import Mode, OutgoingEvent, channel_order, predecessor_done
from zzol_relay.core.pauses import KnownPauses
from zzol_relay.core.telemetry import Deferred, LoopFailed, LoopSucceeded, Observer
from zzol_relay.database.claims import ClaimStore
from zzol_relay.database.errors import log_failure
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.outbox.delivery import Delivery, DeliveryResult
from zzol_relay.outbox.settler import Settler
from zzol_relay.settings import Settings
from zzol_relay.streams.outbox_publisher import OutboxPublisher

__all__ = ["AfterCommit"]

_log = get_logger("zzol_relay.after_commit")

QUEUE_LIMIT = 10_000
"""How many events may wait for the dispatcher. The others are left to the poller."""
BATCH = 500
_FIRST_PAUSE = 0.002
_LONGEST_PAUSE = 0.032
_SLOW = 0.05
"""If Redis has not answered somebody for this long, further commits do not wait for it."""
_LARGE = 32 * 1024
"""A thread does not send more bytes than this itself. Even a healthy Redis might not answer in time."""
_ENVELOPE = 500
"""About how many bytes are sent for an event beside its payload."""


@dataclasses.dataclass(slots=True)
class _Commit:
    """``published`` ends when each event of a commit was published or left to the poller."""

    left: int
    deadline: float
    published: Future[None] = dataclasses.field(default_factory=Future)

    def __post_init__(self) -> None:
        # From now on, those who wait for it cannot cancel it.
        self.published.set_running_or_notify_cancel()


@dataclasses.dataclass(slots=True)
class _Job:
    event: OutgoingEvent
    commit: _Commit
    pause: float = _FIRST_PAUSE
    not_before: float = 0.0
    finished: bool = False


class AfterCommit:
    """``publish`` is for the threads that commit. ``start`` and ``stop`` are for the dispatcher and the settler."""

    def __init__(
        self,
        delivery: Delivery,
        settler: Settler,
        claims: ClaimStore,
        publisher: OutboxPublisher,
        circuit: CircuitBreaker,
        pauses: KnownPauses,
        settings: Settings,
        observe: Observer,
        wake_poller: Callable[[], None],
    ) -> None:
        self._delivery = delivery
        self._settler = settler
        self._claims = claims
        self._publisher = publisher
        self._circuit = circuit
        self._pauses = pauses
        self._settings = settings
        self._observe = observe
        self._wake_poller = wake_poller
        self._queue: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._repeats: list[_Job] = []
        self._sending_since: dict[int, float] = {}
        self._needs_connection = True
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="zzol-relay-dispatcher", daemon=True)

    def start(self) -> None:
        """Open the first connection, and start this thread and the settler's."""
        self._open_connection()
        self._settler.start()
        self._thread.start()

    def stop(self, deadline: float) -> None:
        """Publish and settle what is queued, until ``deadline`` (``time.monotonic()``)."""
        self._stopping = True
        self._queue.put(None)
        if self._thread.ident is not None:
            self._thread.join(max(0.0, deadline - time.monotonic()))
        self._settler.stop(deadline)

    @property
    def refusal(self) -> str:
        """Why events are left to the poller at the moment; '' if they are not."""
        if self._circuit.is_open:
            return "circuit"
        # The thread is not alive if the relay was never started, or in a forked child.
        return "stopping" if self._stopping or not self._thread.is_alive() else ""

    def publish(self, events: Sequence[OutgoingEvent]) -> None:
        """Publish the events of a commit.

        Returns when they are published or left to the poller, but after ``commit_wait`` at the latest.
        """
        if self._pauses.current and not (events := self._without_paused(events)):
            return
        full = self._queue.qsize() + len(self._repeats) + len(events) > QUEUE_LIMIT
        if reason := self.refusal or ("overflow" if full else ""):
            self._report_deferred(events, reason)
            return
        deadline = time.monotonic() + self._settings.commit_wait
        may_wait = self._settings.commit_wait > 0 and not self._redis_is_slow()
        if may_wait and not in_greenlet() and sum(row.size + _ENVELOPE for row in events) <= _LARGE:
            events = self._send_here(events)
            if not events:
                return
        commit = _Commit(len(events), deadline)
        for event in events:
            self._queue.put(_Job(event, commit))
        if not may_wait or self._circuit.is_open:
            return
        if in_greenlet():
            # This is an AsyncSession, so the wait must not block the event loop.
            await_(_wait(commit.published, self._settings.commit_wait))
        else:
            wait([commit.published], max(0.0, deadline - time.monotonic()))

    def _without_paused(self, events: Sequence[OutgoingEvent]) -> list[OutgoingEvent]:
        paused = {row.id: row for row in events if self._pauses.of("stream", row.event.stream)}
        if paused:
            self._report_deferred(list(paused.values()), "paused")
        return [row for row in events if row.id not in paused]

    def _send_here(self, events: Sequence[OutgoingEvent]) -> list[OutgoingEvent]:
        """Publish on this thread. Returns the events for the dispatcher."""
        result = self._send(events, within=self._settings.commit_wait)
        if any(reason == "later" for _, reason in result.deferred):
            self._needs_connection = True
        return [row for row, _ in result.deferred]

    def _send(self, events: Sequence[OutgoingEvent], *, within: float | None = None) -> DeliveryResult:
        thread = threading.get_ident()
        self._sending_since[thread] = time.monotonic()
        try:
            result = self._delivery.send(events, "after_commit", within=within)
        finally:
            del self._sending_since[thread]
        if result.published:
            self._settler.put([(row.id, entry, row.event_id, row.stream_key) for row, entry in result.published])
        return result

    def _redis_is_slow(self) -> bool:
        now = time.monotonic()
        return any(now - since > _SLOW for since in list(self._sending_since.values()))

    def _report_deferred(self, events: Sequence[OutgoingEvent], reason: str) -> None:
        self._observe(Deferred("after_commit", tuple(row.event_id for row in events), reason))  # type: ignore[arg-type]

    # The dispatcher

    def _run(self) -> None:
        while (jobs := self._take()) is not None:
            started = time.monotonic()
            try:
                if jobs:
                    self._dispatch(jobs)
            except Exception as error:
                # The rows stay PENDING, so the poller will publish them.
                log_failure(_log, "after-commit publishing failed; the poller will publish", error, rows=len(jobs))
                self._observe(LoopFailed("dispatcher", repr(error), 0.0))
                self._finish(jobs, "error")
            self._open_connection()
            self._observe(LoopSucceeded("dispatcher", time.monotonic() - started))

    def _take(self) -> list[_Job] | None:
        """The next batch. Empty if there was nothing to do for a while; None when the thread should end."""
        now = time.monotonic()
        next_repeat = min((job.not_before for job in self._repeats), default=now + self._settings.heartbeat_interval)
        jobs: list[_Job] = []
        if not self._stopping or self._repeats:
            with suppress(queue.Empty):
                jobs += filter(None, [self._queue.get(timeout=max(0.0, next_repeat - now))])
        with suppress(queue.Empty):
            while len(jobs) < BATCH:
                jobs += filter(None, [self._queue.get_nowait()])
        now = time.monotonic()
        jobs += [job for job in self._repeats if job.not_before <= now]
        self._repeats = [job for job in self._repeats if job.not_before > now]
        return None if self._stopping and not jobs and not self._repeats else jobs

    def _open_connection(self) -> None:
        """Open a connection for a thread that found none."""
        if self._needs_connection and not self._circuit.is_open:
            self._needs_connection = False
            try:
                self._publisher.open_connection()
            except BrokerUnavailableError as error:
                self._needs_connection = True
                self._circuit.open(str(error))

    def _dispatch(self, jobs: list[_Job]) -> None:
        if self._circuit.is_open:
            self._leave_to_poller(jobs, "circuit")
            return
        # Threads commit in sequence order, but may reach the queue in another order.
        jobs = sorted(jobs, key=lambda job: channel_order(job.event))
        by_id = {job.event.id: job for job in jobs}
        result = self._send([job.event for job in jobs])
        self._finish([by_id[row.id] for row, _ in result.published])
        by_reason: dict[str, list[_Job]] = {}
        for row, reason in result.deferred:
            by_reason.setdefault(reason, []).append(by_id[row.id])
        # The poller will try these again and count that attempt. This one costs nothing.
        by_reason["error"] = [by_id[row.id] for row, _ in (*result.failed, *result.hopeless)]
        behind_another = by_reason.pop("order", [])
        for cause, left in by_reason.items():
            self._leave_to_poller(left, cause)
        if behind_another:
            self._try_again(behind_another)

    def _try_again(self, jobs: list[_Job]) -> None:
        """Look in the database for the earlier events. Repeat a job if it can still succeed in time."""
        # Read before the database: if Redis loses data in between, it refuses what was proven under the old epoch.
        epochs = self._publisher.epochs()
        predecessors = self._claims.predecessors([job.event.id for job in jobs])
        now = time.monotonic()
        blocked = []
        for job in jobs:
            row = job.event
            before = predecessors.get(row.id)
            if before is None or predecessor_done(before.status, self._settings.on_dead_letter):
                # Redis has forgotten the channel's last sequence, but the database proves the order.
                row.mode, row.epoch = Mode.HEAD, epochs.get(row.stream_key, "")
                self._repeats.append(job)
            elif before.held and now + job.pause < job.commit.deadline and not self._stopping:
                job.not_before = now + job.pause
                job.pause = min(job.pause * 2, _LONGEST_PAUSE)
                self._repeats.append(job)
            else:
                blocked.append(job)
        self._leave_to_poller(blocked, "order")

    def _leave_to_poller(self, jobs: Sequence[_Job], reason: str) -> None:
        if jobs:
            self._finish(jobs, reason)
            # So that the poller need not wait for poller_delay.
            self._settler.give_back([job.event.id for job in jobs])
            self._wake_poller()

    def _finish(self, jobs: Sequence[_Job], reason: str = "") -> None:
        # If a round failed half-way, some of its jobs were already finished.
        jobs = [job for job in jobs if not job.finished]
        if jobs and reason:
            self._report_deferred([job.event for job in jobs], reason)
        for job in jobs:
            job.finished = True
            job.commit.left -= 1
            if not job.commit.left:
                job.commit.published.set_result(None)


async def _wait(future: Future[None], timeout: float) -> None:
    wrapped = asyncio.wrap_future(future)
    try:
        await asyncio.wait([wrapped], timeout=timeout)
    finally:
        # Otherwise its end would be reported to an event loop that may be closed by then.
        wrapped.cancel()

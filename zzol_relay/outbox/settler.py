"""Marks events as published that were sent right after their commit. One UPDATE marks many rows."""

from __future__ import annotations

import threading
import time
import uuid
from collections import deque
from collections.abc import Sequence

from zzol_relay.core.lifecycle import Status
from zzol_relay.core.log import get_logger
from zzol_relay.core.retry_policy import backoff
from zzol_relay.core.telemetry import ClaimLost, Deferred, LoopFailed, LoopSucceeded, Observer, Settled
from zzol_relay.database.claims import ClaimStore
from zzol_relay.database.errors import log_failure
from zzol_relay.settings import Settings
from zzol_relay.streams.outbox_publisher import OutboxPublisher

__all__ = ["PublishedRow", "Settler"]

_log = get_logger("zzol_relay.after_commit")

QUEUE_LIMIT = 20_000
"""How many rows may wait. The others stay unmarked: the poller sends them again, and Redis answers "duplicate"."""
BATCH = 500
GATHER_FOR = 0.05
"""Seconds to wait for more rows before an UPDATE."""

PublishedRow = tuple[int, str, uuid.UUID, str]
"""Row id, entry id, event id, stream key."""


class Settler:
    """The thread that marks rows as published. ``token`` identifies this process as their owner."""

    def __init__(
        self, claims: ClaimStore, publisher: OutboxPublisher, token: bytes, settings: Settings, observe: Observer
    ) -> None:
        self._claims = claims
        self._publisher = publisher
        self._token = token
        self._settings = settings
        self._observe = observe
        self._queue: deque[PublishedRow] = deque()
        self._wake = threading.Condition()
        self._idle = False
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="zzol-relay-settler", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def put(self, rows: Sequence[PublishedRow]) -> None:
        with self._wake:
            room = QUEUE_LIMIT - len(self._queue)
            self._queue.extend(rows[:room])
            # Each wake-up takes the interpreter from the threads that commit. So wake the thread only if it sleeps, or
            # for a full batch.
            if self._idle or len(self._queue) >= BATCH:
                self._wake.notify()
        if len(rows) > room:
            self._observe(Deferred("after_commit", tuple(row[2] for row in rows[room:]), "overflow"))

    def give_back(self, ids: Sequence[int]) -> None:
        """Let the poller have rows now that this process cannot publish."""
        self._claims.give_back(self._token, sorted(ids), 0.0, source=Status.PENDING)

    def stop(self, deadline: float) -> None:
        """Mark what is queued, until ``deadline`` (``time.monotonic()``)."""
        with self._wake:
            self._stopping = True
            self._wake.notify()
        if self._thread.ident is not None:
            self._thread.join(max(0.0, deadline - time.monotonic()))

    def _run(self) -> None:
        failures = 0
        while True:
            batch = self._take()
            if batch is None:
                return
            started = time.monotonic()
            while batch:
                try:
                    self._settle(batch)
                    failures = 0
                    break
                except Exception as error:
                    failures += 1
                    pause = backoff(failures, 0.5, base=0.1, cap=5.0)
                    self._observe(LoopFailed("settler", repr(error), pause))
                    log_failure(_log, "could not mark published rows; trying again", error, rows=len(batch))
                    with self._wake:
                        # New rows also wake this thread. It must not ask a database in trouble at the rate of commits.
                        if self._wake.wait_for(lambda: self._stopping, pause):
                            return
            self._observe(LoopSucceeded("settler", time.monotonic() - started))

    def _take(self) -> list[PublishedRow] | None:
        """The next batch. Empty if there was nothing to do for a while; None when the thread should end."""
        with self._wake:
            if not self._queue and not self._stopping:
                self._idle = True
                self._wake.wait(self._settings.heartbeat_interval)
                self._idle = False
            if not self._queue:
                return None if self._stopping else []
            deadline = time.monotonic() + GATHER_FOR
            while len(self._queue) < BATCH and not self._stopping and (left := deadline - time.monotonic()) > 0:
                self._wake.wait(left)
            return [self._queue.popleft() for _ in range(min(len(self._queue), BATCH))]

    def _settle(self, batch: list[PublishedRow]) -> None:
        # In id order, like every other writer of these rows, to avoid deadlocks.
        batch.sort()
        marked = self._claims.settle(self._token, Status.PENDING, [(id_, entry) for id_, entry, *_ in batch])
        if marked:
            ours = [row for row in batch if row[0] in marked]
            self._observe(Settled("after_commit", tuple(event_id for _, _, event_id, _ in ours)))
            self._publisher.marked((key, str(event_id)) for _, _, event_id, key in ours)
        if len(marked) < len(batch):
            self._observe(ClaimLost("after_commit", len(batch) - len(marked)))

"""Recovers the events of pollers that have died, and deletes old rows. ``Scheduler`` decides when."""

from __future__ import annotations

import functools
import threading
import time
import uuid
from collections.abc import Callable, Iterator

from zzol_relay.core.delivery.retry_policy import rest_after
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import CleanedUp, DeadLettered, LoopSucceeded, Observer, Recovered
from zzol_relay.database.consumers.dead_letters import DeadLetterQueue
from zzol_relay.database.leases import LeaseStore
from zzol_relay.database.outbox.cleanup import CleanupStore
from zzol_relay.database.outbox.poller.claims import ClaimStore
from zzol_relay.settings import Settings
from zzol_relay.streams.keys import stream_keys

__all__ = ["Cleanup", "recover_claims", "rewind"]

_log = get_logger("zzol_relay.upkeep")

_CLEANUP_LEASE = 60.0


def recover_claims(claims: ClaimStore, settings: Settings, observe: Observer, process: bytes | None = None) -> int:
    """Release all expired claims, or with ``process`` all of this process. Returns how many events they held.

    This counts as an attempt, because the events may have crashed their poller.
    """
    total = 0
    while True:
        attempts = claims.recover(process)
        dead = [uuid.UUID(bytes=each.event_id) for each in attempts if each.retry_in is None]
        recovered = len(attempts) - len(dead)
        if recovered:
            _log.warning("took events back from a poller that died or hung", extra={"rows": recovered})
            observe(Recovered(recovered))
        for event_id in dead:
            _log.error("event is a dead letter: its pollers died or hung", extra={"event_id": str(event_id)})
            observe(DeadLettered(event_id, "the claim expired", settings.max_attempts))
        total += len(attempts)
        if len(attempts) < settings.batch_rows:
            return total


def rewind(claims: ClaimStore, observe: Observer, *, clock_went_back: bool) -> None:
    """Let events go on that wait only because the database's clock was set back."""
    total = 0
    for count in claims.rewind(clock_went_back=clock_went_back):
        total += count
        observe(LoopSucceeded("recovery", 0.0))
    if total:
        _log.warning("the database's clock was set back; waiting events go on", extra={"rows": total})


class Cleanup:
    """Deletes old rows of all tables in small transactions. Only one process does this at a time."""

    def __init__(
        self,
        *,
        store: CleanupStore,
        leases: LeaseStore,
        dead: DeadLetterQueue,
        settings: Settings,
        holder: bytes,
        observe: Observer,
    ) -> None:
        self._store = store
        self._leases = leases
        self._dead = dead
        self._settings = settings
        self._holder = holder
        self._observe = observe
        self._stopping = threading.Event()
        self._renewed = 0.0

    def stop(self) -> None:
        """Stop after the current batch."""
        self._stopping.set()

    def run_once(self, *, not_within: float) -> int | None:
        """Delete all old rows and return how many there were.

        Returns None if another process is cleaning up, or if a cleanup ended less than ``not_within`` seconds ago.
        """
        if self._leases.take("cleanup", self._holder, _CLEANUP_LEASE, not_within) is None:
            return None
        total = 0
        self._renewed = time.monotonic()
        for table, batches in (
            ("outbox_event", self._store.sweep_outbox(functools.partial(stream_keys, self._settings.key_prefix))),
            ("outbox_scheduled", self._batches(self._store.delete_scheduled)),
            ("outbox_undone", self._batches(self._store.delete_undone)),
            ("inbox_event", self._store.sweep_inbox()),
            ("inbox_checkpoint", self._batches(self._store.delete_checkpoints)),
            ("inbox_dead_letter", self._batches(self._dead.delete_settled)),
            ("relay_failure", self._batches(self._store.delete_failures)),
            ("relay_audit", self._batches(self._store.delete_audited)),
        ):
            deleted, complete = self._delete_all(table, batches)
            total += deleted
            if not complete:
                break
        else:
            self._leases.release("cleanup", self._holder)
        _log.info("cleanup done", extra={"rows": total})
        return total

    def _batches(self, delete: Callable[[], int]) -> Iterator[int]:
        """Call ``delete`` until a batch is not full."""
        while True:
            deleted = delete()
            yield deleted
            if deleted < self._settings.cleanup_batch:
                return

    def _delete_all(self, table: str, batches: Iterator[int]) -> tuple[int, bool]:
        """Delete batch by batch. Returns how many rows were deleted, and whether that were all."""
        total = 0
        while not self._stopping.is_set():
            started = time.monotonic()
            deleted = next(batches, None)
            if deleted is None:
                return total, True
            total += deleted
            # Report each batch, so that a cleanup of hours does not look as if it hung.
            self._observe(CleanedUp(table, deleted))
            ended = time.monotonic()
            if ended - self._renewed > _CLEANUP_LEASE / 3:
                if not self._leases.renew("cleanup", self._holder, _CLEANUP_LEASE):
                    break
                self._renewed = ended
            self._stopping.wait(rest_after(ended - started, self._settings.cleanup_share, longest=_CLEANUP_LEASE / 3))
        return total, False

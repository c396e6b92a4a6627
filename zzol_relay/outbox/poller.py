"""The poller publishes the events that were not published right after their commit.

It claims rows in one short transaction, publishes them while it holds none, and marks them in another one. While one
batch is on its way, it claims the next.
"""

from __future__ import annotations

import dataclasses
import random
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.lifecycle import Status
from zzol_relay.core.log import get_logger
from zzol_relay.core.ordering import Mode, OutgoingEvent
from zzol_relay.core.pauses import KnownPauses
from zzol_relay.core.retry_policy import backoff, is_last_attempt
from zzol_relay.core.telemetry import Claimed, ClaimLost, DeadLettered, Deferred, Observer, PublishFailed, Settled
from zzol_relay.database.claims import Claim, ClaimStore, Failure
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.outbox.delivery import DeferReason, Delivery, DeliveryResult
from zzol_relay.settings import Settings
from zzol_relay.streams.outbox_publisher import OutboxPublisher

__all__ = ["Poller"]

_log = get_logger("zzol_relay.worker")

_PIPELINE = 500
SHARD_RETRY = 5.0
"""Seconds until events are tried again whose shard refuses writes."""


class Poller:
    """Publishes due events. Several pollers at the same time are safe, but not faster than one."""

    def __init__(
        self,
        claims: ClaimStore,
        delivery: Delivery,
        publisher: OutboxPublisher,
        circuit: CircuitBreaker,
        pauses: KnownPauses,
        settings: Settings,
        observe: Observer,
    ) -> None:
        self._claims = claims
        self._delivery = delivery
        self._publisher = publisher
        self._circuit = circuit
        self._pauses = pauses
        self._settings = settings
        self._observe = observe
        self._random = random.Random()
        self._stopping = threading.Event()
        self._turn = threading.Lock()

    def stop(self) -> None:
        """Claim no more events. Finish or give back those that are claimed."""
        self._stopping.set()

    def run_once(self, may_continue: Callable[[], bool] = lambda: True) -> int:
        """Publish until nothing is due or Redis is unavailable. Returns how many events were published.

        Raises if the database fails. Events that are claimed then are recovered later.
        """
        if not self._pauses.were_read:
            self._pauses.refresh()
        total = 0
        more = True
        sending: Future[frozenset[int]] | None = None
        sent: Sequence[OutgoingEvent] = ()
        waiting: set[uuid.UUID] = set()
        with self._turn, ThreadPoolExecutor(1, "zzol-relay-delivery") as sender:
            while more and may_continue() and self._may_claim():
                started = time.monotonic()
                rows, claim = self._claim(sent)
                more = claim.more
                if sending is not None:
                    marked = sending.result()
                    total += len(marked)
                    rows = self._without_stranded(claim.token, rows, [row for row in sent if row.id not in marked])
                sending, sent = None, ()
                if not rows:
                    # Events that wait come back after a while. If they do so now, there is nothing else.
                    more = more and not waiting.intersection(claim.waiting)
                    waiting.update(claim.waiting[:1])
                    continue
                if more and self._may_claim_beside(rows):
                    sending, sent = sender.submit(self._deliver, claim.token, rows, started), rows
                else:
                    total += len(self._deliver(claim.token, rows, started))
            return total + (len(sending.result()) if sending is not None else 0)

    def _may_claim(self) -> bool:
        return not self._stopping.is_set() and not self._pauses.of("all") and self._circuit.check()

    def _may_claim_beside(self, rows: Sequence[OutgoingEvent]) -> bool:
        """Events that have failed before may crash the process. And a claim that only waits must not be the last."""
        return self._settings.max_attempts > 1 and not any(row.retry_count or row.replays for row in rows)

    def _claim(self, in_delivery: Sequence[OutgoingEvent]) -> tuple[Sequence[OutgoingEvent], Claim]:
        """Claim a batch. The rows are those of the claim whose shards are known."""
        # Read before the claim: if Redis loses data in between, it refuses what was proven under the old epoch.
        epochs = self._publisher.epochs()
        claim = self._claims.claim({row.place for row in in_delivery}, self._pauses.streams)
        if claim.waiting:
            self._observe(Deferred("poller", claim.waiting, "order"))
        if not claim.rows:
            return (), claim
        self._observe(
            Claimed(tuple(row.event_id for row in claim.rows), sum(1 for row in claim.rows if row.retry_count))
        )
        unknown = []
        for row in claim.rows:
            row.epoch = epochs.get(row.stream_key, "")
            if not row.epoch:
                unknown.append(row)
        if not unknown:
            return claim.rows, claim
        self._learn_shards({row.stream_key for row in unknown})
        self._give_back(claim.token, unknown, 0.0, "epoch")
        return [row for row in claim.rows if row.epoch], dataclasses.replace(claim, more=True)

    def _learn_shards(self, keys: Iterable[str]) -> None:
        try:
            self._publisher.learn(keys, self._claims.newest_entries())
        except BrokerUnavailableError as error:
            self._circuit.open(str(error))

    def _without_stranded(
        self, token: bytes, rows: Sequence[OutgoingEvent], unmarked: Iterable[OutgoingEvent]
    ) -> Sequence[OutgoingEvent]:
        """Give back the rows that follow an event of the last batch that was not marked as published.

        The event may be in its stream all the same. But its row is open, so the rows behind it must not be closed.
        """
        open_places = {row.place for row in unmarked}
        stranded = []
        for row in rows:
            if row.mode is Mode.NEXT and row.place_before in open_places:
                open_places.add(row.place)
                stranded.append(row)
        if not stranded:
            return rows
        self._give_back(token, stranded, self._settings.predecessor_wait, "order")
        given_back = {row.id for row in stranded}
        return [row for row in rows if row.id not in given_back]

    def _deliver(self, token: bytes, rows: Sequence[OutgoingEvent], claimed_at: float) -> frozenset[int]:
        """Publish claimed rows. Returns the ids of those that are marked as published."""
        payloads = self._claims.payloads([row.id for row in rows if row.data is None])
        for row in rows:
            row.data = payloads.get(row.id, row.data)
        # A row without payload has been deleted meanwhile.
        rows = [row for row in rows if row.data is not None]
        marked: frozenset[int] = frozenset()
        held_since = claimed_at
        for start in range(0, len(rows), _PIPELINE):
            chunk = rows[start : start + _PIPELINE]
            if self._stopping.is_set() or self._circuit.is_open:
                self._give_back(token, rows[start:], 0.0, "stopping" if self._stopping.is_set() else "circuit")
                break
            if time.monotonic() - held_since > self._settings.claim_lease / 3:
                # Our claim may have expired meanwhile. Do not send events that now belong to another poller.
                held_since = time.monotonic()
                ours = self._claims.renew(token, [row.id for row in rows[start:]])
                self._report_lost(sum(1 for row in chunk if row.id not in ours))
                chunk = [row for row in chunk if row.id in ours]
            if chunk:
                result = self._delivery.send(chunk, "poller")
                self._return_deferred(token, result)
                self._fail(token, result)
                marked |= self._settle(token, result)
        return marked

    def _settle(self, token: bytes, result: DeliveryResult) -> frozenset[int]:
        if not result.published:
            return frozenset()
        kept = self._claims.settle(token, Status.IN_PROGRESS, [(row.id, entry) for row, entry in result.published])
        self._report_lost(len(result.published) - len(kept))
        if kept:
            ours = [row for row, _ in result.published if row.id in kept]
            self._observe(Settled("poller", tuple(row.event_id for row in ours)))
            self._publisher.marked((row.stream_key, str(row.event_id)) for row in ours)
        return kept

    def _return_deferred(self, token: bytes, result: DeliveryResult) -> None:
        by_reason: dict[DeferReason, list[OutgoingEvent]] = {}
        for row, reason in result.deferred:
            by_reason.setdefault(reason, []).append(row)
        delays: dict[DeferReason, float] = {"order": self._settings.predecessor_wait, "shard": SHARD_RETRY}
        for reason, rows in by_reason.items():
            self._give_back(token, rows, delays.get(reason, 0.0), reason)

    def _give_back(self, token: bytes, rows: Sequence[OutgoingEvent], delay: float, reason: str) -> None:
        if not rows:
            return
        # Nothing is wrong with these, so they can go next. After an outage they go to the end of the queue instead: a
        # shard that still does not answer must not delay all others.
        in_front = reason in ("epoch", "stopping")
        kept = self._claims.give_back(token, sorted(row.id for row in rows), delay, in_front=in_front)
        self._report_lost(len(rows) - len(kept))
        if kept:
            given = tuple(row.event_id for row in rows if row.id in kept)
            self._observe(Deferred("poller", given, reason))  # type: ignore[arg-type]

    def _fail(self, token: bytes, result: DeliveryResult) -> None:
        settings = self._settings
        failures: dict[int, tuple[uuid.UUID, Failure]] = {}
        for row, error in result.failed:
            attempts = row.retry_count + 1
            delay = backoff(attempts, self._random.random(), base=settings.retry_delay, cap=settings.retry_delay_max)
            dead = is_last_attempt(attempts, settings.max_attempts)
            failures[row.id] = row.event_id, Failure(row.id, error, attempts, delay, dead)
        for row, error in result.hopeless:
            failures[row.id] = row.event_id, Failure(row.id, error, row.retry_count + 1, 0.0, True)
        if not failures:
            return
        kept = self._claims.fail(token, [failures[id_][1] for id_ in sorted(failures)])
        self._report_lost(len(failures) - len(kept))
        for id_ in sorted(kept):
            event_id, failure = failures[id_]
            extra = {"event_id": str(event_id), "error": failure.error, "retry_count": failure.retry_count}
            if failure.dead:
                _log.error("event is a dead letter; replay or discard it", extra=extra)
                self._observe(DeadLettered(event_id, failure.error, failure.retry_count))
            else:
                _log.warning("Redis refused an event; trying again later", extra=extra)
                self._observe(PublishFailed(event_id, failure.error, failure.retry_count))

    def _report_lost(self, count: int) -> None:
        if count:
            self._observe(ClaimLost("poller", count))

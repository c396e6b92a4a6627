"""Sends events to Redis. The dispatcher after a commit, the poller and replays all use this one path.

No transaction and no database connection is held meanwhile.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from typing import Literal

from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.log import get_logger
from zzol_relay.core.ordering import OutgoingEvent
from zzol_relay.core.telemetry import DuplicatesSuppressed, Observer, Published, PublishPath, ShardUnusable
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.settings import Settings
from zzol_relay.streams.outbox_publisher import OutboxPublisher
from zzol_relay.streams.outcome import Outcome, OutcomeKind

__all__ = ["DeferReason", "Delivery", "DeliveryResult"]

_log = get_logger("zzol_relay.delivery")

DeferReason = Literal["outage", "order", "epoch", "shard", "later"]
_DEFER_REASONS: dict[OutcomeKind, DeferReason] = {
    OutcomeKind.UNAVAILABLE: "outage",
    OutcomeKind.DEFERRED: "order",
    OutcomeKind.EPOCH: "epoch",
    OutcomeKind.SHARD: "shard",
    OutcomeKind.LATER: "later",
}


@dataclasses.dataclass(frozen=True, slots=True)
class DeliveryResult:
    """What happened to each event.

    ``published``: in its stream, with its entry id. ``deferred``: try again, without counting an attempt. ``failed``:
    refused, with the error; count an attempt. ``hopeless``: refused for good; make it a dead letter.
    """

    published: list[tuple[OutgoingEvent, str]]
    deferred: list[tuple[OutgoingEvent, DeferReason]]
    failed: list[tuple[OutgoingEvent, str]]
    hopeless: list[tuple[OutgoingEvent, str]]


class Delivery:
    """Publishes events. If Redis is unavailable, it opens the circuit breaker."""

    def __init__(
        self, publisher: OutboxPublisher, circuit: CircuitBreaker, settings: Settings, observe: Observer
    ) -> None:
        self._publisher = publisher
        self._circuit = circuit
        self._settings = settings
        self._observe = observe

    def send(
        self, events: Sequence[OutgoingEvent], path: PublishPath, *, within: float | None = None
    ) -> DeliveryResult:
        """Publish events in one pipeline, in the given order. Errors of Redis are part of the result.

        ``within`` limits the time, in seconds. What cannot be decided by then is deferred with the reason ``later``.
        """
        started = time.monotonic()
        outcomes = self._publisher.publish(events) if within is None else self._publisher.publish_within(events, within)
        took = time.monotonic() - started
        new: list[OutgoingEvent] = []
        duplicates: list[OutgoingEvent] = []
        result = DeliveryResult([], [], [], [])
        for row, outcome in zip(events, outcomes, strict=True):
            kind = outcome.kind
            if kind is OutcomeKind.PUBLISHED:
                new.append(row)
                result.published.append((row, outcome.detail))
            elif kind is OutcomeKind.DUPLICATE:
                duplicates.append(row)
                result.published.append((row, outcome.detail))
            elif kind is OutcomeKind.PAST:
                result.hopeless.append((row, _past(row, outcome)))
            elif kind is OutcomeKind.EVENT:
                result.failed.append((row, outcome.detail))
            else:
                result.deferred.append((row, _DEFER_REASONS[kind]))
        if new:
            self._observe(Published(path, tuple(row.event_id for row in new), tuple(row.age + took for row in new)))
        if duplicates:
            self._observe(DuplicatesSuppressed(path, tuple(row.event_id for row in duplicates)))
        if result.deferred:
            self._handle_problems(events, outcomes)
        return result

    def _handle_problems(self, events: Sequence[OutgoingEvent], outcomes: Sequence[Outcome]) -> None:
        outdated: set[str] = set()
        unusable: dict[str, str] = {}
        for row, outcome in zip(events, outcomes, strict=True):
            if outcome.kind is OutcomeKind.UNAVAILABLE:
                self._circuit.open(outcome.detail)
            elif outcome.kind is OutcomeKind.EPOCH:
                outdated.add(row.stream_key)
            elif outcome.kind is OutcomeKind.SHARD:
                unusable[row.stream_key] = outcome.detail
        if outdated:
            try:
                self._publisher.learn(outdated)
            except BrokerUnavailableError as error:
                self._circuit.open(str(error))
        for key, error_text in unusable.items():
            _log.error("Redis refuses writes to this shard", extra={"stream_key": key, "error": error_text})
            self._observe(ShardUnusable(key, error_text))


def _past(row: OutgoingEvent, outcome: Outcome) -> str:
    return (
        f"its sequence is {row.event.sequence}, but Redis already has {outcome.detail} of this channel, and nothing"
        " shows that this event was ever sent. Usually the database was restored, or a row of outbox_channel was"
        " deleted. Replay the event to send it now, behind the later ones, or discard it"
    )

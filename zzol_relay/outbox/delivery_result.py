"""The result of sending a batch of events through ``Delivery``."""

from __future__ import annotations

import dataclasses
import uuid
from typing import NamedTuple

from zzol_relay.base.telemetry import DeferReason
from zzol_relay.outbox.ordering import OutgoingEvent


class SentRow(NamedTuple):
    """A row whose event is in its stream, as the entry ``entry_id``."""

    id: int
    entry_id: str
    event_id: uuid.UUID
    stream_key: str
    attempts: tuple[str, ...] = ()
    """The names under which operators' jobs may be waiting for this attempt. Empty for a first attempt."""


@dataclasses.dataclass(frozen=True, slots=True)
class DeliveryResult:
    """The events of a batch, grouped by outcome.

    - ``published``: events that are now in their streams, including duplicates.
    - ``deferred``: events to retry without counting an attempt, grouped by reason.
    - ``failed``: rejected events and their errors. These count as failed attempts.
    - ``permanently_failed``: events to dead-letter, and their errors.
    - ``unusable``: the error for each shard that rejects writes.
    - ``samples``: the subset of ``published`` to check for data loss. If Redis has these, it hasn't lost the others.
    - ``undecided``: events that got no final result from a single, time-limited round trip.
    """

    published: list[SentRow]
    deferred: dict[DeferReason, list[OutgoingEvent]]
    failed: list[tuple[OutgoingEvent, str]]
    permanently_failed: list[tuple[OutgoingEvent, str]]
    unusable: dict[str, str] = dataclasses.field(default_factory=dict)
    samples: list[SentRow] = dataclasses.field(default_factory=list)
    undecided: list[OutgoingEvent] = dataclasses.field(default_factory=list)

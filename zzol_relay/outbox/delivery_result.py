"""What became of the events that ``Delivery`` has sent."""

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


@dataclasses.dataclass(frozen=True, slots=True)
class DeliveryResult:
    """What happened to each event.

    - ``published``: in its stream.
    - ``deferred``, by reason: retry, without counting an attempt.
    - ``failed``: rejected, with the error; count an attempt.
    - ``permanently_failed``: make it a dead letter.
    - ``unusable``: the error of each shard that rejects writes.
    - ``samples``: a subset of ``published``. While Redis has these entries, it has lost none of the others.
    - ``undecided``: timed out before Redis replied.
    """

    published: list[SentRow]
    deferred: dict[DeferReason, list[OutgoingEvent]]
    failed: list[tuple[OutgoingEvent, str]]
    permanently_failed: list[tuple[OutgoingEvent, str]]
    unusable: dict[str, str] = dataclasses.field(default_factory=dict)
    samples: list[SentRow] = dataclasses.field(default_factory=list)
    undecided: list[OutgoingEvent] = dataclasses.field(default_factory=list)

"""The stores in which a consumer tracks its events."""

from __future__ import annotations

import dataclasses

from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.failures.replays import UnfinishedReplays
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue
from zzol_relay.consumers.sql.inbox import Inbox


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerStores:
    """One instance per consumer, shared by all its transactions."""

    inbox: Inbox
    """The events that are done, and the last sequence of each channel."""
    dead_letters: DeadLetterQueue
    """The events that wait for an operator."""
    failures: FailedAttempts
    """The attempts that have failed, for operators to see."""
    unfinished_replays: UnfinishedReplays
    """Counts the replay attempts that started and never ended."""
    safeguards: ConsumerSafeguards
    """The recovery after the database or Redis has lost data."""

"""The stores in which a consumer tracks its events."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.failures.running_retries import RunningRetries
from zzol_relay.consumers.failures.unfinished_calls import UnfinishedCalls, UnfinishedReplays
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue
from zzol_relay.consumers.sql.inbox import Inbox


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerStores:
    """One consumer's stores, shared by all its transactions."""

    groups: Mapping[str, Group]
    """The consumer group on each shard, by shard key."""
    inbox: Inbox
    """The handled events, and the last sequence number handled in each channel."""
    dead_letters: DeadLetterQueue
    """Failed events that are waiting for an operator."""
    failures: FailedAttempts
    """Failed attempts, for operators to inspect."""
    retries: RunningRetries
    """Marks the retries that are running."""
    unfinished_calls: UnfinishedCalls
    """Counts the calls that started and never ended."""
    unfinished_replays: UnfinishedReplays
    """The same for replay attempts."""
    safeguards: ConsumerSafeguards
    """Detects and recovers from data loss in the database or Redis."""

"""The stores in which a consumer tracks its events."""

from __future__ import annotations

import dataclasses

from zzol_relay.base.database.failures.failed_attempts import FailedAttempts
from zzol_relay.consumers.repaired import RepairedEntries
from zzol_relay.consumers.replays import UnfinishedTries
from zzol_relay.consumers.sql.dead_letters import DeadLetterQueue
from zzol_relay.consumers.sql.inbox import Inbox
from zzol_relay.consumers.undone import UndoneCheck


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Bookkeeping:
    """One instance per consumer, shared by all its transactions."""

    inbox: Inbox
    """The events that are done, and the last sequence of each channel."""
    dead_letters: DeadLetterQueue
    """The events that wait for an operator."""
    failures: FailedAttempts
    """The attempts that have failed, for operators to see."""
    replay_tries: UnfinishedTries
    """Counts the replay attempts that started and never ended."""
    repaired: RepairedEntries
    """Recognises entries that were sent again after a loss in Redis."""
    undone: UndoneCheck
    """Recognises events that the database has lost in a failover or restore."""

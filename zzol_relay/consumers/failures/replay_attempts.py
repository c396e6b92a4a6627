"""What the ``Replayer`` asks of each kind of consumer: one attempt at a batch of replays."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from zzol_relay.consumers.failures.replay_lanes import ReplayBatch
from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.scheduling.own_channels import OwnChannels
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay, Replay


class BackendWait(NamedTuple):
    """A webhook's failure that isn't the event's fault, so its replay is tried again after ``seconds``."""

    seconds: float
    is_outage: bool
    """Whether all replays must pause."""
    delays_channel: bool
    """Whether other channels go first afterwards."""


@dataclasses.dataclass(slots=True)
class Attempt:
    """The outcome of one transaction or call.

    Attributes:
        wanted: The replays that it was asked to run.
        locked: Those that it could have run.
        committed: Those that it finished or put back.
        applied: How many of those were applied.
        error: Why it stopped.
        failed: The replay that caused ``error``, if any is known to.
        has_begun: Whether it called the application's code or the backend.
        is_from_call: Whether ``error`` came from a task's function, which no rollback undoes.
        is_throttled: Whether it may not start yet, and nor may the replays after it.
        gave_up: The stored error of an event whose refund was run instead of a call.
    """

    wanted: Sequence[PendingReplay]
    locked: Sequence[Replay] = ()
    committed: Sequence[Replay] = ()
    applied: int = 0
    error: Exception | None = None
    failed: Replay | None = None
    has_begun: bool = False
    is_from_call: bool = False
    is_held_elsewhere: bool = False
    is_throttled: bool = False
    gave_up: str | None = None
    wait: BackendWait | None = None

    def fail(self, dead: Replay, error: Exception) -> None:
        self.failed = dead
        self.error = error


@dataclasses.dataclass(slots=True)
class Turn:
    """A batch's turn, which lasts for one or more attempts. Its functions are thread-safe."""

    batch: ReplayBatch
    wanted: Sequence[PendingReplay]
    own: OwnChannels
    queue: ReplayQueue
    after_commit: Callable[[Attempt], None]
    """Must be called for each attempt that has committed."""
    move_on: Callable[[], Sequence[PendingReplay]]
    """See ``ReplayLanes.move_on``."""
    rejected: dict[int, str] = dataclasses.field(default_factory=dict)
    """By dead letter ID, the reason of a rejection that only has to be recorded."""
    after_stored_failure: Callable[[], None] = lambda: None
    """Set by a task, which keeps the error of its call until the rejection or the dead letter is stored."""


class ReplayAttempts(Protocol):
    batch_size: int
    """How many replays the next attempt can take."""

    @property
    def max_concurrency(self) -> int:
        """How many attempts there are connections for."""

    async def read_page(self, last_id: int) -> list[PendingReplay]:
        """Return the pending replays that follow an ID."""

    async def attempt(self, turn: Turn) -> Attempt:
        """Lock and run ``turn.wanted``. Errors are returned instead of raised."""

    def rest(self) -> None:
        """Release what was kept for the next attempt, because no replay is ready."""

"""The entries that a worker takes from one lane, and the result that it returns."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto

from zzol_relay.consumers.redis.group import Received


@dataclasses.dataclass(frozen=True, slots=True)
class LaneBatch:
    """The next entries of one lane, in order.

    ``alone``: no other lane may share their transaction. ``waited``: ids of entries that have waited long enough for
    earlier ones. ``limit`` comes from the lane's last result. ``backlog``: how many entries the lane has.
    ``is_suspect``: its only entry may have crashed a process; see ``crash_isolation``.
    """

    lane: str
    entries: tuple[Received, ...]
    alone: bool
    waited: frozenset[str] = frozenset()
    limit: int | None = None
    backlog: int = 0
    is_suspect: bool = False


class FailureKind(Enum):
    """Why the first entry of a batch was not applied. Only ``FAILED`` counts as a delivery."""

    FAILED = auto()
    """Its handler has failed, and it is tried again."""
    FAILED_EARLY = auto()
    """The same, but a new process has tried it before its backoff had ended."""
    DEAD = auto()
    """It has become a dead letter."""
    ASKED_TO_WAIT = auto()
    """Its handler has raised ``RetryLater``."""
    HELD = auto()
    """Another transaction has locked the lane."""
    OUTAGE = auto()
    """A dependency of its handler is unavailable. Other lanes continue."""
    OUTAGE_FOR_ALL = auto()
    """A dependency of all lanes is unavailable, so the worker backs off."""


@dataclasses.dataclass(slots=True)
class LaneResult:
    """The outcome of a lane batch. Entries that are neither ``handled`` nor ``waiting`` are tried again."""

    batch: LaneBatch
    failure_kind: FailureKind | None = None
    why: str = ""
    """The error, or the reason that the handler gave."""

    # The entries
    handled: list[Received] = dataclasses.field(default_factory=list)
    """Finished and committed: acknowledge them. In the order of their commits."""
    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    """Entries by outcome, named as the fields of ``ConsumerHandled``."""
    waiting: list[Received] = dataclasses.field(default_factory=list)
    """Entries that wait for earlier events of their channel."""
    refunded: Sequence[Received] = ()
    """Entries that must wait without having failed. Redis must not count their delivery meanwhile."""

    # How the lane continues
    retry_in: float = 0.0
    alone: bool = False
    """Try each of the other entries in its own transaction."""
    seconds: float = 0.0
    """How long the handler took for each entry. Our own round trips do not count: sharing saves some of them."""

    # Only for webhooks
    limit: int | None = None
    """The lane's next batch has at most this many entries, and joins no other lane."""
    keeps_lane: bool = False
    """This is a partial result, and another one follows for the same lane. Only ``handled`` counts."""

    @property
    def is_stuck(self) -> bool:
        """Whether a lock or an outage has stopped the lane, rather than one of its entries."""
        return self.failure_kind in (FailureKind.HELD, FailureKind.OUTAGE, FailureKind.OUTAGE_FOR_ALL)

    def finish(self, received: Received, outcome: str) -> None:
        self.handled.append(received)
        self.counts[outcome] += 1

    def after(self, earlier: LaneResult) -> LaneResult:
        """This result, with the entries that an earlier commit has finished in the same lane."""
        return dataclasses.replace(
            self,
            handled=earlier.handled + self.handled,
            waiting=earlier.waiting + self.waiting,
            counts=earlier.counts + self.counts,
        )

    def refund_rest(self, taken: LaneBatch) -> None:
        """Set ``refunded`` if the lane has to wait. ``batch`` may be only the entry of ``taken`` that has failed."""
        if self.retry_in or self.is_stuck:
            failed = self.batch.entries[:1] if self.failure_kind is FailureKind.FAILED else ()
            others = {(one.key, one.id) for one in (*self.handled, *self.waiting, *failed)}
            self.refunded = [one for one in taken.entries if (one.key, one.id) not in others]

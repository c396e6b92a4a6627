"""What a worker takes from a lane, and what it gives back."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto

from zzol_relay.consumers.redis.group import Received


@dataclasses.dataclass(frozen=True, slots=True)
class Batch:
    """The next entries of one lane, in order.

    ``alone``: no other lane may share their transaction. ``waited``: ids of entries that have waited long enough for
    earlier ones. ``limit`` is that of the lane's last result. ``backlog``: how many entries the lane has.
    ``is_suspect``: its only entry may have crashed a process; see ``crash_isolation``.
    """

    lane: str
    entries: tuple[Received, ...]
    alone: bool
    waited: frozenset[str] = frozenset()
    limit: int | None = None
    backlog: int = 0
    is_suspect: bool = False


class Trouble(Enum):
    """Why the first entry of a batch was not applied. Only ``FAILED`` counts as a delivery."""

    FAILED = auto()
    """Its handler has failed, and it is tried again."""
    DEAD = auto()
    """It has become a dead letter."""
    ASKED_TO_WAIT = auto()
    """Its handler has raised ``RetryLater``."""
    HELD = auto()
    """Another transaction has locked the lane."""
    OUTAGE = auto()
    """Something that it needs is unavailable. Other lanes go on."""
    OUTAGE_FOR_ALL = auto()
    """The same, but other lanes would fail too. So the worker pauses."""


@dataclasses.dataclass(slots=True)
class BatchResult:
    """What happened to a batch. Entries that are neither ``handled`` nor ``waiting`` are tried again."""

    batch: Batch
    trouble: Trouble | None = None
    why: str = ""
    """The error, or the reason that the handler gave."""

    # The entries
    handled: list[Received] = dataclasses.field(default_factory=list)
    """Finished and committed: acknowledge them. In the order of their commits."""
    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    """Entries by outcome, named as the fields of ``ConsumerHandled``."""
    waiting: list[Received] = dataclasses.field(default_factory=list)
    """They wait for earlier events of their channel."""
    refunded: Sequence[Received] = ()
    """They have to wait, and have not failed. Redis must not count their delivery meanwhile."""

    # How the lane goes on
    retry_in: float = 0.0
    alone: bool = False
    """Try each of the other entries in its own transaction."""
    seconds: float = 0.0
    """How long the handler took for each entry. Our own round trips do not count: sharing saves some of them."""

    # Only for webhooks
    limit: int | None = None
    """The lane's next batch has at most so many entries, and joins no other lane."""
    keeps_lane: bool = False
    """This is about a part of the batch that was taken, and another result follows. Only ``handled`` counts."""

    @property
    def is_stuck(self) -> bool:
        """The lane could not go on, and its entries are not to blame."""
        return self.trouble in (Trouble.HELD, Trouble.OUTAGE, Trouble.OUTAGE_FOR_ALL)

    def finish(self, received: Received, outcome: str) -> None:
        self.handled.append(received)
        self.counts[outcome] += 1

    def refund_rest(self, taken: Batch) -> None:
        """Set ``refunded`` if the lane has to wait. ``batch`` may be only the entry of ``taken`` that has failed."""
        if self.retry_in or self.is_stuck:
            failed = self.batch.entries[:1] if self.trouble is Trouble.FAILED else ()
            others = {(one.key, one.id) for one in (*self.handled, *self.waiting, *failed)}
            self.refunded = [one for one in taken.entries if (one.key, one.id) not in others]

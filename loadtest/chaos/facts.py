"""The data model for a run's evidence and the verdict's findings.

Times are Unix seconds. See ``__init__.py`` for the terms.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

__all__ = [
    "MARK",
    "MILLISECOND",
    "Applied",
    "Call",
    "Client",
    "Direct",
    "Entry",
    "Evidence",
    "Finding",
    "Got",
    "Handled",
    "Listed",
    "Loss",
    "Period",
    "Row",
    "Scheduled",
    "Setback",
    "Span",
    "during",
    "mark_of",
    "settled_at",
    "time_of",
]

Period = tuple[float, float]
MILLISECOND = 0.001
"""The resolution of the timestamp in an entry ID, which is rounded down."""
MARK = 4
"""The length of a *mark*: the suffix of an event ID that the projection stores."""


class Applied(NamedTuple):
    """A recorded event in a projection's state. ``mark`` distinguishes events that have the same sequence number."""

    sequence: int
    mark: str


class Call(NamedTuple):
    """A task's call that succeeded and returned ``receipt``, or, if that is None, raised ``GiveUp``.

    A call of the consumer's handler has neither a ``channel`` nor a ``receipt``.
    """

    at: float
    event_id: str
    channel: str
    process: str
    receipt: str | None


class Got(NamedTuple):
    """An event as a client received it. On an ordinary stream, ``entry_id`` is derived from the offset."""

    event_id: str
    offset: int
    entry_id: str = ""


class Loss(NamedTuple):
    """A call to a subscription's ``on_loss`` callback. ``key`` is the affected shard's Redis key."""

    at: float
    key: str


class Scheduled(NamedTuple):
    """An event that is due between ``earliest`` and ``latest``. Its transaction had ended by ``committed``."""

    event_id: str
    earliest: float
    latest: float
    committed: float


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """A stream entry. ``sequence`` is None for direct events."""

    key: str
    id: str
    event_id: str
    channel: str
    sequence: int | None


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A recorded event's outbox row.

    ``entry_id`` identifies the event's current entry. ``former_entry_ids`` lists the earlier entries that Redis lost,
    and ``first_entry_id`` is the oldest of those, if any.
    """

    channel: str
    sequence: int
    created: float = 0.0
    entry_id: str = ""
    first_entry_id: str = ""
    payload: bytes = b""
    former_entry_ids: Sequence[str] = ()

    def __str__(self) -> str:
        return f"{self.channel}#{self.sequence}"


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """A row of the relay's list of undone events. ``status`` is UNDONE or REPLACED."""

    event_id: str
    entry_id: str
    channel: str
    sequence: int
    status: str
    payload: bytes = b""


@dataclasses.dataclass(frozen=True, slots=True)
class Setback:
    """A database failover or restore that lost commits.

    - ``since``: the database reverted to a point after this time.
    - ``began``, ``over``: the start and end of the outage.
    - ``lost``: the lost outbox rows, by event ID.
    - ``unhandled``: the IDs of events whose consumer transactions were lost. ``unsettled`` is the same for the payout
      task's callbacks.
    - ``listed``: the relay's list of undone events just before the setback.
    - ``judged``: the time by which the relay had reconciled Redis with the database.
    - ``unsent``: the IDs of surviving events whose rows had no entry ID after the setback.
    - ``changed``: the surviving rows that the setback altered, with their values from before it.
    """

    since: float
    began: float
    over: float
    lost: Mapping[str, Row]
    unhandled: Collection[str] = ()
    listed: Sequence[Listed] = ()
    judged: float = math.inf
    unsent: Collection[str] = ()
    changed: Mapping[str, Row] = dataclasses.field(default_factory=dict)
    unsettled: Collection[str] = ()


@dataclasses.dataclass(slots=True)
class Direct:
    """A direct event, as logged by its sender.

    ``outcome`` is "acknowledged", "refused" or "uncertain". ``repeated`` is true if the sender retried after an
    uncertain attempt.
    """

    event_id: str
    channel: str
    sent: float
    outcome: str = "uncertain"
    answered: float = float("inf")
    entry_id: str = ""
    repeated: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Handled:
    """The results of the consumer of ``stream``.

    ``events`` lists (entry ID, event ID) pairs in commit order. ``outcomes`` maps event IDs to their inbox outcomes,
    and ``dead`` maps the event IDs of dead letters to their errors. ``calls`` has the call behind each commit.
    """

    stream: str
    events: Sequence[tuple[str, str]] = ()
    outcomes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    dead: Mapping[str, str] = dataclasses.field(default_factory=dict)
    calls: Mapping[str, Call] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class Span:
    """What a client received from one load of its room to the next, across any number of successful recoveries.

    ``after`` is the last sequence number included in the loaded state, if known. Spans with the same ``epoch`` read
    from the same history of entries.
    """

    began: float
    after: int | None = None
    events: list[Got] = dataclasses.field(default_factory=list)
    epoch: str = ""


@dataclasses.dataclass(slots=True)
class Client:
    """One client's history in one channel.

    ``subscribed`` says whether it was subscribed at the end of the run. For a player, ``id`` is its last connection ID,
    and ``present`` lists the connection IDs in its last presence reply.
    """

    name: str
    channel: str
    durable: bool
    spans: list[Span] = dataclasses.field(default_factory=list)
    subscribed: bool = False
    recoveries: int = 0
    id: str = ""
    present: Collection[str] = ()


@dataclasses.dataclass(frozen=True)
class Evidence:
    """Everything recorded about a run, as input for the verdict.

    Producers and the database:

    - ``committed``: the IDs of events that were committed and not canceled.
    - ``outbox``: each row's status by event ID, possibly followed by retry details. ``rows`` has the other columns.
    - ``scheduled``: the events that the producers scheduled.
    - ``direct``: each process's direct events, in the order sent.
    - ``taps``: the players' taps, in the order sent. A tap's ID is its player's name, a slash and a number.

    Redis:

    - ``entries``: the final contents of the streams, shard by shard. ``earlier`` has shard snapshots from the run.
    - ``sightings``: the times of the scans that saw each (entry ID, event ID). Each shard scan has a distinct time.
    - ``redis_of``: the URL of the Redis where the test saw each (entry ID, event ID). Empty if there were no deploys.
    - ``retention``: each stream's retention period, in seconds.
    - ``kept_from``: each stream's retention cutoff. Entries added since then must still be present.

    Readers:

    - ``acknowledged``: for each path or task, the direct events that scans showed its consumer group had acknowledged.
    - ``heard``: the (entry ID, event ID) pairs that the subscriber received from all streams, in order.
      ``heard_entries`` has the full entries, and ``heard_at`` has the time each was first received.
    - ``told``: the subscriber's ``on_loss`` calls.
    - ``is_on_new_redis``: after a move, whether each (entry ID, event ID) was received from the new Redis.
    - ``posted``: the event IDs that the backend of the ``room`` webhook received, in order and including duplicates.
      ``first_posted`` and ``last_posted`` have each event's first and last arrival times.
    - ``calls``: each task's calls, in order. ``settled`` has what the payout task's callbacks committed, and
      ``receipts`` has the result that ``on_success`` stored for each event, or None for a refund.
    - ``decisive_calls``: for the consumer or task being verified, the call that gave each event its place in the order.
    - ``states``: the events that the projection of the ``projected`` stream applied, by process and then by channel.
    - ``projected_from``: projections may lack events recorded before this time, because no process or Redis kept them.

    The relay's reports:

    - ``alerts``: the messages that ask the operator to act. ``notices`` has the names of informational status findings.
    - ``listed``: the relay's list of undone events. ``undone_alert`` says whether the status reports them.
    - ``last_noticed``: when the relay last detected a setback. Restoring a Redis backup can make it detect one again.

    Faults and operations:

    - ``lossy``: the periods in which Redis may have lost entries.
    - ``split``: the ``lossy`` periods in which two primaries were in use at once.
    - ``deploys``: the ``split`` periods in which processes got a different ``redis_url``. These erase no entries.
    - ``copies``: for each ``lossy`` period that restored a Redis backup, when the backup was made.
    - ``moved``: when the move to another Redis finished.
    - ``kills``: the periods in which processes were killed.
    - ``expired_claims``: the times at which a worker requeued rows that a poller had claimed but never marked.
    - ``setbacks``: the failovers and restores in which the database lost commits.
    - ``possible_restores``: when the database server restarted or changed, if Redis may also have lost data.
    """

    committed: Collection[str]
    outbox: Mapping[str, str]
    entries: Sequence[Entry]
    rows: Mapping[str, Row] = dataclasses.field(default_factory=dict)
    earlier: Sequence[Sequence[Entry]] = ()
    kept_from: Mapping[str, float] = dataclasses.field(default_factory=dict)
    direct: Sequence[Sequence[Direct]] = ()
    handled: Handled | None = None
    heard: Sequence[tuple[str, str]] | None = None
    posted: Sequence[str] | None = None
    told: Sequence[Loss] = ()
    projected: str = ""
    states: Mapping[str, Mapping[str, Sequence[Applied]]] = dataclasses.field(default_factory=dict)
    clients: Sequence[Client] = ()
    taps: Sequence[Direct] = ()
    alerts: Sequence[str] = ()
    notices: Collection[str] = ()
    lossy: Sequence[Period] = ()
    split: Sequence[Period] = ()
    setbacks: Sequence[Setback] = ()
    listed: Sequence[Listed] = ()
    undone_alert: bool = False
    last_noticed: float = 0.0
    heard_entries: Sequence[Entry] = ()
    last_posted: Mapping[str, float] = dataclasses.field(default_factory=dict)
    retention: Mapping[str, float] = dataclasses.field(default_factory=dict)
    projected_from: float = 0.0
    moved: float = math.inf
    is_on_new_redis: Mapping[tuple[str, str], bool] = dataclasses.field(default_factory=dict)
    sightings: Mapping[tuple[str, str], Sequence[float]] = dataclasses.field(default_factory=dict)
    acknowledged: Mapping[str, Collection[str]] = dataclasses.field(default_factory=dict)
    copies: Mapping[Period, Period] = dataclasses.field(default_factory=dict)
    first_posted: Mapping[str, float] = dataclasses.field(default_factory=dict)
    kills: Sequence[Period] = ()
    expired_claims: Sequence[float] = ()
    deploys: Sequence[Period] = ()
    redis_of: Mapping[tuple[str, str], str] = dataclasses.field(default_factory=dict)
    heard_at: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    scheduled: Sequence[Scheduled] = ()
    calls: Mapping[str, Sequence[Call]] = dataclasses.field(default_factory=dict)
    settled: Handled | None = None
    receipts: Mapping[str, str | None] = dataclasses.field(default_factory=dict)
    decisive_calls: Mapping[str, Call] | None = None
    possible_restores: Sequence[float] = ()

    @functools.cached_property
    def sent(self) -> dict[str, Direct]:
        """All direct events by ID."""
        return {event.event_id: event for events in self.direct for event in events}

    @functools.cached_property
    def sides(self) -> dict[str, dict[str, str]]:
        """The URLs in ``redis_of``, indexed by event ID and then by entry ID."""
        found: dict[str, dict[str, str]] = {}
        for (entry_id, event_id), url in self.redis_of.items():
            found.setdefault(event_id, {})[entry_id] = url
        return found

    def may_be_trimmed(self, channel: str, entry_id: str) -> bool:
        """Return whether this entry is too old to be retained, or to be resent after a loss.

        Trimming removes the oldest entries first, so it can't explain a gap in a channel.
        """
        if not entry_id:
            return False
        is_too_old = time_of(entry_id) < self.kept_from.get(channel.partition(":")[0], 0.0)
        return is_too_old and not self._would_leave_a_hole(channel, entry_id)

    def _would_leave_a_hole(self, channel: str, entry_id: str) -> bool:
        """Return whether the channel still has an older entry, and no loss could explain this entry's absence."""
        is_older_one_kept = self._oldest_kept.get(channel, math.inf) < time_of(entry_id)
        return is_older_one_kept and not self.losses_of(entry_id, math.inf)

    @functools.cached_property
    def _oldest_kept(self) -> dict[str, float]:
        """The time of each channel's oldest remaining entry.

        Resharding may leave the old shards behind, so this uses the shard where the channel's entries start latest.
        """
        by_shard: dict[str, dict[str, float]] = {}
        for entry in self.entries:
            by_shard.setdefault(entry.channel, {}).setdefault(entry.key, time_of(entry.id))
        return {channel: max(oldest.values()) for channel, oldest in by_shard.items()}

    def settled_at(self, setback: Setback) -> float:
        """Return the time by which the relay had permanently reconciled this setback."""
        return settled_at(setback, self.setbacks)

    def retention_of(self, channel: str) -> float:
        """Return the retention period of the channel's stream, in seconds."""
        return self.retention.get(channel.partition(":")[0], math.inf)

    def losses_of(self, entry_id: str, until: float) -> list[Period]:
        """Return the faults up to ``until`` in which Redis may have lost the entry.

        Restoring a backup doesn't count if the entry is older than the backup.
        """
        sent = time_of(entry_id)
        losses = during(self.lossy, sent, until)
        return [one for one in losses if one not in self.copies or self.copies[one][0] <= sent + MILLISECOND]

    def has_outlived(self, entry_id: str, event_id: str, loss: Period) -> bool:
        """Return whether the test saw the entry after ``loss``, and before the next loss could have restored it.

        After a move or a failover with two primaries, a sighting proves nothing: a scan that began before the fault
        ended may still have been reading the old Redis.
        """
        _, over = loss
        is_rolled_back = loss in self.deploys and over != self.moved
        if loss in self.split and not is_rolled_back:
            return False
        next_loss = min((began for began, ended in self.lossy if ended > over), default=math.inf)
        scans = self.sightings.get((entry_id, event_id), ())
        return any(over < at < next_loss for at in scans)

    def may_be_gone(self, channel: str, entry_id: str, setback: Setback) -> bool:
        """Return whether Redis may have lost or trimmed this entry before the relay could reconcile the setback."""
        settled = self.settled_at(setback)
        is_too_old = settled - time_of(entry_id) > self.retention_of(channel)
        return is_too_old or bool(self.losses_of(entry_id, settled))

    def reconciliation_may_have_missed(self, channel: str, entry_id: str, event_id: str, setback: Setback) -> bool:
        """Return whether reconciliation may have missed this undone entry.

        The relay must have found the entry if the test saw it after reconciliation, with no loss since the setback.
        """
        settled = self.settled_at(setback)
        seen = next((at for at in self.sightings.get((entry_id, event_id), ()) if at >= settled), None)
        has_stayed = seen is not None and not during(self.lossy, setback.over, seen)
        return not has_stayed and self.may_be_gone(channel, entry_id, setback)

    def cannot_be_handled_again(self, direct: Direct) -> bool:
        """Return whether a setback erased the handling of this direct event when Redis may no longer have had it."""
        setbacks = [one for one in self.setbacks if direct.entry_id and direct.event_id in one.unhandled]
        may_be_gone = any(self.may_be_gone(direct.channel, direct.entry_id, one) for one in setbacks)
        if not may_be_gone:
            return False
        is_still_there = any(entry.event_id == direct.event_id for entry in self.entries)
        return not is_still_there or bool(self.losses_of(direct.entry_id, math.inf))


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """A violation. ``path`` is one of the verdict's ``PATHS``, and ``kind`` one of its ``KINDS``, or "unjudged"."""

    path: str
    kind: str
    event_id: str
    about: str


def settled_at(setback: Setback, setbacks: Iterable[Setback]) -> float:
    """Return the time by which the relay had permanently reconciled this setback.

    A later setback may roll back the reconciliation, in which case the later setback's reconciliation time applies.
    """
    at = setback.judged
    for later in setbacks:
        if later.began > setback.began and later.since < at:
            at = later.judged
    return at


def time_of(entry_id: str) -> float:
    """Return the time at which Redis added this entry."""
    return int(entry_id.partition("-")[0]) / 1000


def mark_of(event_id: str) -> str:
    """Return the suffix of the event ID that the projection stores."""
    return event_id[-MARK:]


def during(periods: Iterable[Period], since: float, until: float) -> list[Period]:
    """Return the periods that overlap this interval."""
    return [(began, over) for began, over in periods if began <= until and since <= over]

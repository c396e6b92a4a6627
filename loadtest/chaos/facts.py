"""The data model of a run's evidence and of the verdict's findings. Times are Unix seconds.

Recorded events go through the outbox, and direct events straight to Redis. An event is undone if the database has lost
its commit. A tap is a message that a client publishes.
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
    "Reshard",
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
"""The time in an entry's id is rounded down to this."""
MARK = 4
"""A projection keeps this many characters of each event's id."""


class Applied(NamedTuple):
    """A recorded event in the state of a projection. The ``mark`` tells two events with one sequence apart."""

    sequence: int
    mark: str


class Got(NamedTuple):
    """An event as a client received it. On an ordinary stream, the offset says which entry that was."""

    event_id: str
    offset: int
    entry_id: str = ""


class Loss(NamedTuple):
    """A call of a subscription's ``on_loss``, about the shard with this ``key``."""

    at: float
    key: str


class Reshard(NamedTuple):
    """A change of a stream's shards. It ``began`` to move the entries, and the command had ended by ``over``."""

    stream: str
    began: float
    over: float


class Scheduled(NamedTuple):
    """An event that is due between ``earliest`` and ``latest``. Its transaction had ended by ``committed``."""

    event_id: str
    earliest: float
    latest: float
    committed: float


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An entry of a stream. ``sequence`` is None for direct events."""

    key: str
    id: str
    event_id: str
    channel: str
    sequence: int | None


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A recorded event. ``entry_id`` is its present entry, and ``first_entry_id`` the first that Redis lost, if any.

    ``former_entry_ids`` are all that Redis lost.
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
    """A lossy failover or restore.

    The database reverted to a moment after ``since``. It was unavailable from ``began`` until ``over``.

    ``lost`` are the rows of the outbox that it has lost, and ``unhandled`` the events whose handling it has lost.
    ``listed`` was the list of undone events before. By ``judged``, the relay had compared Redis with the database.
    ``unsent`` are the surviving events whose rows named no entry afterwards. ``changed`` has the surviving rows that
    were different before, as they were then.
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


@dataclasses.dataclass(slots=True)
class Direct:
    """A direct event. ``outcome`` is acknowledged, refused or uncertain. ``repeated``: after an uncertain call."""

    event_id: str
    channel: str
    sent: float
    outcome: str = "uncertain"
    answered: float = float("inf")
    entry_id: str = ""
    repeated: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Handled:
    """What a consumer of ``stream`` did. ``events`` are (entry id, event id) in the order in which they were committed,
    ``outcomes`` are those of its inbox, and ``dead`` are its dead letters."""

    stream: str
    events: Sequence[tuple[str, str]] = ()
    outcomes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    dead: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class Span:
    """What a client received from one loading of its room to the next, through any number of ``recovered: true``.

    ``after`` is the last sequence in the state that it loaded, if it knows that. Spans with the same ``epoch`` have
    read the same entries.
    """

    began: float
    after: int | None = None
    events: list[Got] = dataclasses.field(default_factory=list)
    epoch: str = ""


@dataclasses.dataclass(slots=True)
class Client:
    """A WebSocket client in one channel. ``subscribed`` is its state at the end.

    A player also has the ``id`` of its last connection, and those that were ``present`` when it last asked.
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

    - ``committed``: the ids of the events whose transactions were committed, and that were not cancelled.
    - ``outbox``: the status of each row by event id. More details may follow the status. ``rows`` has the rest.
    - ``entries``: what the streams have at the end, one shard after the other. ``earlier``: what shards had before.
    - ``sightings``: when the run saw each entry in Redis, by (entry id, event id). Each scan of a shard has its time.
    - ``acknowledged``: by path of the verdict, the direct events that its consumer group was seen to be done with.
    - ``kept_from``: by stream, the time from which it must still have its entries.
    - ``direct``: the direct events of each process, in the order of sending.
    - ``taps``: what the players sent, in order. The id of a tap is its player's name, a slash and a number.
    - ``heard``: (entry id, event id) as a subscription of all streams got them. ``told``: the calls of its ``on_loss``.
    - ``posted``: the event ids as the backend of a webhook of ``room`` got them, with repeats.
    - ``states``: for each process with the projection of ``projected``, the events that it applied, by channel.
    - ``alerts``: what the operator is asked to do. ``notices``: the names of informational findings.
    - ``lossy``: the faults in which Redis may have lost entries. ``split``: those with two primaries at the same time.
    - ``kills``: the faults in which processes were killed.
    - ``copies``: for each of ``lossy`` that brought back an older copy of Redis, when that copy was made.
    - ``setbacks``: when the database lost commits. ``listed``: the relay's list. ``undone_alert``: the status names it.
    - ``last_noticed``: the time of the relay's last setback. An older copy of Redis can make it notice one again.
    - ``heard_entries``: ``heard`` with all fields. ``first_posted``, ``last_posted``: when the backend received each
      event.
    - ``retention``: by stream, the seconds for which it keeps its entries.
    - ``projected_from``: projections may lack what was recorded earlier, because no process and no Redis kept it.
    - ``moved``: when the move to another Redis was over.
    - ``is_on_new_redis``: after a move, by (entry id, event id), from which Redis a subscription has read the entry.
    - ``deploys``: those of ``split`` in which processes got another ``redis_url``. No Redis erases entries in them.
    - ``heard_at``: when the subscription first got each of ``heard``.
    - ``scheduled``: the events that the producers have scheduled.
    - ``redis_of``: in a run with deploys, by (entry id, event id), the Redis in which the run saw the entry.
    - ``reshards``: the changes of shards.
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
    deploys: Sequence[Period] = ()
    redis_of: Mapping[tuple[str, str], str] = dataclasses.field(default_factory=dict)
    heard_at: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    scheduled: Sequence[Scheduled] = ()
    reshards: Sequence[Reshard] = ()

    @functools.cached_property
    def sent(self) -> dict[str, Direct]:
        """All direct events by id."""
        return {event.event_id: event for events in self.direct for event in events}

    @functools.cached_property
    def sides(self) -> dict[str, dict[str, str]]:
        """``redis_of`` by event id, and then by entry id."""
        found: dict[str, dict[str, str]] = {}
        for (entry_id, event_id), url in self.redis_of.items():
            found.setdefault(event_id, {})[entry_id] = url
        return found

    def may_be_trimmed(self, channel: str, entry_id: str) -> bool:
        """Whether this entry is too old to be kept, or to be sent again after a loss. Trimming leaves no hole."""
        if not entry_id:
            return False
        is_too_old = time_of(entry_id) < self.kept_from.get(channel.partition(":")[0], 0.0)
        return is_too_old and not self._would_leave_a_hole(channel, entry_id)

    def may_be_lost_in_a_switch(self, channel: str, entry_id: str) -> bool:
        """Whether a change of shards has moved this entry, and Redis has lost data during that change.

        An entry that is newer than the loss was moved by a later attempt, if at all.
        """
        if not entry_id:
            return False
        sent = time_of(entry_id)
        stream = channel.partition(":")[0]
        moved_by = [one for one in self.reshards if one.stream == stream and sent < one.over]
        has_met_a_loss = any(during(self.lossy, max(one.began, sent), one.over) for one in moved_by)
        return has_met_a_loss and not self._would_leave_a_hole(channel, entry_id)

    def _would_leave_a_hole(self, channel: str, entry_id: str) -> bool:
        """Whether an older entry of the channel is kept, and no loss explains that this one is not."""
        is_older_one_kept = self._oldest_kept.get(channel, math.inf) < time_of(entry_id)
        return is_older_one_kept and not self.losses_of(entry_id, math.inf)

    @functools.cached_property
    def _oldest_kept(self) -> dict[str, float]:
        """By channel, the time of the oldest entry at the end. A change of shards may leave the old shards behind."""
        by_shard: dict[str, dict[str, float]] = {}
        for entry in self.entries:
            by_shard.setdefault(entry.channel, {}).setdefault(entry.key, time_of(entry.id))
        return {channel: max(oldest.values()) for channel, oldest in by_shard.items()}

    def settled_at(self, setback: Setback) -> float:
        """When the relay had finally reconciled this setback."""
        return settled_at(setback, self.setbacks)

    def retention_of(self, channel: str) -> float:
        """The seconds for which the channel's stream keeps its entries."""
        return self.retention.get(channel.partition(":")[0], math.inf)

    def losses_of(self, entry_id: str, until: float) -> list[Period]:
        """The faults up to this time in which Redis may have lost the entry. A copy keeps what is older than it."""
        sent = time_of(entry_id)
        losses = during(self.lossy, sent, until)
        return [one for one in losses if one not in self.copies or self.copies[one][0] <= sent + MILLISECOND]

    def has_outlived(self, entry_id: str, event_id: str, loss: Period) -> bool:
        """Whether the run saw the entry after this fault, and before the next one could bring it back.

        A scan that began before the end of a move or a failover may still read the old Redis.
        """
        _, over = loss
        is_rolled_back = loss in self.deploys and over != self.moved
        if loss in self.split and not is_rolled_back:
            return False
        next_loss = min((began for began, ended in self.lossy if ended > over), default=math.inf)
        scans = self.sightings.get((entry_id, event_id), ())
        return any(over < at < next_loss for at in scans)

    def may_be_gone(self, channel: str, entry_id: str, setback: Setback) -> bool:
        """Whether Redis may have lost or trimmed this entry before the relay could reconcile the setback."""
        settled = self.settled_at(setback)
        is_too_old = settled - time_of(entry_id) > self.retention_of(channel)
        return is_too_old or bool(self.losses_of(entry_id, settled))

    def may_have_escaped(self, channel: str, entry_id: str, event_id: str, setback: Setback) -> bool:
        """Whether the relay may not have found this undone entry. It has, if the run saw the entry afterwards."""
        settled = self.settled_at(setback)
        seen = next((at for at in self.sightings.get((entry_id, event_id), ()) if at >= settled), None)
        has_stayed = seen is not None and not during(self.lossy, setback.over, seen)
        return not has_stayed and self.may_be_gone(channel, entry_id, setback)

    def cannot_be_handled_again(self, direct: Direct) -> bool:
        """The database has lost the handling of this direct event, and Redis may not have had it any more."""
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
    """When the relay had finally reconciled this setback. A later one may have undone an earlier reconciliation."""
    at = setback.judged
    for later in setbacks:
        if later.began > setback.began and later.since < at:
            at = later.judged
    return at


def time_of(entry_id: str) -> float:
    """When Redis added this entry."""
    return int(entry_id.partition("-")[0]) / 1000


def mark_of(event_id: str) -> str:
    """What a projection keeps of this id."""
    return event_id[-MARK:]


def during(periods: Iterable[Period], since: float, until: float) -> list[Period]:
    """The periods that overlap this interval."""
    return [(began, over) for began, over in periods if began <= until and since <= over]

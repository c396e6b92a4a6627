"""Pure functions that decide whether the database has lost commits, and whether recovery may proceed.

See ``zzol_relay.recovery.failover`` for the design. All times are in milliseconds, on the Redis clock.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto

import msgspec

ABSENCE_MS = 30 * 60_000
"""How long another deployment may be down and still count as existing."""
_MAX_SCANS = 8
"""Must be the same in all releases, because ``lost_from`` assumes that a shorter list has no merged ranges."""


def short_hash(*parts: str) -> str:
    return hashlib.blake2b("\n".join(parts).encode(), digest_size=6).hexdigest()


class Identity(msgspec.Struct, frozen=True):
    """Identifies a database.

    - ``deployment``: a random ID stored in the tables, and therefore shared by all copies of the database.
    - ``server``: the host name and port that the server reports.
    - ``started``: the server's start time.
    - ``server_id``: the server's ID in replication.
    - ``tables``: the schema name and table prefix.
    - ``address``: a hash of the host, port and socket that the process connects to.
    """

    deployment: str
    server: str
    started: int
    server_id: str
    tables: str
    address: str

    @property
    def origin(self) -> str:
        """The database ID that recorded entries carry. It changes with every restart and failover."""
        return short_hash(self.deployment, self.server, str(self.started), self.tables)

    @property
    def location(self) -> str:
        """A hash of the server's name and the tables' names. Unlike the origin, it doesn't change with a restart."""
        return short_hash(self.server, self.tables)

    def is_on_server_of(self, other: Identity) -> bool:
        """Return whether both databases are on the same server, with no restart in between."""
        return (self.server, self.started) == (other.server, other.started)

    def has_location_of(self, other: Identity) -> bool:
        return self.tables == other.tables and (self.server == other.server or self.address == other.address)

    def was_replica_of(self, other: Identity, replicated: Collection[str]) -> bool:
        return other.server_id in replicated and other.tables == self.tables


class UnconfirmedScan(msgspec.Struct, frozen=True):
    """A scan during which Redis couldn't confirm that the database still had the previous round's commit.

    At time ``until``, the worker found a timeline with this ``count`` and the watermark ``since``. Other releases read
    this structure, so fields may only be added.
    """

    since: int
    until: int
    count: int

    def is_behind(self, counter: OriginCounter) -> bool:
        """Return whether ``counter`` predates the scan and reflects a commit that the database had lost by then."""
        has_lost_round = self.since < counter.checked_to < self.until
        has_lost_count = counter.at < self.until and counter.count > self.count
        return has_lost_round or has_lost_count


class Timeline(msgspec.Struct, frozen=True):
    """The detector's checkpoint in the database. Other releases read it, so fields may only be added.

    - ``origin``: the origin whose worker saved the timeline.
    - ``count``: increases in every round.
    - ``checked_to``: the watermark. Every earlier entry either belongs to a surviving commit or is listed as undone.
    - ``setbacks``: the time of each stream's last lossy failover, kept for ``sequence_ttl``.
    - ``redis``: the ID of the Redis that the watermark refers to, or '' if an earlier release saved the timeline.
    - ``scans_until``: every round scans until the watermark reaches this time. It is set when the database server is
      replaced or restarted, and after a move to another Redis.
    - ``scans``: the time ranges of scans that may have followed lost commits, oldest first. Ranges are merged when the
      list is full.
    - ``unconfirmed``: the latest unconfirmed scans, never merged. Earlier releases drop this field when they save.
    - ``location``: the location of ``origin``, or '' if an earlier release saved the timeline.
    """

    origin: str
    count: int
    checked_to: int
    setbacks: Mapping[str, int] = {}
    redis: str = ""
    scans_until: int = 0
    scans: tuple[tuple[int, int], ...] = ()
    unconfirmed: tuple[UnconfirmedScan, ...] = ()
    location: str = ""

    def was_saved_in(self, database: Identity) -> bool:
        """Return whether a worker saved the timeline in this very database, whose server may have restarted since."""
        return self.origin == database.origin or self.location == database.location

    def is_for_other_redis(self, redis: str) -> bool:
        """Return whether the timeline was saved for a Redis other than the one with this ID."""
        return self.redis not in ("", redis)

    def for_redis(self, redis: str) -> Timeline:
        """Return the timeline, with its watermark reset to 0 if it was saved for a different Redis.

        For example, after a restore, a worker with the wrong Redis URL finds nothing undone and advances the watermark.
        Without the reset, the undone entries in the correct Redis would never be scanned.
        """
        return msgspec.structs.replace(self, checked_to=0) if self.is_for_other_redis(redis) else self

    def rewound_for_copy(self, counters: Collection[OriginCounter], deployment: str) -> Timeline:
        """Return the timeline, rewound to cover any scans that a Redis with these counters has missed.

        For example, Redis is copied at 10:00. The database then loses commits and Redis is emptied, so the scan at
        10:01 finds nothing. Loading the copy brings the undone entries back. Its counter still says 10:00, which shows
        that it missed the scan.
        """
        return self.rewound_to(self.missed_from(last_round_in(counters, deployment)))

    def rewound_to(self, time: int | None) -> Timeline:
        """Return the timeline with a watermark no later than ``time``, or unchanged if ``time`` is None."""
        if time is None:
            return self
        return msgspec.structs.replace(self, checked_to=min(self.checked_to, time))

    def missed_from(self, copied_at: int) -> int | None:
        """Return the start of the earliest scan range that a copy of Redis missed, or None if it missed none.

        If ranges have been merged, the result may be much earlier than necessary.
        """
        if not copied_at:
            return None
        return min((since for since, until in self.scans if until > copied_at), default=None)

    def lost_from(self, copied_at: int, counters: Collection[OriginCounter]) -> int | None:
        """Return the time that the database reverted to, or None unless a Redis copy's counters prove that it did.

        For example, a scan at 10:05 started from the watermark 09:00, so the database knew of no round in between. If
        the copy saw a round at 10:00, the database must have lost that round's commit.
        """
        missed = [scan for scan in self.unconfirmed if scan.until > copied_at]
        starts = [scan.since for scan in missed if any(map(scan.is_behind, counters))]
        if len(self.scans) < _MAX_SCANS:
            starts += [since for since, until in self.scans if since < copied_at < until]
        return min(starts, default=None)

    def unconfirmed_at(self, now: int, *, is_unconfirmed: bool) -> tuple[UnconfirmedScan, ...]:
        """Return the value of ``unconfirmed`` that the round at ``now`` should save."""
        # Clamp in case the Redis clock was set back.
        scans = [msgspec.structs.replace(scan, until=min(scan.until, now)) for scan in self.unconfirmed]
        if is_unconfirmed:
            scans.append(UnconfirmedScan(since=self.checked_to, until=now, count=self.count))
        return tuple(scans[-_MAX_SCANS:])

    def scans_at(self, now: int, *, has_scanned: bool) -> tuple[tuple[int, int], ...]:
        """Return the value of ``scans`` that the round at ``now`` should save."""
        # Clamp in case the Redis clock was set back. A scan dated in the future would be repeated in every round.
        scans = [(since, min(until, now)) for since, until in self.scans]
        if has_scanned:
            scans.append((self.checked_to, now))
        if len(scans) > _MAX_SCANS:
            # Merge the closest neighbors, so that the ranges still cover every scan.
            index = min(range(len(scans) - 1), key=lambda each: scans[each + 1][0] - scans[each][1])
            starts, ends = zip(*scans[index : index + 2], strict=True)
            scans[index : index + 2] = [(min(starts), max(ends))]
        return tuple(scans)


class OriginCounter(msgspec.Struct, frozen=True):
    """An origin's checkpoint in Redis. Other releases read it, so fields may only be added.

    - ``count``: the timeline's count, as written by ``process``.
    - ``shards``: the shard count of each of the origin's streams.
    - ``at``: when Redis stored the counter.
    - ``checked_to``: the watermark when a worker last wrote the counter, or 0 if none has.
    """

    identity: Identity
    count: int
    process: str
    shards: Mapping[str, int]
    at: int = 0
    checked_to: int = 0


def last_round_in(counters: Collection[OriginCounter], deployment: str) -> int:
    """Return the time of the deployment's last round according to these counters, or 0 if there was none."""
    return max((each.checked_to for each in counters if each.identity.deployment == deployment), default=0)


@dataclasses.dataclass(frozen=True, slots=True)
class KnownDatabases:
    """The counters in Redis, grouped by how their databases relate to ours.

    - ``own_and_replaced``: our database, and those it has replaced.
    - ``originals``: the database that our tables came from, if nothing shows that ours has replaced it. Ours may be a
      copy running alongside production.
    - ``dropped``: tables with a different deployment ID at our location, which were presumably dropped and recreated.
    - ``unrelated``: all others.
    """

    own_and_replaced: list[OriginCounter]
    originals: list[OriginCounter]
    dropped: list[OriginCounter]
    unrelated: list[OriginCounter]

    @property
    def original(self) -> OriginCounter | None:
        """The latest counter of the database that the tables come from."""
        return max(self.originals, key=lambda counter: counter.at, default=None)

    @property
    def history(self) -> list[OriginCounter]:
        """The counters of the origins whose commits this database should have."""
        return [*self.own_and_replaced, *self.originals]

    @property
    def highest_count(self) -> int:
        return max((counter.count for counter in self.history), default=0)

    def with_unrelated(self, deployments: Collection[str]) -> KnownDatabases:
        """Return a copy with the given deployments moved from ``dropped`` to ``unrelated``."""
        others = [counter for counter in self.dropped if counter.identity.deployment in deployments]
        dropped = [counter for counter in self.dropped if counter not in others]
        return dataclasses.replace(self, dropped=dropped, unrelated=[*self.unrelated, *others])


def classify_databases(
    own: Identity,
    timeline: Timeline | None,
    counters: Collection[OriginCounter],
    *,
    used: Collection[Identity] = (),
    replicated: Collection[str] = (),
    was_restored: bool = False,
) -> KnownDatabases:
    """Classify the counters by how their databases relate to ours.

    ``used`` lists the databases that this process has connected to, and ``replicated`` the IDs of the servers that our
    server has replicated from. ``was_restored`` means that an operator has run ``database-restored``.
    """
    own_and_replaced: list[OriginCounter] = []
    dropped: list[OriginCounter] = []
    unrelated: list[OriginCounter] = []
    originals: list[OriginCounter] = []
    continued = _continuations(timeline, counters)
    for counter in counters:
        other = counter.identity
        is_at_our_location = own.has_location_of(other) or any(other.origin == each.origin for each in used)
        is_original = counter in continued
        if other.deployment != own.deployment:
            (dropped if is_at_our_location else unrelated).append(counter)
        elif is_at_our_location or own.was_replica_of(other, replicated) or (is_original and was_restored):
            own_and_replaced.append(counter)
        elif is_original:
            originals.append(counter)
        else:
            unrelated.append(counter)
    return KnownDatabases(own_and_replaced=own_and_replaced, originals=originals, dropped=dropped, unrelated=unrelated)


def _continuations(timeline: Timeline | None, counters: Collection[OriginCounter]) -> list[OriginCounter]:
    """Return the counters of the origin that saved the timeline and of its successors at the same location.

    For example, if production restarts after a backup, it has a new origin that the backup's timeline doesn't name.
    """
    if timeline is None:
        return []
    first = next((counter for counter in counters if counter.identity.origin == timeline.origin), None)
    if first is None:
        # Redis has lost that counter, but may have those of later origins.
        return [each for each in counters if timeline.was_saved_in(each.identity) and each.count >= timeline.count]
    return [
        counter
        for counter in counters
        if counter.identity.has_location_of(first.identity) and counter.count >= first.count
    ]


def original_ahead_of(own: Identity, saved: Timeline | None, counters: Sequence[OriginCounter]) -> OriginCounter | None:
    """Return the counter of the database that our tables were copied from, if it has got further than the copy.

    Return None if we have taken its place. A server's name doesn't show that, because two pods can have the same one.
    """
    originals = [each for each in _continuations(saved, counters) if each.identity.deployment == own.deployment]
    for other in (each.identity for each in originals):
        if own.tables == other.tables and (own.address == other.address or own.is_on_server_of(other)):
            return None
    ahead = [each for each in originals if saved and each.count > saved.count]
    return max(ahead, key=lambda each: each.at, default=None)


class Step(Enum):
    """What the worker does when it has evidence of a lossy failover."""

    TAKE_OVER = auto()
    WAIT_FOR_REPLACED = auto()
    """The database that ours replaced may still be accepting writes."""
    WAIT_FOR_ORIGINAL = auto()
    """Our database may be a copy of a production database that is temporarily down."""
    SPLIT_OFF = auto()
    """Our database is a copy, and the original is running. Treat them as separate deployments from now on."""


def next_step(
    own: Identity, known: KnownDatabases, *, process: str, now: int, lease_ms: int, waiting_since: int
) -> Step:
    """Decide whether to take over, wait or split off.

    ``waiting_since`` is when ``process`` first found the evidence.

    For example, the old primary's counter was last written at 10:00:00 and the lease lasts 3 seconds. A promoted
    replica takes over at 10:00:03. A dump loaded at another address waits until an operator runs ``database-restored``,
    or splits off as soon as the old primary's counter is written again.
    """
    if known.original is not None and known.original.at > waiting_since:
        return Step.SPLIT_OFF
    if known.original is not None:
        return Step.WAIT_FOR_ORIGINAL
    for counter in (*known.own_and_replaced, *known.dropped):
        # Don't wait if the counter came from our own server, which can't hold two versions of the same tables, or from
        # this process, which has already left the old server.
        is_gone = own.is_on_server_of(counter.identity) or counter.process == process
        if not is_gone and abs(now - counter.at) < lease_ms:
            return Step.WAIT_FOR_REPLACED
    return Step.TAKE_OVER

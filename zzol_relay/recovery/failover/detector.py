"""Detect a lossy database failover (setback) and recover from it. This runs in the leader.

See the package docstring for the state machine.
"""

from __future__ import annotations

import dataclasses
import threading
import uuid
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.redis.deployments import read_deployments
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream, prefix_of, stream_keys
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.recovery.bookmarks import Bookmarks
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.refusals import Refusals
from zzol_relay.recovery.failover.rescan import rewind_point
from zzol_relay.recovery.failover.scan import EntryScan, ScanInterruptedError, ShardRange, Sign
from zzol_relay.recovery.failover.sql.store import DatabaseState, NamedRedis, TimelineStore
from zzol_relay.recovery.failover.sql.undone import UndoneStore
from zzol_relay.recovery.failover.timeline import (
    ABSENCE_MS,
    Identity,
    KnownDatabases,
    OriginCounter,
    Step,
    Timeline,
    classify_databases,
    last_round_in,
    next_step,
)
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.recovery.partners import running_partners

_log = get_logger("zzol_relay.loss_check")

_LATE_SENDS_MS = 60_000
"""How long to keep scanning after a server change. A slow process may still send events committed on the old server."""
_BEFORE_REFUSAL_MS = 180_000
"""How far before the watermark to scan after a rejection, because the watermark may have passed the undone entries."""
_BEFORE_MARKING_MS = 5000
"""How far before the watermark to scan for entries whose rows survived but lost their later update to PUBLISHED."""
_WAITS = {
    Step.WAIT_FOR_REPLACED: (
        "this database lacks commits that were made on {server}, where a worker is still running. Events that reuse a"
        " sequence number from that server wait in the outbox. Stop all writes to the server that is not the primary"
    ),
    Step.WAIT_FOR_ORIGINAL: (
        "this database is an older copy of {tables} on {server}, and uses the same Redis. Events that reuse a"
        " sequence number from the original wait in the outbox. Give this database another key_prefix. Only if the"
        " original is gone for good and this database replaces it, run 'zzol-relay database-restored'"
    ),
}


@dataclasses.dataclass(frozen=True, slots=True)
class _Round:
    """The Redis state at ``now`` and the database state read after it. ``shards`` has each stream's shard count."""

    now: int
    counters: Sequence[OriginCounter]
    state: DatabaseState
    shards: Mapping[str, int]
    refused: Sequence[OutgoingEvent]
    rewind_to: int | None = None
    """Set if Redis is an older copy, and there is evidence that the database has lost commits since this time."""

    @property
    def last_round_in_redis(self) -> int:
        return last_round_in(self.counters, self.state.identity.deployment)

    @property
    def redis(self) -> str:
        """The ID of the current Redis, which this process uses, or '' if the database doesn't record one yet."""
        return "" if self.state.redis.value is None else self.state.redis.value.id

    @property
    def timeline(self) -> Timeline:
        """The saved timeline, or a new one that begins now."""
        saved = self.state.timeline.value
        if saved is None:
            return Timeline(origin=self.state.identity.origin, count=0, checked_to=self.now)
        return saved.for_redis(self.redis).rewound_to(self.rewind_to)

    @property
    def has_unchanged_timeline(self) -> bool:
        """Whether a saved timeline applies as is. False after a move, or if Redis is an older copy."""
        return (
            self.timeline.rewound_for_copy(self.counters, self.state.identity.deployment) == self.state.timeline.value
        )

    @property
    def may_hide_restore(self) -> bool:
        """Whether the database server has restarted or changed, and Redis has lost the former one's last rounds."""
        saved = self.state.timeline.value
        if saved is None or saved.origin == self.state.identity.origin:
            return False
        former = [each for each in self.counters if each.identity.origin == saved.origin]
        # The counter is one behind if the last round was interrupted after its commit.
        return not any(each.checked_to >= saved.checked_to or each.count + 1 >= saved.count for each in former)

    @property
    def scans_until(self) -> int:
        timeline = self.timeline
        latest = self.now + _LATE_SENDS_MS
        # While another Redis was current, the counters in this one could not show a lossy failover.
        has_other_server = timeline.origin != self.state.identity.origin or timeline.is_for_other_redis(self.redis)
        # Clamp the saved value in case the Redis clock was set back.
        return latest if has_other_server else min(timeline.scans_until, latest)

    @property
    def expects_late_sends(self) -> bool:
        """True until a round has checked the entries up to ``scans_until``, however late that round comes."""
        return min(self.timeline.checked_to, self.now) < self.scans_until


@dataclasses.dataclass(slots=True)
class _Evidence:
    """The result of a scan.

    ``streams`` were hit by a lossy failover. Readers of the ``affected`` shards may have received undone events.
    """

    streams: set[str] = dataclasses.field(default_factory=set)
    affected: set[str] = dataclasses.field(default_factory=set)


class SetbackDetector:
    """Advances the timeline in each round, and investigates any sign of lost commits.

    - ``used``: returns the databases that this process has connected to.
    - ``is_current``: returns whether this process uses the Redis that the database records as current.
    - ``on_setback``: called after recovery, when publishing can resume.

    Concurrent detectors are safe: only one succeeds in saving the timeline, and each entry is listed only once.
    """

    def __init__(
        self,
        database: Database,
        redis: Servers,
        settings: Settings,
        refusals: Refusals,
        *,
        process: str,
        used: Callable[[], Collection[Identity]],
        is_current: Callable[[NamedRedis | None], bool],
        bookmarks: Bookmarks,
        on_setback: Callable[[], None],
    ) -> None:
        self._database = database
        self._redis = redis
        self._settings = settings
        self._refusals = refusals
        self._process = process
        self._used = used
        self._is_current = is_current
        self._bookmarks = bookmarks
        self._on_setback = on_setback
        self._store = TimelineStore(database)
        self._counters = OriginCounters(redis, settings.key_prefix)
        self._shards = SetbackShards(redis, settings.sequence_ttl)
        self._lock = threading.Lock()
        self._saved_count: int | None = None
        self._step: Step | None = None
        """The latest decision on the evidence found at ``_waiting_since``, or None if there is no pending evidence."""
        self._waiting_since = 0
        self._was_behind = False
        self._has_current_redis = False
        self.problem = ""
        """A message for operators that explains why recovery is blocked, or ''."""

    def run_once(self, may_continue: Callable[[], bool] = lambda: True, *, scan: bool = False) -> bool:
        """Run one round. Pass ``scan=True`` to scan even without a suspicion. Database errors propagate.

        Return False if the loss check must be skipped, either because recovery is waiting for the old primary or
        because this Redis isn't known to be current. In any other Redis, a missing entry doesn't imply data loss.
        """
        with self._lock:
            try:
                self._run(may_continue, scan)
            except (BrokerUnavailableError, ScanInterruptedError):
                # Leave it to the poller to report an outage. Clearing the count makes the next round scan.
                self._saved_count = None
            return self._has_current_redis and self._step is not Step.WAIT_FOR_REPLACED

    def stand_by(self) -> None:
        """Reset the waiting state, for example because another process polls."""
        self._step = None
        self.problem = ""

    def _run(self, may_continue: Callable[[], bool], scan: bool) -> None:
        refused = self._own_refusals()
        now, counters = self._counters.read()
        state = self._store.read()
        self._has_current_redis = self._is_current(state.redis.value)
        if not state.identity.deployment or not self._has_current_redis:
            return
        round_ = _Round(now=now, counters=counters, state=state, shards=state.shards, refused=refused)
        timeline = round_.timeline
        known = classify_databases(state.identity, state.timeline.value, counters, used=self._used())
        is_steady = (
            timeline.count == self._saved_count
            and round_.has_unchanged_timeline
            and known.highest_count <= timeline.count
            and not round_.expects_late_sends
            and not refused
            and self._step is None
        )
        if is_steady and not scan:
            self._advance_timeline(round_, known)
        else:
            self._investigate(round_, may_continue)

    def _own_refusals(self) -> list[OutgoingEvent]:
        """Take the rejected events under our key prefix, and mark the others for dead-lettering.

        Recovery never touches shards outside our prefix, so an event rejected there could never be published.
        """
        refused = self._refusals.take()
        self._refusals.make_final(row for row in refused if not self._is_own(row.stream_key))
        return [row for row in refused if self._is_own(row.stream_key)]

    def _is_own(self, stream_key: str) -> bool:
        return prefix_of(stream_key) == self._settings.key_prefix

    def _investigate(self, round_: _Round, may_continue: Callable[[], bool]) -> None:
        identity = round_.state.identity
        known = self._known_databases(round_)
        is_behind = known.highest_count > round_.timeline.count
        if self._was_behind and not is_behind:
            # The database has caught up. A replication group's new primary can lag while it applies commits.
            self.stand_by()
        self._was_behind = is_behind
        if self._step is not None and self._must_wait(round_, known):
            return
        self._store.check_writable()
        ours = (identity, *self._used(), *(counter.identity for counter in known.history))
        origins = {each.origin for each in ours if each.deployment == identity.deployment}
        scan = EntryScan(self._shards, UndoneStore(self._database, self._settings), origins, round_.now, may_continue)
        shards = self._shards_to_scan(round_, known)
        if round_.timeline.is_for_other_redis(round_.redis):
            for shard in shards:
                scan.restore_all_dedup_keys(shard)
        rewind_to = rewind_point(round_.timeline, round_.last_round_in_redis, known, self._store, scan, shards)
        if rewind_to is not None:
            round_ = dataclasses.replace(round_, rewind_to=rewind_to)
            shards = self._shards_to_scan(round_, known)
        evidence = self._evidence(round_, known, scan, shards)
        if not evidence.streams:
            self.stand_by()
            self._advance_timeline(round_, known)
        elif self._must_wait(round_, known):
            return
        elif self._step is Step.SPLIT_OFF:
            _log.warning(
                "this database is a copy of another database that is still in use, and both use the same Redis; give"
                " the copy another key_prefix"
            )
            self.stand_by()
            self._advance_timeline(round_, known)
        else:
            self._take_over(round_, known, scan, shards, evidence)
            self.stand_by()

    def _known_databases(self, round_: _Round) -> KnownDatabases:
        """Classify the origins, using all evidence that this database has replaced another one."""
        state = round_.state
        origin_changed = round_.timeline.origin != state.identity.origin
        known = classify_databases(
            state.identity,
            state.timeline.value,
            round_.counters,
            used=self._used(),
            replicated=self._store.replicated_servers() if origin_changed else (),
            was_restored=origin_changed and self._store.restore_was_reported(),
        )
        return known.with_unrelated(self._partners_at_our_location(round_, known))

    def _partners_at_our_location(self, round_: _Round, known: KnownDatabases) -> set[str]:
        """Return the IDs of live partners misclassified as ``dropped``, as when each uses its own localhost server."""
        identity = round_.state.identity
        lease_ms = self._settings.poller_lease * 1000
        elsewhere = [each for each in known.dropped if not identity.is_on_server_of(each.identity)]
        living = {each.identity.deployment for each in elsewhere if abs(round_.now - each.at) < lease_ms}
        if not living:
            return set()
        return living & {each.id for each in running_partners(self._redis, self._settings, identity.deployment)}

    def _must_wait(self, round_: _Round, known: KnownDatabases) -> bool:
        if self._step is None:
            self._waiting_since = round_.now
        identity = round_.state.identity
        lease_ms = round(self._settings.poller_lease * 1000)
        self._step = next_step(
            identity,
            known,
            process=self._process,
            now=round_.now,
            lease_ms=lease_ms,
            waiting_since=self._waiting_since,
        )
        if self._step not in _WAITS:
            return False
        # Every failover waits one lease for the old primary to go quiet, so don't report a short wait.
        is_usual = self._step is Step.WAIT_FOR_REPLACED and round_.now - self._waiting_since <= 2 * lease_ms
        if not is_usual and not self.problem:
            former = [
                each
                for each in (*known.own_and_replaced, *known.dropped)
                if not identity.is_on_server_of(each.identity)
            ]
            other = known.original or max(former, key=lambda counter: counter.at)
            self.problem = _WAITS[self._step].format(server=other.identity.server, tables=f"{other.identity.tables}*")
            _log.error("the database may have lost commits; recovery is waiting", extra={"reason": self.problem})
        return True

    def _shards_to_scan(self, round_: _Round, known: KnownDatabases) -> list[ShardRange]:
        """Return the shard ranges to scan, including those of streams that the database no longer knows about."""
        refused = {row.stream_key for row in round_.refused}
        keys = refused | VerificationStore(self._database).read().shards.keys()
        for shards in (round_.shards, *(counter.shards for counter in (*known.history, *known.dropped))):
            keys.update(self._keys(shards))
        refused_streams = {logical_stream(key) for key in refused}
        found = []
        for key in sorted(filter(self._is_own, keys)):
            contents = self._shards.describe(key)
            if contents is None:
                continue
            since = round_.timeline.checked_to
            if round_.state.timeline.value is None and known.history:
                # The database reverted to a point before the first round, so scan everything.
                since = 0
            elif logical_stream(key) in refused_streams:
                since = max(0, since - _BEFORE_REFUSAL_MS)
            elif known.highest_count > round_.timeline.count:
                since = max(0, since - _BEFORE_MARKING_MS)
            found.append(ShardRange(key, contents, since))
        return found

    def _evidence(
        self, round_: _Round, known: KnownDatabases, scan: EntryScan, shards: Sequence[ShardRange]
    ) -> _Evidence:
        keys = {shard.key for shard in shards}
        streams = {logical_stream(key) for key in keys}
        if round_.state.timeline.value is None and known.dropped:
            # The tables were recreated.
            return _Evidence(streams, keys)

        signs = {shard.key: scan.search(shard) for shard in shards}
        affected = {key for key, sign in signs.items() if sign in (Sign.MISSING_ROW, Sign.LOST_COMMIT)}
        refused = self._refused_since_last_setback(round_)
        has_lost_commits = Sign.LOST_COMMIT in signs.values() or known.highest_count > round_.timeline.count
        if not has_lost_commits:
            refused = self._never_sent(refused, scan, shards)
            has_lost_commits = bool(affected) and (bool(refused) or self._may_be_other_database(round_, known))
        if has_lost_commits:
            affected |= {key for key, sign in signs.items() if sign is Sign.YOUNGER_ROW}
            affected |= {row.stream_key for row in refused}
            affected |= self._shards_with_trimmed_entries(round_, shards)
            return _Evidence(streams, affected)

        # Any rejections are the only evidence here, for example because a channel's counter was deleted.
        contested = self._streams_of_others(round_, known) if refused else set()
        self._refusals.make_final(row for row in refused if row.event.stream in contested)
        reused = {row.event.stream for row in refused} - contested
        return _Evidence(reused, {key for key in keys if logical_stream(key) in reused})

    def _may_be_other_database(self, round_: _Round, known: KnownDatabases) -> bool:
        """Return whether there was a restart, failover, restore or move, in which case missing rows count as lost."""
        if round_.rewind_to is not None:
            return True
        checked_to = round_.timeline.checked_to if round_.state.timeline.value else 0
        recent = {each.identity.origin for each in known.history if each.at >= checked_to}
        has_other_origin = round_.expects_late_sends or bool(recent - {round_.state.identity.origin})
        return has_other_origin or self._store.restore_was_reported()

    def _never_sent(
        self, refused: Sequence[OutgoingEvent], scan: EntryScan, shards: Sequence[ShardRange]
    ) -> list[OutgoingEvent]:
        """Return the rejected events that aren't in their stream, and restore the deduplication keys of the others.

        Redis rejects a resent event if its row was never marked as published and its deduplication key has expired
        (after ``sequence_ttl``).
        """
        sent: set[uuid.UUID] = set()
        for shard in shards:
            ages = {row.event_id: row.age for row in refused if row.stream_key == shard.key}
            if ages:
                recorded_at = scan.until - round(max(ages.values()) * 1000)
                since_then = dataclasses.replace(shard, since=max(0, recorded_at - _BEFORE_REFUSAL_MS))
                sent |= scan.restore_unmarked_dedup_keys(since_then, ages)
        return [row for row in refused if row.event_id not in sent]

    def _refused_since_last_setback(self, round_: _Round) -> list[OutgoingEvent]:
        """Return the events rejected since Redis learned of the last lossy failover, omitting those only held back."""
        setbacks = round_.timeline.setbacks
        return [
            row
            for row in round_.refused
            if row.setback_at_rejection is not None and row.setback_at_rejection >= setbacks.get(row.event.stream, 0)
        ]

    def _shards_with_trimmed_entries(self, round_: _Round, shards: Sequence[ShardRange]) -> set[str]:
        """Return the shards that may have trimmed entries needed by the scan or by a consumer.

        Once they have a new epoch, the loss check resends the events that the database doesn't show as handled.
        """
        bookmarks = self._bookmarks([shard.key for shard in shards])
        unchecked = "0-0" if round_.state.timeline.value is None else f"{round_.timeline.checked_to}-0"
        incomplete = set()
        for shard in shards:
            needed = min([unchecked, *bookmarks[shard.key].values()], key=entry_order)
            if shard.lacks_entries_from(needed):
                incomplete.add(shard.key)
        return incomplete

    def _streams_of_others(self, round_: _Round, known: KnownDatabases) -> set[str]:
        """Return the streams that another deployment has used recently."""
        streams = {
            name for counter in known.unrelated if round_.now - counter.at < ABSENCE_MS for name in counter.shards
        }
        # Deployments of earlier releases have no counters.
        counted = {round_.state.identity.deployment, *(counter.identity.deployment for counter in round_.counters)}
        now, deployments = read_deployments(self._redis, self._settings.key_prefix)
        for each in deployments:
            if each.id not in counted and (now - each.at) * 1000 < ABSENCE_MS:
                streams |= each.streams
        return streams

    def _take_over(
        self, round_: _Round, known: KnownDatabases, scan: EntryScan, shards: Sequence[ShardRange], evidence: _Evidence
    ) -> None:
        origin = round_.state.identity.origin
        for key in sorted(evidence.affected):
            self._shards.close(key, origin)
        undone = scan.list_undone(shard for shard in shards if shard.key in evidence.affected)
        for shard in shards:
            if shard.key not in evidence.affected:
                scan.restore_unmarked_dedup_keys(shard)
        at = max(round_.now, max(round_.timeline.setbacks.values(), default=0) + 1)
        if not self._save(round_, known, dict.fromkeys(evidence.streams, at)):
            return
        opened = {shard.key: at for shard in shards if logical_stream(shard.key) in evidence.streams}
        self._shards.open(opened, origin)
        notified = ",".join(sorted({logical_stream(key) for key in evidence.affected}))
        _log.warning(
            "the database is behind Redis (lost commits or reset sequence numbers); publishing continues",
            extra={"undone_events": undone, "streams_told": notified},
        )
        self._on_setback()

    def _advance_timeline(self, round_: _Round, known: KnownDatabases) -> None:
        if self._save(round_, known, {}):
            # Store the failover times again, in case Redis has lost them and reverted to the undone sequence numbers.
            setbacks = self._recent_setbacks(round_)
            shards = {name: count for name, count in round_.shards.items() if name in setbacks}
            self._shards.open({key: setbacks[logical_stream(key)] for key in self._keys(shards)})

    def _save(self, round_: _Round, known: KnownDatabases, new_setbacks: Mapping[str, int]) -> bool:
        """Advance the timeline, and then the counter. Returns False if another process has won the race."""
        identity = round_.state.identity
        previous = round_.state.timeline.value or Timeline(origin="", count=0, checked_to=0)
        is_continued = previous.count == self._saved_count and previous.origin == identity.origin
        has_scanned = bool(new_setbacks) or not is_continued
        # If the worker or the database restarted without losing data, Redis and the database agree on the last round.
        is_confirmed = not new_setbacks and 0 < previous.checked_to == round_.last_round_in_redis
        timeline = Timeline(
            origin=identity.origin,
            count=max(round_.timeline.count, known.highest_count) + 1,
            checked_to=round_.now,
            setbacks={**self._recent_setbacks(round_), **new_setbacks},
            redis=round_.redis,
            scans_until=round_.scans_until,
            scans=previous.scans_at(round_.now, has_scanned=has_scanned),
            unconfirmed=previous.unconfirmed_at(round_.now, is_unconfirmed=has_scanned and not is_confirmed),
            location=identity.location,
        )
        self._saved_count = None
        # Clients of durable streams may be ahead of a restored database, even if Redis has no evidence of it.
        renew = {*new_setbacks, *round_.state.durable} if round_.may_hide_restore else new_setbacks
        if not self._store.save_timeline(round_.state, timeline, renew=renew):
            return False
        counter = OriginCounter(
            identity=identity, count=timeline.count, process=self._process, shards=round_.shards, checked_to=round_.now
        )
        self._counters.write(counter, read_before=round_.counters)
        self._saved_count = timeline.count
        return True

    def _recent_setbacks(self, round_: _Round) -> dict[str, int]:
        oldest = round_.now - self._settings.sequence_ttl * 1000
        return {stream: at for stream, at in round_.timeline.setbacks.items() if at > oldest}

    def _keys(self, shards: Mapping[str, int]) -> Iterable[str]:
        for name, count in shards.items():
            yield from stream_keys(self._settings.key_prefix, name, count)

"""Detect data loss in Redis or the database. ``Recovery`` implements the outbox's ``Safeguards`` hooks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from zzol_relay.base.background.scheduler import IntervalLoop
from zzol_relay.base.context import DeploymentCache, LoopControl, ProcessContext
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.part import Part
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import prefix_of
from zzol_relay.base.telemetry import LoopSucceeded
from zzol_relay.outbox.delivery_result import DeliveryResult
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.outbox import Outbox
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.outbox.safeguards import Duplicate, Gap, Safeguards
from zzol_relay.recovery.bookmarks import Bookmarks
from zzol_relay.recovery.failover.detector import SetbackDetector
from zzol_relay.recovery.failover.fallback_counter import FallbackCounter
from zzol_relay.recovery.failover.false_duplicates import false_duplicates
from zzol_relay.recovery.failover.other_prefixes import OtherPrefixes
from zzol_relay.recovery.failover.own_databases import OwnDatabases
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.refusals import Refusals
from zzol_relay.recovery.failover.sql.store import TimelineStore
from zzol_relay.recovery.failover.sql.undone import UndoneStore
from zzol_relay.recovery.losses.gaps import Gaps
from zzol_relay.recovery.losses.loss_check import LossCheck
from zzol_relay.recovery.losses.redis.verification import Verifier
from zzol_relay.recovery.losses.repair import Repair
from zzol_relay.recovery.losses.shard_state import PublishedEntry
from zzol_relay.recovery.losses.sql.gap_query import SequenceGap
from zzol_relay.recovery.losses.sql.repair import RepairStore
from zzol_relay.recovery.losses.sql.reports import LossStore
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.recovery.moves.current_redis import CurrentRedis


class ServerIdentities(DeploymentCache, Protocol):
    """A deployment cache that also knows which database and Redis servers this process uses."""

    databases: OwnDatabases
    current_redis: CurrentRedis


class Recovery(Part, Safeguards):
    """Builds a process's recovery components and decides when each one runs."""

    def __init__(
        self,
        context: ProcessContext,
        deployment: ServerIdentities,
        loops: LoopControl,
        *,
        outbox: Outbox,
        redis: Servers,
        publisher: OutboxPublisher,
        bookmarks: Bookmarks,
    ) -> None:
        database = context.database
        process_id = context.process_id
        databases = deployment.databases
        settings = self._settings = context.settings
        current_redis = self._current_redis = deployment.current_redis
        self._outbox = outbox
        self._publisher = publisher
        self._deployment = deployment
        self._observe = context.observe
        self._loops = loops
        verifier = Verifier(redis)
        self._gaps = Gaps(database=database, verifier=verifier, settings=settings, on_missing=self._suspect)
        refusals = self._refusals = Refusals(on_new=lambda: loops.wake_loop("loss-check"))
        prefixes = self._prefixes = OtherPrefixes(redis, settings.key_prefix, lambda: databases.used)

        # Detects events that Redis has lost and requeues them for the poller.
        repairs = RepairStore(database)
        timeline = TimelineStore(database)
        self.loss_check = LossCheck(
            store=VerificationStore(database),
            layouts=LayoutStore(database),
            losses=LossStore(database, settings),
            verifier=verifier,
            prefixes=prefixes,
            bookmarks=bookmarks,
            make_repair=lambda: Repair(
                store=repairs,
                verifier=verifier,
                timeline=timeline,
                settings=settings,
                on_pending=outbox.resume,
            ),
            report_loss=publisher.report_loss,
            on_epoch=self._follow_epochs,
        )

        # Detects that the database has lost commits.
        self.detector = SetbackDetector(
            database=database,
            redis=redis,
            settings=settings,
            refusals=refusals,
            process=process_id.hex(),
            used=lambda: databases.used,
            is_current=current_redis.is_current,
            bookmarks=bookmarks,
            on_setback=self._after_setback,
        )
        self._undone = UndoneStore(database, settings)
        self._shards = SetbackShards(redis, settings.sequence_ttl)
        self._fallback_counter = FallbackCounter(
            database, redis, settings, process=process_id.hex(), used=lambda: databases.used
        )

    # Methods called by the process

    def worker_loops(self) -> list[IntervalLoop]:
        return [IntervalLoop("loss-check", self._check_while_polling, 2 * self._settings.poll_interval)]

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        return replace(
            heartbeat,
            redis=self._current_redis.id,
            redis_standing=self._current_redis.role,
            setback_waits=self.detector.problem,
        )

    def check(self, may_continue: Callable[[], bool], *, skips_dormant: bool = False) -> bool:
        """Run one round: check whether the database has lost commits, and only then whether Redis has lost events.

        Return False if no shard could be checked.
        """
        return self.detector.run_once(may_continue) and self.loss_check.run_once(
            may_continue, skips_dormant=skips_dormant
        )

    def check_everything(self) -> bool:
        """Run a full round in a process that has no background loops.

        Return False if the loss check was skipped because Redis is unavailable or may not be the current one, or
        because a lossy failover has yet to be handled.
        """
        # Force a scan: no check has run since the last call, so the entries may be the only evidence of lost commits.
        is_watched = self._outbox.circuit.check() and self.detector.run_once(scan=True)
        if is_watched:
            self.loss_check.run_once(at_once=True)
        return is_watched

    def advance_timeline(self) -> None:
        """Advance the timeline after ``check_everything`` and a poll, so that the next check skips the new entries."""
        self.detector.run_once()

    def update_fallback_counter(self, published: int) -> None:
        """Advance the failover detection counter if no worker is doing so.

        ``published`` is the total number of events that this process has published right after their commit.
        """
        if not self._outbox.circuit.is_open:
            self._fallback_counter.run_once(published)

    # Safeguards hooks

    def on_lease_acquired(self) -> None:
        self._loops.wake_loop("loss-check")

    def before_sending(self, events: Sequence[OutgoingEvent]) -> Mapping[int, str]:
        foreign = set(filter(self._prefixes.has_owner, {row.stream_key for row in events}))
        return {row.id: _why_foreign(row) for row in events if row.stream_key in foreign}

    def skippable_gaps(self, gaps: Sequence[Gap]) -> Sequence[Gap]:
        harmless = self._gaps.harmless([SequenceGap(gap.row, gap.last) for gap in gaps])
        return [Gap(gap.row, gap.last) for gap in harmless]

    def duplicates_to_resend(self, duplicates: Sequence[Duplicate]) -> Sequence[Duplicate]:
        return false_duplicates(duplicates, self._undone, self._shards)

    def sequence_conflict_error(self, row: OutgoingEvent, last: int) -> str | None:
        return _why_past(row, last, self._prefixes.own) if self._refusals.pop_final(row) else None

    def on_released(self, rows: Iterable[OutgoingEvent]) -> None:
        self._refusals.add(rows)

    def on_published(self, result: DeliveryResult) -> None:
        self.loss_check.cache_batch(result)

    # The background loop and the components' callbacks

    def _check_while_polling(self) -> None:
        def may_continue() -> bool:
            # Report progress so that a long search isn't mistaken for a hung loop.
            self._observe(LoopSucceeded("loss-check", 0.0))
            return self._loops.is_running() and self._outbox.poller_lease.held and not self._outbox.circuit.is_open

        # Standing by counts as a success, which ends the report of failures from this process's time as the leader.
        with self._outbox.poller_lease.attempt("loss-check"):
            if not self._outbox.poller_lease.held:
                self.detector.stand_by()
            elif not self.check(may_continue, skips_dormant=True):
                self._test_redis()

    def _test_redis(self) -> None:
        """Open the circuit during an outage, or a leader with nothing to publish would never give up its lease."""
        try:
            self._publisher.test_write()
        except BrokerUnavailableError as error:
            self._outbox.circuit.open(str(error))

    def _suspect(self, row: PublishedEntry) -> None:
        self.loss_check.suspect(row)
        self._loops.wake_loop("loss-check")

    def _after_setback(self) -> None:
        self._deployment.refresh()
        self._follow_epochs()
        self._outbox.resume()

    def _follow_epochs(self) -> None:
        with suppress(BrokerUnavailableError):
            self._publisher.refresh_epochs()


def _why_foreign(row: OutgoingEvent) -> str:
    return (
        f"it was recorded with the key_prefix {prefix_of(row.stream_key)}, which another database uses. If this"
        " database is a copy of that one, discard the event"
    )


def _why_past(row: OutgoingEvent, last: int, own_prefix: str) -> str:
    if prefix_of(row.stream_key) != own_prefix:
        return (
            f"its sequence is {row.event.sequence}, but Redis already has {last} of this channel, and this worker has"
            f" another key_prefix than {prefix_of(row.stream_key)}. If this database is a copy, discard the event."
            " Otherwise replay it to send it behind the later ones"
        )
    return (
        f"its sequence is {row.event.sequence}, but Redis already has {last} of this channel, and another deployment"
        " uses this stream. Give one of them another key_prefix or other channels. Then replay the event to send it"
        " behind the later ones, or discard it"
    )

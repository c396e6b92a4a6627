"""``Outbox``: makes the parts of ``zzol_relay.outbox`` for one process, and decides when each of them runs."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from zzol_relay.app.following import Following
from zzol_relay.background.jobs import DailyJob, Job
from zzol_relay.core.delivery.shard_state import PublishedEntry
from zzol_relay.core.errors import BrokerUnavailableError
from zzol_relay.core.events import Event
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import LoopSucceeded, Observer
from zzol_relay.database.app.instances import InstanceStore
from zzol_relay.database.app.layouts import LayoutStore
from zzol_relay.database.consumers.dead_letters import DeadLetterQueue
from zzol_relay.database.leases import LeaseStore
from zzol_relay.database.operations.failures.failed_attempts import FailedAttempts
from zzol_relay.database.outbox.cleanup import CleanupStore
from zzol_relay.database.outbox.losses.repair import RepairStore
from zzol_relay.database.outbox.losses.reports import LossStore
from zzol_relay.database.outbox.losses.verification import VerificationStore
from zzol_relay.database.outbox.poller.claims import ClaimStore
from zzol_relay.database.outbox.poller.parking import ParkingStore
from zzol_relay.database.outbox.timeline.store import TimelineStore
from zzol_relay.database.outbox.writer import OutboxWriter
from zzol_relay.database.servers.connection import Database
from zzol_relay.database.servers.errors import log_failure
from zzol_relay.operations.process_health import LivenessTracker
from zzol_relay.outbox.after_commit import AfterCommit
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.outbox.cleanup import Cleanup, recover_claims, rewind
from zzol_relay.outbox.delivery import Delivery
from zzol_relay.outbox.holds import Holds
from zzol_relay.outbox.losses.gaps import Gaps
from zzol_relay.outbox.losses.loss_check import LossCheck
from zzol_relay.outbox.losses.repair import Repair
from zzol_relay.outbox.poller import Poller
from zzol_relay.outbox.poller_lease import PollerLease
from zzol_relay.outbox.recorder import Recorder
from zzol_relay.outbox.scheduled_events import ScheduledEvents
from zzol_relay.outbox.timeline.detector import SetbackDetector
from zzol_relay.outbox.timeline.other_prefixes import OtherPrefixes
from zzol_relay.outbox.timeline.refusals import Refusals
from zzol_relay.outbox.timeline.stand_in import StandIn
from zzol_relay.outbox.waker import Waker
from zzol_relay.settings import Settings
from zzol_relay.streams.layouts import KnownLayouts
from zzol_relay.streams.outbox.verification import Verifier
from zzol_relay.streams.servers.cluster import Servers

__all__ = ["Outbox"]

_log = get_logger("zzol_relay")


class Outbox:
    """Records events and publishes them after their commit. A ``worker`` also polls, repairs and cleans up.

    The process runs its ``jobs``. ``wake_job`` runs one of them now, and ``is_running`` is true from start to stop.
    """

    def __init__(
        self,
        database: Database,
        redis: Servers,
        settings: Settings,
        streams: KnownLayouts,
        following: Following,
        complete: Callable[[Event], Event],
        observe: Observer,
        liveness: LivenessTracker,
        *,
        process_id: bytes,
        worker: bool,
        wake_job: Callable[[str], None],
        is_running: Callable[[], bool],
    ) -> None:
        self._database = database
        self._settings = settings
        self._following = following
        self._observe = observe
        self._liveness = liveness
        self._worker = worker
        self._hybrid = settings.mode == "hybrid"
        self._wake_job = wake_job
        self._is_running = is_running
        publisher = following.publisher
        pauses = following.pauses
        leases = LeaseStore(database)
        verifier = Verifier(redis)

        # What both ways to Redis share.
        claims = self.claims = ClaimStore(database, settings, process_id, streams.corrected)
        circuit = self.circuit = CircuitBreaker(
            self._test_write,
            base=settings.reconnect_delay,
            cap=settings.reconnect_delay_max,
            observe=observe,
            on_close=self.wake,
        )
        gaps = Gaps(database=database, verifier=verifier, settings=settings, on_missing=self._suspect)
        refusals = Refusals(on_new=lambda: wake_job("loss-check"))
        prefixes = OtherPrefixes(redis, settings.key_prefix, lambda: following.databases.used)
        delivery = Delivery(
            publisher=publisher,
            circuit=circuit,
            claims=claims,
            gaps=gaps,
            refusals=refusals,
            prefixes=prefixes,
            observe=observe,
        )
        self.holds = Holds(
            parking=ParkingStore(database),
            claims=claims,
            publisher=publisher,
            pauses=pauses,
            settings=settings,
            observe=observe,
        )

        # The way of a commit.
        self.after_commit = AfterCommit(
            delivery=delivery,
            token=process_id,
            claims=claims,
            publisher=publisher,
            circuit=circuit,
            holds=self.holds,
            layouts=streams,
            settings=settings,
            observe=observe,
            wake_poller=self.wake,
        )
        self.recorder = Recorder(
            database=database,
            writer=OutboxWriter(
                database.tables, process_id, settings.poller_delay if self._hybrid else 0.0, settings.max_payload_bytes
            ),
            streams=streams,
            settings=settings,
            epoch=publisher.epoch,
            after_commit=self.after_commit if self._hybrid else None,
            observe=observe,
            complete=complete,
        )

        # Notices what Redis has lost, and gives it to the poller again.
        repairs = RepairStore(database)
        instances = InstanceStore(database)
        timeline = TimelineStore(database, settings)
        self.loss_check = LossCheck(
            store=VerificationStore(database),
            layouts=LayoutStore(database),
            losses=LossStore(database, settings),
            verifier=verifier,
            prefixes=prefixes,
            make_repair=lambda: Repair(
                store=repairs,
                verifier=verifier,
                instances=instances,
                timeline=timeline,
                settings=settings,
                on_pending=self.resume,
            ),
            report_loss=publisher.report_loss,
            on_epoch=self._follow_epochs,
        )

        # Notices that the database has gone back.
        self.detector = SetbackDetector(
            database=database,
            redis=redis,
            settings=settings,
            refusals=refusals,
            process=process_id.hex(),
            used=lambda: following.databases.used,
            is_current=following.current_redis.is_current,
            on_setback=self._after_setback,
        )
        self.stand_in = StandIn(
            database, redis, settings, process=process_id.hex(), used=lambda: following.databases.used
        )

        # The way of all other events.
        self.poller = Poller(
            claims=claims,
            delivery=delivery,
            publisher=publisher,
            circuit=circuit,
            pauses=pauses,
            read_pauses=following.refresh,
            holds=self.holds,
            settings=settings,
            observe=observe,
            on_marked=self.loss_check.note_batch,
        )
        self.poller_lease = PollerLease(
            leases=leases,
            claims=claims,
            circuit=circuit,
            settings=settings,
            holder=process_id,
            observe=observe,
            on_start=self._begin_polling,
            on_clock=lambda: wake_job("recovery"),
        )
        self.waker = Waker(
            database=database,
            holds=self.holds,
            settings=settings,
            observe=observe,
            lease=self.poller_lease,
            wake=wake_job,
            on_rows=claims.expect_rows,
        )
        self.scheduled = ScheduledEvents(
            database=database,
            streams=streams,
            settings=settings,
            observe=observe,
            lease=self.poller_lease,
            circuit=circuit,
            wake=wake_job,
        )

        # What happens to events after they were published.
        self.cleanup = Cleanup(
            store=CleanupStore(database, settings),
            leases=leases,
            dead=DeadLetterQueue(database, settings),
            settings=settings,
            holder=process_id,
            observe=observe,
        )

    # What the process runs and supervises

    def jobs(self) -> list[Job | DailyJob]:
        settings = self._settings
        if not self._worker:
            return []
        return [
            Job("poller-lease", self._keep_poller_lease, settings.poller_lease / 4),
            Job("poller", self._poll, settings.poll_interval),
            Job("loss-check", self._check_for_losses, 2 * settings.poll_interval),
            Job("parking", self._park, settings.poll_interval),
            *self.scheduled.jobs,
            Job("recovery", self._rewind_and_recover, settings.recovery_interval, is_housekeeping=True),
            Job("retries", self._end_finished_retries, settings.recovery_interval, is_housekeeping=True),
            DailyJob("cleanup", lambda: self._clean_up(12 * 3600.0), settings.cleanup_at, settings.cleanup_timezone),
            # Cleans up if the daily cleanup did not run, for example because no process was up at that time.
            Job("overdue-cleanup", lambda: self._clean_up(25 * 3600.0), 3600.0, is_housekeeping=True),
        ]

    def own_loops(self) -> dict[str, float]:
        """The loops that are not ``jobs``, and the seconds between two of their reports."""
        interval = self._settings.heartbeat_interval
        loops = dict.fromkeys(("dispatcher", "settler") if self._hybrid else (), interval)
        if self._worker:
            loops |= dict.fromkeys(self.waker.loops, interval + self._settings.wake_interval)
        return loops

    def problems(self) -> list[str]:
        """Why this process cannot deliver some events or all."""
        return [
            *([f"Redis is unavailable: {self.circuit.reason}"] if self.circuit.is_broken else ()),
            *(f"Redis refuses writes to {key}: {error}" for key, error in list(self.holds.broken.items())[:5]),
            *self.poller_lease.problems,
        ]

    # Starting and stopping, in this order. Deadlines are times of ``time.monotonic()``.

    def connect(self) -> None:
        """Read what publishing has to know. It may wait for the servers, but does not raise if they are away."""
        self._following.databases.is_member = True
        try:
            self._following.learn()
            if self._following.databases.used:
                self._following.settle_redis()
        except BrokerUnavailableError as error:
            self.circuit.open(str(error))
        except Exception as error:
            log_failure(_log, "could not find out which Redis the deployment uses", error)

    def start(self) -> None:
        if self._hybrid:
            self.after_commit.start()
        if self._worker:
            self.waker.start()

    def interrupt(self) -> None:
        """Let long rounds end after their current batch."""
        for part in (self.poller, self.scheduled, self.cleanup):
            part.stop()

    def flush(self, deadline: float) -> None:
        """Publish the events that were committed."""
        if self._hybrid:
            self.after_commit.stop(deadline)

    def stop(self, database_deadline: float, redis_deadline: float) -> None:
        """End the remaining threads: those that ask the database, and the one that asks Redis."""
        self.waker.stop(max(0.0, database_deadline - time.monotonic()))
        self.circuit.stop(max(0.0, redis_deadline - time.monotonic()))

    # Single steps

    def run_once(self) -> int:
        """See ``Relay.run_once``."""
        self._following.databases.is_member = True
        self._following.refresh()
        self._following.declarations.declare()
        if not self.circuit.is_broken:
            self._following.settle_redis(always=True)
        # Nobody has watched since the last call, so the database may have gone back without a trace but the entries.
        is_watched = self.circuit.check() and self.detector.run_once(scan=True)
        if is_watched:
            self.loss_check.run_once(at_once=True)
        self.scheduled.run_once(always=True)
        self.claims.search_from_start()
        published = self.poller.run_once()
        if is_watched and published:
            # As in a worker that runs all the time. The next call need not scan these entries.
            self.detector.run_once()
        return published

    def recover(self) -> int:
        """See ``Relay.recover``."""
        return recover_claims(self.claims, self._settings, self._observe)

    def wake(self) -> None:
        """Poll now, or ask for the lease if this process does not have it."""
        self._wake_job("poller" if self.poller_lease.held else "poller-lease")

    def resume(self) -> None:
        """Rows that the poller has passed over may be due again."""
        self.claims.search_from_start()
        self.wake()

    # The jobs

    def _keep_poller_lease(self) -> None:
        # A poller that hangs must not keep those of other processes waiting.
        if self._liveness.ages().get("poller", 0.0) > self._settings.poll_interval + self._settings.claim_lease:
            self.poller_lease.release()
        else:
            self.poller_lease.run_once()

    def _poll(self) -> None:
        if self.poller_lease.held:
            with self.poller_lease.attempt("poller"):
                published = self.poller.run_once(lambda: self.poller_lease.held)
            self.waker.note_poll(published)
        else:
            self.poller.stand_by()

    def _check_for_losses(self) -> None:
        def may_continue() -> bool:
            # A long search does not hang.
            self._observe(LoopSucceeded("loss-check", 0.0))
            return self._is_running() and self.poller_lease.held and not self.circuit.is_open

        if not self.poller_lease.held:
            self.detector.stand_by()
            return
        with self.poller_lease.attempt("loss-check"):
            if self.detector.run_once(may_continue):
                self.loss_check.run_once(may_continue)

    def _park(self) -> None:
        self.holds.park(lambda: self._is_running() and self.poller_lease.held)

    def _rewind_and_recover(self) -> None:
        went_back = self.poller_lease.clock_went_back
        self.poller_lease.clock_went_back = False
        try:
            rewind(self.claims, self._observe, clock_went_back=went_back)
        except Exception:
            self.poller_lease.clock_went_back |= went_back
            raise
        self.recover()

    def _end_finished_retries(self) -> None:
        if self.poller_lease.held:
            FailedAttempts(self._database).end_finished()

    def _clean_up(self, not_within: float) -> None:
        def may_continue() -> bool:
            return self._is_running() and not self.circuit.is_open

        with self._liveness.watching("cleanup", self._settings.liveness_grace):
            # After a long time without a worker, rows may be old and not yet looked up in Redis.
            if not self.circuit.is_open and self.detector.run_once(may_continue):
                self.loss_check.run_once(may_continue)
            self.cleanup.run_once(not_within=not_within)

    # What the parts call

    def _begin_polling(self) -> None:
        self._wake_job("loss-check")
        self.wake()

    def _suspect(self, row: PublishedEntry) -> None:
        self.loss_check.suspect(row)
        self._wake_job("loss-check")

    def _after_setback(self) -> None:
        self._following.refresh()
        self._follow_epochs()
        self.resume()

    def _follow_epochs(self) -> None:
        with suppress(BrokerUnavailableError):
            self._following.publisher.learn()

    def _test_write(self) -> None:
        if "OOM" in self.circuit.reason:
            self._wake_job("trim")
        self._following.publisher.test_write()
        # Before anything is sent: Redis may have lost data in the meantime.
        self._following.learn()

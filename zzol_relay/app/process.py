"""What a relay runs in a process: its parts and background jobs, and how they start, stop and survive a fork."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
import uuid
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Literal, Self

from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.app.consumers import Consumers
from zzol_relay.app.following import Following
from zzol_relay.app.forks import notice_fork, reset_after_fork, reset_if_patched
from zzol_relay.app.heartbeat import heartbeat
from zzol_relay.app.realtime import RealTime
from zzol_relay.background.jobs import DailyJob, Job, Scheduler
from zzol_relay.core.errors import BrokerUnavailableError, ConfigurationError, SchemaError
from zzol_relay.core.event_defaults import complete
from zzol_relay.core.log import get_logger
from zzol_relay.core.observers import Counters, Observers
from zzol_relay.core.shard_state import PublishedEntry
from zzol_relay.core.telemetry import LoopSucceeded, Observer
from zzol_relay.database.app.instances import InstanceStore
from zzol_relay.database.app.layouts import LayoutStore
from zzol_relay.database.consumers.dead_letters import DeadLetterQueue
from zzol_relay.database.leases import LeaseStore
from zzol_relay.database.operations.failures.failed_attempts import FailedAttempts
from zzol_relay.database.operations.statistics import StatisticsStore
from zzol_relay.database.outbox.cleanup import CleanupStore
from zzol_relay.database.outbox.losses.repair import RepairStore
from zzol_relay.database.outbox.losses.reports import LossStore
from zzol_relay.database.outbox.losses.restores import RestoreStore
from zzol_relay.database.outbox.losses.verification import VerificationStore
from zzol_relay.database.outbox.poller.claims import ClaimStore
from zzol_relay.database.outbox.poller.parking import ParkingStore
from zzol_relay.database.outbox.writer import OutboxWriter
from zzol_relay.database.servers.connection import Database
from zzol_relay.database.servers.errors import log_failure
from zzol_relay.operations.neighbours import Neighbours
from zzol_relay.operations.operator import DashboardTools, Operator, OperatorTools
from zzol_relay.operations.process_health import Health, HealthMonitor
from zzol_relay.outbox.after_commit import AfterCommit
from zzol_relay.outbox.circuit_breaker import CircuitBreaker
from zzol_relay.outbox.cleanup import Cleanup, recover_claims, rewind
from zzol_relay.outbox.delivery import Delivery
from zzol_relay.outbox.gaps import Gaps
from zzol_relay.outbox.holds import Holds
from zzol_relay.outbox.loss_check import LossCheck
from zzol_relay.outbox.poller import Poller
from zzol_relay.outbox.poller_lease import PollerLease
from zzol_relay.outbox.recorder import Recorder
from zzol_relay.outbox.repair import Repair
from zzol_relay.outbox.restore_check import RestoreCheck
from zzol_relay.outbox.scheduled_events import ScheduledEvents
from zzol_relay.outbox.waker import Waker
from zzol_relay.settings import Settings, Stream, by_name
from zzol_relay.streams.app.trim_when_full import trim_when_full
from zzol_relay.streams.layouts import KnownLayouts
from zzol_relay.streams.outbox.database_marks import DatabaseMarks
from zzol_relay.streams.outbox.verification import Verifier
from zzol_relay.streams.servers.cluster import Servers
from zzol_relay.tracing import traced
from zzol_relay.version import __version__

__all__ = ["RelayProcess"]

_log = get_logger("zzol_relay")

_SIGN_OFF = 0.5
"""Seconds at the end of a shutdown that are reserved for signing off from ``relay_instance``."""

_connections_of_parents: list[object] = []


class RelayProcess:
    """The base of ``Relay``: everything that runs. ``Relay`` adds what applications call."""

    def __init__(
        self,
        engine: Engine | AsyncEngine | str,
        streams: Iterable[Stream] = (),
        *,
        settings: Settings | None = None,
        observers: Iterable[Observer] = (),
        worker: bool = True,
        name: str | None = None,
        **options: Any,
    ) -> None:
        if settings is not None and options:
            raise ConfigurationError("give settings or single options, not both")
        self.settings = settings or Settings.load(**options)
        self._engine = engine
        self._runs_poller = worker
        self._streams = KnownLayouts(self.settings.key_prefix, by_name(streams))
        self._role = "worker" if worker and not self._streams else "app+worker" if worker else "app"
        self._given_name = name
        self._counters = Counters()
        self._observers = Observers((self._counters, *observers))
        self._state_lock = threading.Lock()
        self._state: Literal["new", "started", "stopped"] = "new"
        self._operator = Operator(
            lambda: DashboardTools(engine, self.settings, self._publisher, self.wake), self.settings
        )
        self._build()
        reset_after_fork(self)

    # Making the parts

    def _build(self) -> None:
        """Make all parts. Runs once more in a forked child."""
        settings, observe = self.settings, self._observers
        self.name = self._given_name or f"{socket.gethostname()}:{os.getpid()}"
        self._id = uuid.uuid4().bytes
        self._complete = traced(complete) if settings.tracing else complete
        self._database = Database(self._engine, settings, observe)
        self._claims = ClaimStore(self._database, settings, self._id, self._streams.corrected)
        self._instances = InstanceStore(self._database)
        self._leases = LeaseStore(self._database)
        # For background jobs. The publisher's connections run a script on each shard before they can be used.
        self._redis = Servers(settings.redis_url, timeout=settings.redis_timeout)
        self._following = Following(
            self._database, self._redis, settings, self._streams, observe,
            on_resume=self._resume, on_change=lambda: self._wake("heartbeat"),
        )  # fmt: skip
        self._pauses, self._publisher = self._following.pauses, self._following.publisher
        self._build_publishing()
        self._cleanup = Cleanup(
            CleanupStore(self._database, settings),
            self._leases,
            DeadLetterQueue(self._database, settings),
            settings,
            self._id,
            observe,
        )
        self._neighbours = Neighbours(self._database, self._redis, settings)
        self._build_jobs()
        tools = OperatorTools(self._database, self._publisher, settings, self.wake, observe)
        self.dead_letters, self.consumer_dead_letters = tools.dead_letters, tools.consumer_dead_letters
        self.events, self.republish = tools.events, tools.republish
        self.retries, self.pauses, self.clients = tools.retries, tools.pauses, tools.clients
        self._consumers = Consumers(
            self._engine, self._database, settings, observe, self._health.liveness, self._pauses, self._streams
        )
        self._realtime = RealTime(
            settings, self._streams, self._complete, self._pauses, observe, self._database, self._following.declare
        )

    def _build_publishing(self) -> None:
        settings, observe = self.settings, self._observers
        self._circuit = CircuitBreaker(
            self._test_write,
            base=settings.reconnect_delay,
            cap=settings.reconnect_delay_max,
            observe=observe,
            on_close=self.wake,
        )
        verifier, repairs = Verifier(self._redis), RepairStore(self._database)
        self._loss_check = LossCheck(
            VerificationStore(self._database),
            LayoutStore(self._database),
            LossStore(self._database, settings),
            verifier,
            settings.key_prefix,
            lambda: Repair(repairs, verifier, self._instances, settings, self._resume),
            self._publisher.report_loss,
            self._follow_epochs,
        )
        self._restore_check = RestoreCheck(
            RestoreStore(self._database, settings), DatabaseMarks(self._redis, settings.key_prefix)
        )
        gaps = Gaps(self._database, verifier, settings, self._suspect)
        delivery = Delivery(self._publisher, self._circuit, self._claims, gaps, observe)
        self._after_commit = AfterCommit(
            delivery, self._id, self._claims, self._publisher, self._circuit, self._pauses, self._streams,
            settings, observe, self.wake,
        )  # fmt: skip
        self._holds = Holds(
            ParkingStore(self._database), self._claims, self._publisher, self._pauses, settings, observe
        )
        self._poller = Poller(
            self._claims, delivery, self._publisher, self._circuit, self._pauses, self._holds, settings, observe
        )
        self._poller_lease = PollerLease(
            self._leases,
            self._claims,
            self._circuit,
            settings,
            self._id,
            observe,
            self._begin_polling,
            lambda: self._wake("recovery"),
        )
        self._scheduled = ScheduledEvents(
            self._database, self._streams, settings, observe, self._poller_lease, self._circuit, self._wake
        )
        hybrid = settings.mode == "hybrid"
        self._recorder = Recorder(
            self._database,
            OutboxWriter(self._database.tables, self._id, settings.poller_delay if hybrid else 0.0),
            self._streams,
            settings,
            self._publisher.epoch,
            self._after_commit if hybrid else None,
            observe,
            self._complete,
        )

    def _build_jobs(self) -> None:
        """The background jobs of this process. Without ``worker=False``, it also publishes, recovers and cleans up."""
        settings = self.settings
        jobs: list[Job | DailyJob] = [
            Job("heartbeat", self._heartbeat, settings.heartbeat_interval),
            Job("pauses", self._read_pauses, settings.heartbeat_interval / 5),
            Job("trim", self._trim, settings.heartbeat_interval),
        ]
        if self._runs_poller:
            jobs += [
                Job("poller-lease", self._keep_poller_lease, settings.poller_lease / 4),
                Job("poller", self._poll, settings.poll_interval),
                Job("loss-check", self._check_for_losses, 2 * settings.poll_interval),
                Job("parking", self._park, settings.poll_interval),
                *self._scheduled.jobs,
                Job("recovery", self._recover, settings.recovery_interval),
                Job("retries", self._end_finished_retries, settings.recovery_interval),
                DailyJob(
                    "cleanup", lambda: self._clean_up(12 * 3600.0), settings.cleanup_at, settings.cleanup_timezone
                ),
                # Cleans up if the daily cleanup did not run, for example because no process was up at that time.
                Job("overdue-cleanup", lambda: self._clean_up(25 * 3600.0), 3600.0),
            ]
        self._scheduler = Scheduler(jobs, self._observers)
        intervals = {job.name: job.interval for job in jobs if isinstance(job, Job)}
        if settings.mode == "hybrid":
            intervals |= dict.fromkeys(("dispatcher", "settler"), settings.heartbeat_interval)
        self._waker = Waker(self._database, self._pauses, settings, self._observers, self._poller_lease, self._wake)
        if self._runs_poller:
            intervals |= dict.fromkeys(self._waker.loops, settings.heartbeat_interval + settings.wake_interval)
        allowances = {loop: interval + settings.liveness_grace for loop, interval in intervals.items()}
        self._health = HealthMonitor(self._database, self._leases, self._id, allowances)
        self._observers.add(self._health.liveness)

    # Starting and stopping

    def start(self) -> Self:
        """Start the background threads. Raises ``ConfigurationError`` if the relay was started before."""
        self._begin()
        try:
            self._start_threads()
            if self._state == "started":
                self._consumers.start_thread()
        except BaseException:
            self.stop()
            raise
        return self

    async def __aenter__(self) -> Self:
        self._begin()
        try:
            await asyncio.to_thread(self._start_threads)
            await self._consumers.start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        deadline = time.monotonic() + self.settings.shutdown_timeout
        await self._consumers.stop(self._consumer_deadline(deadline))
        await self._realtime.close(self._consumer_deadline(deadline))
        await asyncio.to_thread(self._stop, deadline)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def _begin(self) -> None:
        notice_fork()
        if self._state == "new":
            reset_if_patched(self)
        with self._state_lock:
            if self._state != "new":
                raise ConfigurationError(f"this relay is {self._state}; make a new Relay to start again")
            self._state = "started"

    def _start_threads(self) -> None:
        try:
            self._learn_epochs()
        except BrokerUnavailableError as error:
            self._circuit.open(str(error))
        with self._state_lock:
            # stop() may have been called while a server did not answer.
            if self._state != "started":
                return
            if self.settings.mode == "hybrid":
                self._after_commit.start()
            self._health.liveness.start()
            self._scheduler.start()
            if self._runs_poller:
                self._waker.start()
        _log.info("relay started", extra={"relay": self.name, "role": self._role, "version": __version__})

    def stop(self) -> None:
        """Stop within ``shutdown_timeout``. You can call it twice.

        Committed events are published first. What does not succeed in time is left to other processes, or to the next
        start.
        """
        self._stop(time.monotonic() + self.settings.shutdown_timeout)

    def _consumer_deadline(self, deadline: float) -> float:
        """Consumers stop earlier, so that the events that they record can still be published."""
        return deadline - self.settings.shutdown_timeout / 4

    def _stop(self, deadline: float) -> None:
        notice_fork()
        self._consumers.stop_thread(self._consumer_deadline(deadline))
        with self._state_lock:
            if self._state == "stopped":
                return
            started, self._state = self._state == "started", "stopped"
        for part in (self._poller, self._scheduled, self._cleanup):
            part.stop()
        if started:
            if self.settings.mode == "hybrid":
                self._after_commit.stop(deadline)
            self._scheduler.stop(max(0.0, deadline - _SIGN_OFF - time.monotonic()))
            self._waker.stop(max(0.0, deadline - _SIGN_OFF - time.monotonic()))
            self._circuit.stop(max(0.0, deadline - time.monotonic()))
            # On its own thread, because a database that hangs would hold it up for database_timeout.
            leaving = threading.Thread(target=self._sign_off, name="zzol-relay-sign-off", daemon=True)
            leaving.start()
            leaving.join(max(_SIGN_OFF, deadline - time.monotonic()))
            if leaving.is_alive():
                _log.warning("could not sign off from relay_instance in time", extra={"relay": self.name})
        self._publisher.close()
        self._redis.close()
        self._realtime.direct_sync.close()
        self._operator.close()
        self._database.dispose()
        _log.info("relay stopped", extra={"relay": self.name})

    def _sign_off(self) -> None:
        try:
            self._poller_lease.release()
            self._instances.leave(self._id)
            self._health.leave()
        except Exception as error:
            log_failure(_log, "could not sign off from relay_instance", error)

    def after_fork(self) -> None:
        """Reset the relay in a forked child. Python calls this by itself.

        The child's relay is not started. Call ``start()`` there; until then, other processes publish its events. Also
        call ``engine.dispose(close=False)`` on your own engine.
        """
        # The child shares the event loop's epoll descriptor. If it closed these connections, the parent would get no
        # more events of its own connections. So keep them, unused.
        _connections_of_parents.append(self._realtime.of_event_loop())
        if self._state == "stopped":
            return
        was_started = self._state == "started"
        self._state = "new"
        self._state_lock = threading.Lock()
        for observer in (self._counters, self._health.liveness):
            self._observers.remove(observer)
        self._counters = Counters()
        self._observers.add(self._counters)
        self._database.abandon()
        declared = self._consumers.declared
        # Without the watchers of the parent.
        shards, self._streams = self._streams.shards(), KnownLayouts(self.settings.key_prefix, self._streams.declared)
        self._streams.follow(shards)
        self._build()
        self._consumers.declared = declared
        if was_started:
            _log.info("forked; the relay is not started in this process", extra={"relay": self.name})

    # Running single steps

    def run_once(self) -> int:
        """Publish all events that are due, on this thread. Returns how many. Works without ``start()``."""
        self._following.refresh()
        self._following.declare()
        if self._circuit.check():
            self._restore_check.run_once()
            self._loss_check.run_once(at_once=True)
        self._scheduled.run_once(always=True)
        self._claims.search_from_start()
        return self._poller.run_once()

    def recover(self) -> int:
        """Take the events of dead processes back now. Returns how many."""
        return recover_claims(self._claims, self.settings, self._observers)

    def cleanup(self) -> int | None:
        """Delete old rows now. Returns how many, or None if another process is cleaning up."""
        return self._cleanup.run_once(not_within=0.0)

    def wake(self) -> None:
        """Run the poller now on its own thread, if this is the process that polls."""
        self._wake("poller" if self._poller_lease.held else "poller-lease")

    def _wake(self, job: str) -> None:
        if self._state == "started":
            self._scheduler.wake(job)

    def ping_redis(self) -> None:
        """Raise ``BrokerUnavailableError`` if Redis does not accept events."""
        self._publisher.test_write()

    def beat(self) -> None:
        """Report the state of this process to the table ``relay_instance``."""
        counters = heartbeat(
            self.health(),
            self._counters,
            self._streams,
            self._consumers,
            self._realtime,
            self._holds.broken,
            self.settings,
            self._following.changing(),
        )
        self._instances.beat(self._id, self.name, __version__, self._role, self.circuit, counters)

    # The state of this process

    def health(self) -> Health:
        """Whether this process is live and ready. Fast, because it asks neither the database nor Redis."""
        notice_fork()
        problems = [
            *([f"Redis is unavailable: {self._circuit.reason}"] if self._circuit.is_open else ()),
            *(f"Redis refuses writes to {key}: {error}" for key, error in list(self._holds.broken.items())[:5]),
            *self._poller_lease.problems,
        ]
        return self._health.health(self._state, problems, only_delivers=self._role == "worker")

    @property
    def circuit(self) -> str:
        """``open`` while Redis is unavailable for this process, else ``closed``."""
        return "open" if self._circuit.is_open else "closed"

    @property
    def counters(self) -> dict[str, int]:
        """What this process has counted since it began."""
        return self._counters.counts()

    # Background work

    def _keep_poller_lease(self) -> None:
        # A poller that hangs must not keep those of other processes waiting.
        if self.health().loops.get("poller", 0.0) > self.settings.poll_interval + self.settings.claim_lease:
            self._poller_lease.release()
        else:
            self._poller_lease.run_once()

    def _poll(self) -> None:
        if self._poller_lease.held:
            with self._poller_lease.attempt("poller"):
                self._poller.run_once(lambda: self._poller_lease.held)
        else:
            self._poller.stand_by()

    def _begin_polling(self) -> None:
        self._wake("loss-check")
        self.wake()

    def _check_for_losses(self) -> None:
        def may_continue() -> bool:
            # A long search does not hang.
            self._observers(LoopSucceeded("loss-check", 0.0))
            return self._state == "started" and self._poller_lease.held and not self._circuit.is_open

        if self._poller_lease.held:
            with self._poller_lease.attempt("loss-check"):
                self._restore_check.run_once()
                self._loss_check.run_once(may_continue)

    def _suspect(self, row: PublishedEntry) -> None:
        self._loss_check.suspect(row)
        self._wake("loss-check")

    def _follow_epochs(self) -> None:
        with suppress(BrokerUnavailableError):
            self._publisher.learn()

    def _park(self) -> None:
        self._holds.park(lambda: self._state == "started" and self._poller_lease.held)

    def _recover(self) -> None:
        went_back, self._poller_lease.clock_went_back = self._poller_lease.clock_went_back, False
        try:
            rewind(self._claims, self._observers, clock_went_back=went_back)
        except Exception:
            self._poller_lease.clock_went_back |= went_back
            raise
        self.recover()

    def _trim(self) -> None:
        def shards() -> list[str]:
            keys = [key for name in self._streams for key in self._streams.keys_of(name)]
            # Direct events need no database.
            with suppress(SQLAlchemyError, SchemaError):
                keys += StatisticsStore(self._database).stream_keys()
            return keys

        trim_when_full(self._redis, shards)

    def _read_pauses(self) -> None:
        try:
            if self._health.schema_fits():
                self._following.refresh()
        finally:
            if not self._circuit.is_open:
                self._following.follow_notes()
                self._following.write_notes()

    def _resume(self) -> None:
        self._claims.search_from_start()
        self.wake()

    def _end_finished_retries(self) -> None:
        if self._poller_lease.held:
            FailedAttempts(self._database).end_finished()

    def _heartbeat(self) -> None:
        # No error if the tables are missing, so that the relay is ready soon after the migration.
        if self._health.schema_fits():
            self.beat()
            self._following.declare()
            if not self._circuit.is_open:
                self._neighbours.announce(
                    self._id, {*self._streams, *(each.stream.name for each in self._consumers.declared.values())}
                )

    def _clean_up(self, not_within: float) -> None:
        with self._health.liveness.watching("cleanup", self.settings.liveness_grace):
            # After a long time without a worker, rows may be old and not yet looked up in Redis.
            if not self._circuit.is_open:
                self._loss_check.run_once(lambda: self._state == "started")
            self._cleanup.run_once(not_within=not_within)

    def _learn_epochs(self) -> None:
        self._following.learn()

    def _test_write(self) -> None:
        if "OOM" in self._circuit.reason:
            self._wake("trim")
        self._publisher.test_write()
        # Before anything is sent: Redis may have lost data in the meantime.
        self._learn_epochs()

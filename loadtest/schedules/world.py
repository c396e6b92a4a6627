"""Run the steps of one schedule.

A *script* is a short-lived process, and a *trap* is a failpoint.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from loadtest.schedules import traps
from loadtest.schedules.backend import Backend
from loadtest.schedules.dead_letters import TYPES_AND_VERSIONS, FailingConsumer, operate, save_effect
from loadtest.schedules.ledger import Ledger, LedgerEvent
from loadtest.schedules.process import LOCK_TIMEOUT, SteppedProcess, Subscriber
from loadtest.schedules.servers import Servers
from loadtest.schedules.steps import (
    CONSUMER_LEASE_SECONDS,
    MAX_ATTEMPTS,
    Backup,
    Commit,
    Discard,
    Ending,
    Failover,
    Freeze,
    Handler,
    Kill,
    Latency,
    LoseReply,
    Record,
    RedisFault,
    Replay,
    Restore,
    Role,
    Round,
    Run,
    Schedule,
    Script,
    ScriptConfig,
    Start,
    Step,
    Stop,
    StopAll,
    Thaw,
    Wait,
)
from zzol_relay import Event, Settings, Stream
from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.redis.keys import ShardKeys, stream_keys

_ENDLESS_TIMEOUT_SECONDS = 1e6
"""Long enough that a pending request doesn't time out when the simulated clock jumps ahead."""
_SCRIPT = "script"
_SCRIPT_CONFIGS: dict[ScriptConfig, tuple[dict[str, Any], dict[str, Any]]] = {
    "the defaults": ({}, {}),
    "short retentions": ({"retention": "1s"}, {"retention": "10m"}),
    "endless retentions": ({"retention": 0, "groups": True}, {"retention": 1e9, "on_dead_letter": "block"}),
}
"""The stream options and settings that each kind of script declares."""


@dataclasses.dataclass
class _Transaction:
    session: Session
    events: list[LedgerEvent] = dataclasses.field(default_factory=list)
    locked: set[str] = dataclasses.field(default_factory=set)


class World:
    """The state of a running schedule: its processes, servers and ledger."""

    def __init__(self, servers: Servers, schedule: Schedule) -> None:
        self.servers = servers
        self.schedule = schedule
        self.ledger = Ledger()
        self.processes: dict[str, SteppedProcess] = {}
        self.subscribers: list[Subscriber] = []
        self.faults_ended_at = 0.0
        self.backend = Backend(servers.database, self.ledger)
        self._clock = servers.clock
        self._consumer = FailingConsumer(servers.database, self.ledger)
        self._transactions: dict[str, _Transaction] = {}
        self._keys = stream_keys("zzol", "room", schedule.shards)
        self._stream = Stream(
            name="room", shards=schedule.shards, retention=float(schedule.retention), groups=schedule.readers
        )

    def begin(self) -> None:
        """Set up the initial state that ``Schedule`` describes."""
        self.servers.database.empty()
        for redis in self.servers.redises:
            redis.empty()
        readers = [Start("R", "reader")] if self.schedule.readers else []
        self.play([Start("W", "worker"), Start("A", "app"), *readers, Record("A", "room:A"), Round(), Round()])
        self.play([Backup(), RedisFault(0, "is copied")])

    def play(self, steps: Sequence[Step]) -> None:
        for step in steps:
            self._do(step)
            self._clock.tick()
            if not isinstance(step, Record | Commit | Wait | Kill | Backup | Failover):
                self._scan_streams()

    def end_faults(self) -> None:
        """Heal all faults, stop the processes that do not use the final Redis, and start any missing role.

        The handler is fixed, and old readers are upgraded.
        """
        self._do(Handler("is fixed"))
        self._do(Latency(0))
        redis = self.schedule.ends_on
        self.faults_ended_at = self._clock.now()
        self.play([RedisFault(0, "is up"), RedisFault(1, "is up")])
        for name, process in list(self.processes.items()):
            self.play([Thaw(name), Commit(name)])
            if process.redis != redis:
                self._stop(name)
            elif process.role == "old reader":
                self.play([Start(name, "reader", redis)])
        needed: list[Role] = ["worker", "reader"] if self.schedule.readers else ["worker"]
        for role in needed:
            if all(process.role != role for process in self.processes.values()):
                self.play([Start(f"last {role}", role, redis)])

    def close(self) -> None:
        for name in list(self.processes):
            self._kill(name)

    def _do(self, step: Step) -> None:
        match step:
            case Record() | Commit() | Run() | Freeze() | LoseReply():
                process = self.processes.get(step.process)
                if process is not None and not process.is_frozen:
                    self._do_in_process(process, step)
            case Thaw(name) if name in self.processes:
                self.processes[name].thaw()
            case Round():
                self._clock.advance(1)
                for process in self.processes.values():
                    if not process.is_frozen:
                        process.run_due_jobs()
            case Wait(seconds):
                self._wait(seconds)
            case Start(name, role, redis):
                self._stop(name)
                self._start(name, role, redis)
            case Script():
                self._run_script(step)
            case Handler(what):
                self._consumer.is_broken = what == "breaks"
                self.backend.is_broken = what == "breaks"
            case Latency(seconds):
                self.backend.latency = seconds
            case Replay() | Discard():
                self._operate(step)
            case Kill(name):
                self._kill(name)
            case Stop(name):
                self._stop(name)
            case StopAll():
                self._stop_all()
            case RedisFault():
                self._break_redis(step)
            case Backup():
                self.servers.database.back_up()
                self.ledger.back_up(self._clock.now())
            case Failover():
                self._lose_commits(has_restarted=True)
            case Restore():
                self._stop_all()
                self._lose_commits(has_restarted=False)

    def _do_in_process(self, process: SteppedProcess, step: Record | Commit | Run | Freeze | LoseReply) -> None:
        match step:
            case Record():
                self._record(process, step)
            case Commit(name):
                self._end_transaction(name, "commits")
            case Run(_, job):
                process.run(job)
            case Freeze(_, job, request):
                process.freeze(job, request)
            case LoseReply(_, job, request):
                with traps.armed(traps.LostReply(request)):
                    process.run(job)

    def _wait(self, seconds: int) -> None:
        self._clock.advance(seconds)
        if seconds >= CONSUMER_LEASE_SECONDS:
            self.ledger.lease_losses.append(self._clock.now())

    def _scan_streams(self) -> None:
        for redis in self.servers.redises:
            redis.scan(self._keys)
        for process in self.processes.values():
            if process.role == "old reader":
                for entry in self.servers.redises[process.redis].history:
                    self.ledger.events[entry.number].was_offered_to_old_reader = True

    def _record_check(self, redis: int, began: float) -> None:
        """Record a completed loss check. It covers only the entries that were in Redis for its whole duration."""
        self.ledger.checks.append(began)
        self._scan_streams()
        for entry in self.servers.redises[redis].history:
            if not entry.is_trimmed and entry.added_at < began:
                entry.checked_at.append(began)

    # Processes

    def _start(self, name: str, role: Role, redis: int) -> None:
        retention = float(self.schedule.retention_of_rows)
        settings = msgspec.structs.replace(self._settings(redis), **{**self.schedule.settings, "retention": retention})
        process = SteppedProcess(name, role, redis, self.servers, self._stream, settings)
        process.on_check = functools.partial(self._record_check, redis)
        process.on_cleanup = self.ledger.cleanups.append
        self.processes[name] = process
        if role in ("reader", "old reader"):
            self._declare_consumer(process)
            self.subscribers.append(Subscriber(started_after=len(self.ledger.events) - 1))
            process.start_reading(self.subscribers[-1])

    def _declare_consumer(self, process: SteppedProcess) -> None:
        policies = self.schedule.policies
        if policies is None:
            process.relay.consumer("effects", stream="room", on_replay="apply")(save_effect)
        elif self.schedule.webhook:
            self.backend.declare(process.relay, policies)
        else:
            self._consumer.declare(process.relay, process.role, policies, process.transaction_began_at)

    def _operate(self, step: Replay | Discard) -> None:
        awake = [process for process in self.processes.values() if not process.is_frozen]
        if awake:
            operate(awake[0].relay, step, self.servers.database, self.ledger)

    def _run_script(self, step: Script) -> None:
        awake = [process for process in self.processes.values() if not process.is_frozen]
        if not awake:
            return
        awake[0].run("heartbeat")
        of_stream, of_settings = _SCRIPT_CONFIGS[step.asks_for]
        stream = Stream(name="room", shards=self.schedule.shards, **of_stream)
        settings = msgspec.structs.replace(self._settings(step.redis), **of_settings)
        script = self.processes[_SCRIPT] = SteppedProcess(_SCRIPT, "app", step.redis, self.servers, stream, settings)
        script.on_cleanup = self.ledger.cleanups.append
        # Run another heartbeat so that the deployment notices the script while it is running.
        awake[-1].run("heartbeat")
        self.play([Record(_SCRIPT, "room:A"), Run(_SCRIPT, "send")])
        script.run("script's cleanup")
        self._stop(_SCRIPT)

    def _settings(self, redis: int) -> Settings:
        return Settings(
            redis_url=self.servers.redises[redis].url,
            redis_timeout=_ENDLESS_TIMEOUT_SECONDS,
            # Commits must not wait for publishing, which only happens in a later "send" step.
            commit_wait=0,
            # Use low limits, so that a few events fill several batches and a few failures create a dead letter.
            batch_rows=4,
            max_attempts=MAX_ATTEMPTS,
            consumer_lease=CONSUMER_LEASE_SECONDS,
            cleanup_share=1,
        )

    def _stop(self, name: str) -> None:
        self._end_transaction(name, "rolls back")
        if name in self.processes:
            self.processes.pop(name).stop()

    def _stop_all(self) -> None:
        for name in list(self.processes):
            self._stop(name)

    def _kill(self, name: str) -> None:
        self._end_transaction(name, "rolls back")
        if name in self.processes:
            self.processes.pop(name).kill()

    # The application

    def _record(self, process: SteppedProcess, step: Record) -> None:
        others = (each for name, each in self._transactions.items() if name != step.process)
        would_wait = any(step.channel in each.locked for each in others)
        if would_wait:
            return
        if step.process not in self._transactions:
            self._transactions[step.process] = _Transaction(Session(self.servers.database.engine))
        transaction = self._transactions[step.process]
        transaction.locked.add(step.channel)
        is_scheduled = step.way == "for 5 s later"
        events = [
            self.ledger.new(
                step.channel, is_scheduled=is_scheduled, has_poison=step.way == "with poison", kind=step.kind
            )
            for _ in range(step.count)
        ]
        savepoint = transaction.session.begin_nested() if "savepoint" in step.way else None
        try:
            self._write(process, transaction.session, events, now=step.ending == "leaves the transaction open")
        except DBAPIError as error:
            # A lock timeout is still possible: after a rollback to a savepoint, InnoDB holds gap locks for the
            # rolled-back rows until their transaction ends.
            if error_code(error) != LOCK_TIMEOUT:
                raise
            self._end_transaction(step.process, "rolls back")
            return
        if savepoint is not None and step.way == "in a savepoint that it rolls back":
            savepoint.rollback()
        else:
            transaction.events += events
            if savepoint is not None:
                savepoint.commit()
        self._end_transaction(step.process, step.ending)

    def _write(self, process: SteppedProcess, session: Session, recorded: Sequence[LedgerEvent], *, now: bool) -> None:
        """Record the events. With ``now``, insert their rows at once, so that later rows can be committed first."""
        at = datetime.fromtimestamp(self._clock.now(), UTC)
        type_, version = TYPES_AND_VERSIONS[recorded[0].kind]
        events = [Event(each.channel, type_, each.number, occurred_at=at, schema_version=version) for each in recorded]
        if recorded[0].is_scheduled:
            for each, event in zip(recorded, events, strict=True):
                each.due_at = at.timestamp() + 5
                process.relay.record(session, event, at=timedelta(seconds=5))
            return
        if now:
            written = [process.relay.record_now(session, event) for event in events]
        else:
            written = process.relay.record_all(session, events)
        if recorded[0].has_poison:
            # Store a list under the deduplication key, so that the publish script fails when reading it as a string.
            dedup_keys = [ShardKeys(key).seen(str(event.event_id)) for event in written for key in self._keys]
            for dedup_key in dedup_keys:
                self.servers.redises[process.redis].client.lpush(dedup_key, "poison")

    def _end_transaction(self, name: str, ending: Ending) -> None:
        if name not in self._transactions or ending == "leaves the transaction open":
            return
        transaction = self._transactions.pop(name)
        with transaction.session as session:
            if ending == "commits after the server has rolled back":
                # Simulate a deadlock: the server rolls back, but the application catches the error and commits.
                session.connection().exec_driver_sql("ROLLBACK")
            if ending != "rolls back":
                session.commit()
        if ending == "commits":
            self.ledger.commit(transaction.events)

    # Server faults

    def _break_redis(self, step: RedisFault) -> None:
        redis = self.servers.redises[step.redis]
        faults = {
            "is copied": redis.copy,
            "comes back as its copy": redis.come_back_as_copy,
            "comes back empty": redis.come_back_empty,
            "restarts": redis.restart,
            "goes down": redis.go_down,
            "is up": redis.come_up,
            "forgets scripts": redis.client.script_flush,
        }
        faults[step.what]()
        if step.what in ("comes back as its copy", "comes back empty", "restarts"):
            self.ledger.lease_losses.append(self._clock.now())

    def _lose_commits(self, *, has_restarted: bool) -> None:
        for name in list(self._transactions):
            self._end_transaction(name, "rolls back")
        before = self.servers.database.statuses()
        replaced = self.servers.database.replaced()
        self.servers.database.restore_backup()
        after = self.servers.database.statuses()
        self.ledger.restore_backup(self._clock.now(), before, after, has_restarted=has_restarted)
        for number in replaced - self.servers.database.replaced():
            self.ledger.events[number].replacements_undone_at.append(self._clock.now())
        if has_restarted:
            self.servers.database.restart()

"""Run a chaos test: inject the faults, wait for the backlog to drain, and verify the result.

Two marker files control the processes: ``GENTLE`` lowers the load, and ``CALM`` signals that the faults have ended.

See ``__init__.py`` for the terms.

A run has three phases:

1. Faults. Redis crashes, hangs, drops connections, loses its data and restarts from older backups. The database hangs
   for 5 s and is killed once. Producers, workers and hubs are killed and restarted. Their leases last 3 to 5 s instead
   of the usual 10 to 30, so processes often take over each other's work. This phase starts once a worker has checked
   every shard, because the relay can't automatically repair a shard that it has never checked.
2. Recovery. The faults stop, and the producers send at least 25% more events, continuing until enough can be verified
   (see ``accounts.py``). The test waits for the backlog to clear, giving up after 20 s without progress
   (``--patience``) or ten times that in total. It then restarts a hub, to check that the projection is rebuilt and
   clients resume.
3. Verdict. The command compares what was committed or sent with what each *reader* received. The readers are the
   consumer, webhook, tasks, subscription, projections and clients.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import redis
from sqlalchemy.exc import SQLAlchemyError

from loadtest.chaos.accounts import Account, Topic, coverage_gaps
from loadtest.chaos.evidence import collect, count_actions
from loadtest.chaos.facts import Evidence, Finding, Period, during, settled_at
from loadtest.chaos.operations import UNDONE, Operator
from loadtest.chaos.plan import (
    DEPLOYS,
    MISTAKES,
    SERVER_CHANGES,
    SETBACKS,
    SILENCES,
    UNDOING,
    Plan,
    operations,
    schedule,
)
from loadtest.chaos.rounds import Rounds
from loadtest.chaos.shared import CALM, DURABLE, GENTLE, ActionLog, streams
from loadtest.chaos.stack import Stack, stop_all
from loadtest.chaos.tasks import MAIL, PAYOUT
from loadtest.chaos.verdict import examine, verify
from loadtest.chaos.views import RedisScanner
from loadtest.harness.faults import FaultRunner
from zzol_relay import RelayError, Settings
from zzol_relay.loadtest.faults import Fault, Killable, Occurrence, Targets

__all__ = ["Outcome", "run", "settle"]

_MAX_WAIT_FACTOR = 10
"""The total wait is limited to this multiple of the idle timeout, even if there is still progress."""
_MIN_EVENTS_AFTER_FAULTS = 60
"""After the faults, the producers commit at least this many transactions, and publish as many direct events."""
_MARGIN = 0.05
"""Producers continue until each reader's verified share is this far above the minimum, since it may still drop."""
_MAX_POSTPONE_SECONDS = 150.0
"""The longest that a Redis data loss is postponed while the relay reconciles the first setback."""
_GROUPS = {"consumer": "chaos", "webhook": "chaos-webhook", MAIL: MAIL, PAYOUT: PAYOUT}
_UNREADABLE = (redis.RedisError, SQLAlchemyError, RelayError, OSError)


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run.

    - ``action_counts``: the number of producer and client actions of each kind.
    - ``restored``: the number of recorded events that Redis lost and the relay resent.
    - ``gone``: the number of direct events that Redis lost before every reader had received them.
    - ``undone``: the number of events that the database lost. ``listed`` is how many the relay lists as undone.
    - ``settled``: the seconds it took to publish and handle the backlog, or None if something got stuck.
    - ``accounts``: how many of the events in ``evidence`` were verified or excused.
    """

    began: float
    faults: Sequence[Occurrence]
    action_counts: Counter[str]
    committed: int
    entries: int
    handled: int
    restored: int
    gone: int
    undone: int
    listed: int
    settled: float | None
    findings: Sequence[Finding]
    accounts: Mapping[Topic, Account]
    evidence: Evidence


class _Faults(FaultRunner):
    """Injects faults.

    ``extra_faults`` maps additional fault kinds to their implementations. Kinds without "redis" in their name run one
    at a time.
    """

    def __init__(
        self,
        stack: Stack,
        faults: Sequence[Fault],
        extra_faults: Mapping[str, Callable[[float], None]],
        began: float,
        seed: int,
    ) -> None:
        # ``servers`` already includes the hubs. Listing them twice makes them more likely to be killed.
        targets = Targets(stack.redis, stack.database, [*stack.servers, *stack.hubs], stack.workers)
        super().__init__(targets, faults, began, seed, proxy=stack.proxy)
        self._stack = stack
        self._extra_faults = extra_faults

    def cancel(self) -> None:
        """Don't start any more faults."""
        self._stopping.set()

    def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the faults to finish."""
        deadline = time.monotonic() + seconds
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _run(
        self,
        fault: Fault,
        killed: Sequence[Killable],
        at: float,
        earlier: Sequence[threading.Event],
        over: threading.Event,
    ) -> None:
        deadline = time.monotonic() + _MAX_POSTPONE_SECONDS
        while self._stack.must_postpone(fault.kind) and time.monotonic() < deadline and not self._stopping.is_set():
            time.sleep(0.2)
        super()._run(fault, killed, at, earlier, over)

    def _do(self, fault: Fault, killed: Sequence[Killable]) -> None:
        if fault.kind in self._extra_faults:
            self._extra_faults[fault.kind](fault.seconds)
        else:
            # A move may have replaced the Redis server.
            self._targets = dataclasses.replace(self._targets, redis=self._stack.redis)
            super()._do(fault, killed)


class _WatchedFaults(_Faults):
    """Injects the plan's faults, scanning Redis just before each data loss."""

    def __init__(self, plan: Plan, stack: Stack, operator: Operator, scanner: RedisScanner, began: float) -> None:
        super().__init__(stack, schedule(plan), stack.faults, began, plan.seed)
        self._plan = plan
        self._operator = operator
        self._scanner = scanner

    def _do(self, fault: Fault, killed: Sequence[Killable]) -> None:
        if self._plan.loses_entries(fault.kind):
            self._scanner.scan()
            self._scanner.scan_newest()
            # Exclude the scan from the fault's period, so that anomalies during the scan aren't excused.
            occurrence = next(one for one in self.occurrences if one.fault is fault)
            occurrence.began = time.time()
        super()._do(fault, killed)

    def _after(self, occurrence: Occurrence) -> None:
        if occurrence.fault.kind in UNDOING and "pauses" not in self._plan.without:
            self._operator.resume_consumer_again()


def run(plan: Plan, directory: Path, progress: Callable[[str], None] = lambda text: None) -> Outcome:
    """Run the plan, writing logs to ``directory``. Raise ``EmbeddedServiceError`` if a server can't be started."""
    progress("starting")
    # Keep the load low during startup, when Redis isn't being scanned yet. Otherwise the readers would still have a
    # backlog at the first data loss, and few of those events could be verified.
    (directory / GENTLE).touch()
    with Stack(plan, directory) as stack:
        log = ActionLog(directory / "operator.log")
        operator = Operator(Settings.load(stack.environment), streams(plan.activities), log, plan.seed)
        stack.on_move = operator.move_to
        began = time.time()
        scanner = RedisScanner(lambda: stack.redis_url, lambda: stack.redis_urls.copy())
        stack.before_second_loss = scanner.scan_newest
        with scanner.watching():
            first = _reshard_first(plan, stack, operator, progress)
            (directory / GENTLE).unlink(missing_ok=True)
            happened, failures = _inject_faults(plan, stack, operator, scanner, directory, progress)
        happened = [*first, *happened]
        for one in happened:
            log.write(f"{one.fault} {' '.join(one.killed)} lasted from {one.began:.3f} to {one.over:.3f}")
            if one.went_wrong or not one.over:
                failures.append(f"{one.fault}: {one.went_wrong or 'never ended'}")
        if _must_report_restore(plan, stack, happened):
            operator.report_restore()
        evidence = Evidence((), {}, ())

        def check() -> list[Finding]:
            nonlocal evidence
            try:
                evidence = _gather(plan, stack, operator, directory, happened, scanner)
            except _UNREADABLE as error:
                return [Finding("process", "stuck", "", f"the evidence cannot be read: {error!r}")]
            return verify(evidence)

        settled, findings = settle(check, plan.patience)
        if settled is not None:
            # Restart a hub to check that a new process loads the correct projection states and that its clients resume.
            # This also gives late duplicates time to appear.
            stack.hubs[0].kill()
            stack.hubs[0].start()
            again, findings = settle(check, plan.patience)
            settled = None if again is None else settled
        failures += stop_all([stack.clients])
        failures += stop_all([*stack.workers, *stack.hubs, stack.subscriber])
    action_counts = count_actions(directory)
    for client in evidence.clients:
        kind = "durable" if client.durable else "ordinary"
        action_counts[f"{kind} client recovered"] += client.recoveries
        action_counts[f"{kind} client loaded its room"] += len(client.spans)
        action_counts[f"{kind} client got an event"] += sum(len(span.events) for span in client.spans)
    verdict = examine(evidence)
    unjudged = coverage_gaps(verdict.accounts, _topics(plan))
    return Outcome(
        began=began,
        faults=happened,
        action_counts=action_counts,
        committed=len(evidence.committed),
        entries=len(evidence.entries),
        handled=len(evidence.handled.events) if evidence.handled else 0,
        restored=sum(bool(row.first_entry_id) for row in evidence.rows.values()),
        gone=len(verdict.gone),
        undone=sum(len(setback.lost) for setback in evidence.setbacks),
        listed=sum(one.status == "UNDONE" for one in evidence.listed),
        settled=settled,
        findings=[*(Finding("process", "stuck", "", failure) for failure in failures), *findings, *unjudged],
        accounts=verdict.accounts,
        evidence=evidence,
    )


def _topics(plan: Plan) -> list[Topic]:
    """Return the topics for which this plan must reach minimum coverage."""
    of_both = ("consumer", "webhook", "task", "callback", "subscription", "ordinary_client")
    topics: list[Topic] = [(path, "recorded") for path in (*of_both, "projection", "durable_client")]
    if "direct" in plan.activities:
        topics += [(path, "direct") for path in of_both]
    if plan.undoes_events:
        topics.append(("undone", "recorded"))
    return topics


def _reshard_first(plan: Plan, stack: Stack, operator: Operator, progress: Callable[[str], None]) -> list[Occurrence]:
    """Reshard before the faults start, so that later data losses affect entries that have been moved."""
    if not plan.reshards_first:
        return []
    progress("changing the number of shards")
    steps = [Fault(f"reshard-{name}", 0.0) for name in ("room", DURABLE)]
    commands = _Faults(stack, steps, operator.actions, time.time(), plan.seed)
    operator.give_up_in(_MAX_WAIT_FACTOR * plan.patience)
    commands.start()
    commands.wait(_MAX_WAIT_FACTOR * plan.patience + 90.0)
    operator.give_up_in(math.inf)
    return commands.occurrences


def _inject_faults(
    plan: Plan,
    stack: Stack,
    operator: Operator,
    scanner: RedisScanner,
    directory: Path,
    progress: Callable[[str], None],
) -> tuple[list[Occurrence], list[str]]:
    """Run the faults and operator commands, then stop the producers.

    Return the faults and commands that ran, and error messages for any producers or final commands that failed.
    """
    began = time.time()
    faults = _WatchedFaults(plan, stack, operator, scanner, began)
    # Use separate runners so that pauses don't wait for resharding, which may last until the faults end.
    pauses = _commands(plan, stack, operator, "pause", began)
    reshards = _commands(plan, stack, operator, "reshard", began)
    commands = [pauses, reshards]
    for runner in (faults, *commands):
        runner.start()
    while (left := began + plan.seconds - time.time()) > 0:
        progress(f"{plan.seconds - left:.0f} of {plan.seconds:g} s")
        time.sleep(min(0.5, left))
    if plan.silences:
        _wait_for_each_kind(faults, SILENCES.keys() - plan.without)
    if plan.setbacks:
        planned = {fault.kind for fault in schedule(plan)} & (SETBACKS | MISTAKES).keys()
        _wait_for_each_kind(faults, planned.intersection(UNDOING))
        _wait_for_reconciliation(stack, directory)
        _wait_for_each_kind(faults, planned - DEPLOYS)
        # A deploy restarts every process. Lower the load, or a slow machine would need minutes to catch up afterward.
        (directory / GENTLE).touch()
        _wait_for_each_kind(faults, planned - {"wrong-redis-deploy"})
        _wait_for_each_kind(faults, planned)
        (directory / GENTLE).unlink()
    progress("waiting until everything is published and handled")
    for runner in commands:
        runner.cancel()
    faults.finish()
    (directory / CALM).touch()
    command_timeout = _MAX_WAIT_FACTOR * plan.patience + 90.0
    operator.give_up_in(_MAX_WAIT_FACTOR * plan.patience)
    pauses.wait(command_timeout)
    # A setback may have restored an old pause, which would block new events and resharding.
    failures = _failure_of(operator.resume_again) if plan.setbacks else []
    operator.give_up_in(math.inf)

    _wait_for_calm_events(plan, directory)
    _wait_for_coverage(plan, lambda: _gather(plan, stack, operator, directory, faults.occurrences, scanner))
    if "deadlocks" not in plan.without:
        _wait_for_a_deadlock(directory)
    failures += stop_all(stack.producers)
    # Resharding waits for the consumer, which on a busy machine catches up only after the producers stop.
    operator.give_up_in(_MAX_WAIT_FACTOR * plan.patience)
    reshards.wait(command_timeout)
    if plan.setbacks:
        failures += _failure_of(operator.change_shards_again)
    happened = (one for runner in (faults, *commands) for one in runner.occurrences)
    return sorted(happened, key=lambda one: one.began), failures


def _commands(plan: Plan, stack: Stack, operator: Operator, kind: str, began: float) -> _Faults:
    steps = [step for step in operations(plan) if step.kind.startswith(kind)]
    return _Faults(stack, steps, operator.actions, began, 0)


def _wait_for_each_kind(faults: _Faults, kinds: set[str]) -> None:
    """Wait until a fault of each kind has ended.

    Faults fall behind schedule on a slow machine, but the run must still cover all of these kinds.
    """
    deadline = time.monotonic() + 300.0
    while kinds - {one.fault.kind for one in faults.occurrences if one.over} and time.monotonic() < deadline:
        time.sleep(0.2)


def _wait_for_reconciliation(stack: Stack, directory: Path) -> None:
    """Lower the load for as long as Redis data losses are postponed.

    On a slow machine, overdue setbacks and kills run back to back, so the consumers hardly make progress. The first
    loss then erases the backlog of direct events, and none of them can be verified.
    """
    deadline = time.monotonic() + _MAX_POSTPONE_SECONDS
    while stack.postpones_losses and time.monotonic() < deadline:
        (directory / GENTLE).touch()
        time.sleep(0.2)
    (directory / GENTLE).unlink(missing_ok=True)


def _failure_of(commands: Callable[[], None]) -> list[str]:
    try:
        commands()
    except (RelayError, SQLAlchemyError) as error:
        return [f"the operator's last commands fail: {error!r}"]
    return []


def _must_report_restore(plan: Plan, stack: Stack, happened: Sequence[Occurrence]) -> bool:
    """Return whether Redis may have lost data or been replaced before the relay reconciled a setback.

    In that case, the manual tells the operator to run ``database-restored``.
    """
    if stack.setbacks is None:
        return False
    setbacks = stack.setbacks.happened
    lossy = _lossy(plan, happened)
    return any(during(lossy, setback.since, settled_at(setback, setbacks)) for setback in setbacks)


def _lossy(plan: Plan, happened: Sequence[Occurrence]) -> list[Period]:
    return [(one.began, one.over) for one in happened if plan.loses_entries(one.fault.kind)]


def _possible_restores(plan: Plan, happened: Sequence[Occurrence], rounds: Rounds) -> list[float]:
    """Return when the database server restarted or changed, if Redis may have lost data between the same two rounds."""
    lossy = _lossy(plan, happened)
    changes = [one for one in happened if one.fault.kind in SERVER_CHANGES]
    return [one.began for one in changes if during(lossy, *rounds.around(one.began, one.over))]


def _copies(happened: Sequence[Occurrence]) -> dict[Period, Period]:
    """Map the period of each Redis restore to the period in which its backup was made."""
    copies = {}
    saved = (0.0, 0.0)
    for one in happened:
        if one.fault.kind == "save-redis":
            saved = one.began, one.over
        elif one.fault.kind.startswith("restore-redis"):
            copies[one.began, one.over] = saved
    return copies


def _gather(
    plan: Plan,
    stack: Stack,
    operator: Operator,
    directory: Path,
    happened: Sequence[Occurrence],
    scanner: RedisScanner,
) -> Evidence:
    evidence = collect(stack.engine, stack.redis_url, directory)
    now = time.time()
    lossy = _lossy(plan, happened)
    before_a_loss = {id_ for id_, event in evidence.sent.items() if any(event.sent <= over for _, over in lossy)}
    alerts, notices = operator.status(lost=before_a_loss - {entry.event_id for entry in evidence.entries})
    retention = {stream.name: stream.retention for stream in streams(plan.activities)}
    kept_from = {name: now - seconds for name, seconds in retention.items()}
    # A move replaces every process, so projections are rebuilt from only the events that the new Redis must retain.
    moved = max((one.over for one in happened if one.fault.kind == "move-redis"), default=0.0)
    deploys = [(one.began, one.over) for one in happened if one.fault.kind in DEPLOYS]
    return dataclasses.replace(
        evidence,
        kills=[(one.began, one.over) for one in happened if one.killed],
        deploys=deploys,
        # URLs identify servers only in runs with deploys. In other runs, one URL may refer to two primaries.
        redis_of=scanner.redis_of.copy() if deploys else {},
        setbacks=stack.setbacks.happened if stack.setbacks else (),
        undone_alert=UNDONE in notices,
        last_noticed=stack.rounds.last_noticed if stack.setbacks else 0.0,
        retention=retention,
        moved=moved or math.inf,
        projected_from=moved - retention[evidence.projected],
        # Copy these, because the scanning thread may still be adding to them.
        earlier=scanner.shards.copy(),
        sightings=scanner.sightings.copy(),
        acknowledged={reader: scanner.acknowledged[group] for reader, group in _GROUPS.items()},
        copies=_copies(happened),
        kept_from=kept_from,
        alerts=alerts,
        notices=notices,
        lossy=lossy,
        possible_restores=_possible_restores(plan, happened, stack.rounds),
        split=[(one.began, one.over) for one in happened if plan.has_two_primaries(one.fault.kind)],
    )


def _wait_for_calm_events(plan: Plan, directory: Path) -> None:
    """Wait for the producers to send 25% more events. The faults are over, so they can't excuse losing these."""
    actions = ["transaction committed"]
    if "direct" in plan.activities:
        actions.append("direct acknowledged")
    action_counts = count_actions(directory)
    wanted = {
        action: action_counts[action] + max(_MIN_EVENTS_AFTER_FAULTS, action_counts[action] // 4) for action in actions
    }
    deadline = time.monotonic() + max(60.0, plan.seconds)
    while any(action_counts[action] < wanted[action] for action in actions) and time.monotonic() < deadline:
        time.sleep(0.5)
        action_counts = count_actions(directory)


def _wait_for_coverage(plan: Plan, gather: Callable[[], Evidence]) -> None:
    """Keep the producers running until enough events can be verified for each reader.

    On a busy machine the readers lag, so each data loss erases many events before they are read.
    """
    # Producing more events can't increase the number of undone ones.
    topics = [(path, events) for path, events in _topics(plan) if path != "undone"]
    deadline = time.monotonic() + _MAX_WAIT_FACTOR * plan.patience
    while (began := time.monotonic()) < deadline:
        with contextlib.suppress(*_UNREADABLE):
            accounts = examine(gather()).accounts
            if not any(coverage_gaps(accounts, topics, _MARGIN)):
                return
        _sleep_after_check(began, minimum=2.0)


def _sleep_after_check(began: float, *, minimum: float) -> None:
    """Sleep at least as long as the check took, because checks slow down the database proxy in this process."""
    time.sleep(max(minimum, time.monotonic() - began))


def _wait_for_a_deadlock(directory: Path) -> None:
    """Wait until a producer has caught a deadlock.

    Deadlocks happen by chance. In a short run on a slow machine, the producers may need more time for one.
    """
    deadline = time.monotonic() + 60.0
    while not count_actions(directory)["deadlock caught, then committed"] and time.monotonic() < deadline:
        time.sleep(0.2)


def settle(
    check: Callable[[], list[Finding]], patience: float, pause: float = 0.5
) -> tuple[float | None, list[Finding]]:
    """Repeat ``check`` until nothing is missing, and return the elapsed seconds and the last findings.

    The elapsed time is None if there was no progress for ``patience`` seconds, or the overall time limit was reached.
    """
    began = moved = time.monotonic()
    minimum = sys.maxsize
    while True:
        now, findings = time.monotonic(), check()
        left = sum(one.kind in ("stuck", "lost") or one.path == "operator" for one in findings)
        if left == 0:
            return now - began, findings
        if left < minimum:
            minimum, moved = left, now
        if now - moved >= patience or now - began >= _MAX_WAIT_FACTOR * patience:
            return None, findings
        _sleep_after_check(now, minimum=pause)

"""Run a load test: start the servers and players, inject faults, and verify the outcome."""

from __future__ import annotations

import contextlib
import dataclasses
import platform
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from sqlalchemy import Engine

from game_server.demo.evidence import read_rows
from game_server.demo.verdict import judge, judge_clients
from loadtest.game.monitor import Monitor, Reading
from loadtest.game.plan import Plan
from loadtest.game.player_process import Counts, ProcessLog, play
from loadtest.game.result import Judgement, Result, add_commit_samples, check_thresholds, judgement_of, recoveries
from loadtest.game.samples import VIEW
from loadtest.game.stack import Stack
from loadtest.game.work import read_work
from loadtest.harness.faults import FaultRunner
from loadtest.harness.outbox import wait_until_published
from zzol_relay import __version__
from zzol_relay.loadtest.faults import Occurrence, Targets
from zzol_relay.loadtest.machine import describe_machine, stolen_seconds
from zzol_relay.loadtest.processes import Processes

__all__ = ["Progress", "run", "run_side_by_side"]

Progress = Callable[[float, Counts, Reading | None], None]
"""Called about twice a second with the seconds since the start, the players' counts, and the newest reading."""

_START_TIMEOUT = 120.0
_END_TIMEOUT = 60.0


def _no_progress(at: float, counts: Counts, reading: Reading | None) -> None:
    pass


def run(plan: Plan, progress: Progress = _no_progress) -> Result:
    """Run the plan. Raises ``EmbeddedServiceError`` if a server cannot be started."""
    if plan.targets:
        return _run(plan, None, None, plan.targets, progress)
    with _started(plan) as (stack, engine):
        return _run(plan, stack, engine, stack.urls, progress)


def run_side_by_side(plans: Sequence[Plan]) -> list[Result]:
    """Run several plans concurrently, each on its own servers. The plans must not have ``targets``.

    Raises ``EmbeddedServiceError`` if a server can't be started.
    """
    with contextlib.ExitStack() as exits:
        stages = [exits.enter_context(_started(plan)) for plan in plans]
        threads = exits.enter_context(ThreadPoolExecutor(len(plans)))
        runs = [
            threads.submit(_run, plan, stack, engine, stack.urls, _no_progress)
            for plan, (stack, engine) in zip(plans, stages, strict=True)
        ]
        return [each.result() for each in runs]


@contextlib.contextmanager
def _started(plan: Plan) -> Iterator[tuple[Stack, Engine]]:
    with tempfile.TemporaryDirectory(prefix="zzol-loadtest-") as directory, Stack(plan, Path(directory)) as stack:
        engine = stack.engine()
        try:
            yield stack, engine
        finally:
            engine.dispose()


def _run(plan: Plan, stack: Stack | None, engine: Engine | None, urls: Sequence[str], progress: Progress) -> Result:
    """Run the plan against running servers. ``stack`` and ``engine`` are None for an external deployment."""
    processes = plan.client_processes
    occurrences: Sequence[Occurrence] = ()
    with Processes() as players:
        players.start(processes, play, plan, urls, processes)
        players.receive(_START_TIMEOUT)
        monitor = Monitor(stack, engine, players.pids)
        monitor.start()
        began, stolen_before = time.time(), stolen_seconds()
        faults = None
        if stack is not None and engine is not None:
            targets = Targets(stack.redis, stack.database, stack.servers, stack.workers, stack.flush)
            faults = FaultRunner(targets, plan.faults, began + plan.ramp, plan.seed, engine, proxy=stack.proxy)
            occurrences = faults.occurrences
        players.send("go")
        if faults is not None:
            faults.start()
        try:
            _watch(players, began, plan.ramp + plan.seconds, monitor, progress)
        finally:
            if faults is not None:
                faults.finish()
        ended, stolen = time.time(), stolen_seconds() - stolen_before
        players.send("finish")
        log = _collect_logs(players, processes, plan.drain + _END_TIMEOUT)
        judgement = _verify(plan, stack, engine, log)
        monitor.stop()
    seconds = ended - began
    if stack is None:
        # These samples compare a server timestamp with the local clock, and an external server's clock may differ.
        log.samples.remove(VIEW)
    found, spans = recoveries(occurrences, log.samples, began)
    ways = log.samples.summarize(seconds, spans)
    broken = check_thresholds(plan.thresholds, ways, log.samples)
    if not log.begun:
        broken.append("no player managed to join a room")
    return Result(
        plan=plan,
        began=began,
        seconds=seconds,
        stage=_describe(stack),
        samples=log.samples,
        readings=[reading for reading in monitor.readings if reading.at <= ended + 1],
        ways=ways,
        everything=log.samples.summarize(seconds),
        recoveries=found,
        judgement=judgement,
        rooms_begun=log.begun,
        rooms_done=log.done,
        players=len(log.players),
        closes=Counter(code for player in log.players for code in player.closes),
        clock=(
            "All latencies use the clock of the process that simulates the room's players."
            if stack is None
            else "All processes ran on one machine. The latencies of recorded events and race positions use its wall"
            " clock, and the others use its monotonic clock."
        ),
        broken=broken,
        stolen_cpus=round(stolen / seconds, 3),
        work={name: read_work(port) for name, port in stack.probe_ports.items()} if stack else {},
    )


def _watch(players: Processes, began: float, seconds: float, monitor: Monitor, progress: Progress) -> None:
    """Report progress until the test period ends."""
    latest: dict[int, Counts] = {}
    while (left := began + seconds - time.time()) > 0:
        time.sleep(min(0.5, left))
        latest.update(players.received())
        if latest:
            progress(time.time() - began, _sum(latest.values()), monitor.readings[-1] if monitor.readings else None)


def _sum(each: Iterable[Counts]) -> Counts:
    counts = list(each)
    names = [field.name for field in dataclasses.fields(Counts)]
    return Counts(**{name: sum(getattr(one, name) for one in counts) for name in names})


def _collect_logs(players: Processes, processes: int, timeout: float) -> ProcessLog:
    """Wait for the logs of all processes, and merge them."""
    logs: list[ProcessLog] = []
    deadline = time.monotonic() + timeout
    while len(logs) < processes:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the player processes did not finish within {timeout:g} s")
        logs += [message for _, message in players.received() if isinstance(message, ProcessLog)]
        time.sleep(0.05)
    merged = ProcessLog()
    for log in logs:
        merged.samples.merge(log.samples)
        merged.players += log.players
        merged.begun += log.begun
        merged.done += log.done
        merged.stuck += log.stuck
    return merged


def _verify(plan: Plan, stack: Stack | None, engine: Engine | None, log: ProcessLog) -> Judgement:
    if stack is None or engine is None:
        return judgement_of(judge_clients(log.players), log, clients_only=True)
    wait_until_published(engine, _END_TIMEOUT)
    rows = read_rows(engine)
    entries = stack.read_stream()
    add_commit_samples(rows, {entry.id: entry.event_id for entry in entries}, log.players, log.samples)
    return judgement_of(judge(rows, entries, log.players), log, erased=plan.erases_memory)


def _describe(stack: Stack | None) -> dict[str, Any]:
    """Return the software versions and machine details for the report."""
    found: dict[str, Any] = {"zzol_relay": __version__, "python": platform.python_version(), **describe_machine()}
    if stack is not None:
        found["database"] = stack.services.database_version()
        found["redis"] = stack.redis.version
        found["restarts"] = sum(program.starts - 1 for program in stack.servers)
    return found

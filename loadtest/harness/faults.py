"""Breaks things at the planned times, and measures how long the recovery takes."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import re
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Literal

import redis
from sqlalchemy import Engine

from loadtest.harness.errors import PlanError
from loadtest.harness.outbox import wait_until_published
from loadtest.harness.program import Program
from loadtest.harness.proxy import TcpProxy
from zzol_relay.embedded import DatabaseServer, RedisServer

__all__ = [
    "ERASES_MEMORY",
    "FAULTS",
    "Fault",
    "FaultRunner",
    "Kind",
    "Occurrence",
    "Targets",
    "parse_fault",
    "recovered_after",
]

Kind = Literal[
    "redis-restart",
    "redis-down",
    "stall-redis",
    "cut-redis",
    "flush-redis",
    "mysql-restart",
    "silence-mysql",
    "kill-instance",
    "kill-worker",
]
FAULTS: dict[str, tuple[float | None, str]] = {
    "redis-restart": (None, "Redis is killed, and started at once with everything that it had acknowledged"),
    "redis-down": (5.0, "Redis is killed, and started when the time is over"),
    "stall-redis": (2.0, "Redis hangs: connections stay open, but nothing answers (SIGSTOP)"),
    "cut-redis": (None, "every connection to Redis is closed; new ones work"),
    "flush-redis": (None, "Redis loses its memory (FLUSHALL)"),
    "mysql-restart": (None, "the database is killed, and started at once"),
    "silence-mysql": (5.0, "the database seems to hang: connections work, but every reply is lost"),
    "kill-instance": (1.0, "a game server is killed, and started when the time is over"),
    "kill-worker": (1.0, "the worker and the writer of results are killed, and started when the time is over"),
}
"""For each kind: its usual length in seconds, or None if it has no length, and what happens."""
ERASES_MEMORY: frozenset[Kind] = frozenset(("flush-redis",))
"""These faults also delete direct events that Redis had acknowledged, so losing them is no fault of the relay."""

_FAULT = re.compile(r"^([a-z-]+)@(\d+(?:\.\d+)?)(?::(\d+(?:\.\d+)?))?$")


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """``at`` counts the seconds after the ramp. ``seconds`` is its length, or 0 if it has none."""

    kind: Kind
    at: float
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}@{self.at:g}" + (f":{self.seconds:g}" if self.seconds else "")


def parse_fault(text: str) -> Fault:
    """``kind@second[:seconds]``. Raises ``PlanError``."""
    match = _FAULT.match(text)
    if match is None:
        raise PlanError(f"{text!r} is no fault; write KIND@SECOND or KIND@SECOND:SECONDS, for example redis-down@30:15")
    kind, at, seconds = match.groups()
    if kind not in FAULTS:
        raise PlanError(f"{kind!r} is no fault; choose one of: {', '.join(FAULTS)}")
    default, _ = FAULTS[kind]
    if default is None and seconds is not None:
        raise PlanError(f"{kind} has no length; write {kind}@{at}")
    return Fault(kind, float(at), float(seconds) if seconds is not None else default or 0.0)  # type: ignore[arg-type]


@dataclasses.dataclass(frozen=True, slots=True)
class Targets:
    """What can be broken. ``proxy`` leads to the database. ``servers`` are killed one at a time, ``workers`` together.

    ``flush`` erases Redis.
    """

    redis: RedisServer
    database: DatabaseServer | None
    proxy: TcpProxy | None
    servers: Sequence[Program]
    workers: Sequence[Program]
    flush: Callable[[], None] = lambda: None


@dataclasses.dataclass(slots=True)
class Occurrence:
    """A fault as it happened, in Unix seconds. ``over`` is when everything was started again, or 0 before that.

    ``settled_in`` are the seconds from then until the outbox was empty. ``killed`` are the names of our processes.
    """

    fault: Fault
    began: float
    killed: Sequence[str] = ()
    over: float = 0.0
    settled_in: float | None = None
    went_wrong: str = ""


class FaultRunner:
    """Runs each fault in a thread of its own, because faults may overlap. Two faults of the same server never do: the
    second one waits.

    With an ``engine``, it measures how soon after each fault the outbox is empty.
    """

    def __init__(
        self,
        targets: Targets,
        faults: Sequence[Fault],
        began: float,
        seed: int,
        engine: Engine | None = None,
    ) -> None:
        self.occurrences: list[Occurrence] = []
        self._targets = targets
        self._engine = engine
        self._stopping = threading.Event()
        self._busy = {"redis": threading.Lock(), "mysql": threading.Lock()}
        rng = random.Random(seed)
        self._threads = []
        for fault in sorted(faults, key=lambda fault: fault.at):
            killed = {"kill-instance": [rng.choice(targets.servers)], "kill-worker": targets.workers}.get(
                fault.kind, ()
            )
            self._threads.append(
                threading.Thread(target=self._run, args=(fault, killed, began + fault.at), name=str(fault), daemon=True)
            )

    def start(self) -> None:
        """Start the threads. They wait for their time."""
        for thread in self._threads:
            thread.start()

    def finish(self) -> None:
        """Cancel the faults that have not begun, and wait until the others are over."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(90.0)

    def _run(self, fault: Fault, killed: Sequence[Program], at: float) -> None:
        if self._stopping.wait(max(0.0, at - time.time())):
            return
        with contextlib.ExitStack() as held:
            for lock in [program.busy for program in killed] or [
                self._busy["redis" if "redis" in fault.kind else "mysql"]
            ]:
                held.enter_context(lock)
            if self._stopping.is_set():
                return
            occurrence = Occurrence(fault, time.time(), killed=[program.name for program in killed])
            self.occurrences.append(occurrence)
            try:
                self._do(fault, killed)
            except Exception as error:
                occurrence.went_wrong = f"{type(error).__name__}: {error}"
            occurrence.over = time.time()
        if self._engine is not None and wait_until_published(self._engine, 30.0):
            occurrence.settled_in = time.time() - occurrence.over

    def _do(self, fault: Fault, killed: Sequence[Program]) -> None:
        targets = self._targets
        match fault.kind:
            case "redis-restart" | "redis-down":
                targets.redis.kill()
                time.sleep(fault.seconds)
                targets.redis.start()
            case "stall-redis":
                targets.redis.pause()
                time.sleep(fault.seconds)
                targets.redis.resume()
            case "cut-redis":
                with redis.Redis.from_url(targets.redis.url) as client:
                    client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
            case "flush-redis":
                targets.flush()
            case "mysql-restart":
                assert targets.database is not None
                targets.database.kill()
                targets.database.start()
            case "silence-mysql":
                assert targets.proxy is not None
                # Connections that were opened meanwhile stay silent afterwards. This happens behind a load balancer
                # that has lost a server.
                targets.proxy.drop_replies(close=False)
                time.sleep(fault.seconds)
                targets.proxy.heal()
            case "kill-instance" | "kill-worker":
                for program in killed:
                    program.kill()
                time.sleep(fault.seconds)
                with ThreadPoolExecutor(len(killed)) as pool:
                    list(pool.map(Program.start, killed))


def recovered_after(occurrence: Occurrence, done: Sequence[float], failed: Sequence[float]) -> float | None:
    """Seconds from the end of a fault until inputs worked again, and none failed for half a second. None means never.

    ``done`` and ``failed`` are the times of inputs in Unix seconds.
    """
    bad = sorted(at for at in failed if at >= occurrence.over)
    for at in sorted(at for at in done if at >= occurrence.over):
        if not any(at <= one <= at + 0.5 for one in bad):
            return at - occurrence.over
    return None

"""Inject faults into private servers at the planned times.

Faults act on server objects rather than addresses, so they can't reach any other server.
"""

from __future__ import annotations

import dataclasses
import random
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from zzol_relay.embedded import DatabaseServer, RedisServer
from zzol_relay.loadtest.errors import PlanError

Kinds = Mapping[str, tuple[float | None, str]]
"""Maps each fault kind to its default duration in seconds (None if it takes no duration) and its description."""
FAULTS: Kinds = {
    "redis-restart": (None, "Redis is killed, and started at once with everything that it had acknowledged"),
    "redis-down": (5.0, "Redis is killed, and started when the time is over"),
    "stall-redis": (2.0, "Redis hangs: connections stay open, but nothing answers (SIGSTOP)"),
    "cut-redis": (None, "every connection to Redis is closed; new ones work"),
    "flush-redis": (None, "Redis loses its memory (FLUSHALL)"),
    "mysql-restart": (None, "the database is killed, and started at once"),
    "kill-instance": (1.0, "a server is killed, and started when the time is over"),
    "rolling-restart": (None, "each server is stopped with SIGTERM and started again, one at a time"),
}
WORKER_FAULTS: Kinds = {
    "kill-worker": (1.0, "the workers are killed, and started when the time is over"),
    "kill-busy-worker": (3.0, "the workers hang until the time is over, and are killed while they handle the backlog"),
    "kill-backend": (1.0, "the backend without a relay is killed, and started when the time is over"),
}
"""Additional faults for a user's game that has its own workers or backend."""
ERASES_MEMORY = frozenset(("flush-redis",))
"""Faults that erase even the direct events Redis has acknowledged, so the relay isn't to blame for losing them."""
REDIS_AOF_CONFIG = {"appendonly": "yes", "appendfsync": "no", "auto-aof-rewrite-percentage": "0"}
"""Redis settings that preserve every acknowledged write if the process is killed.

Redis hands each write to the kernel before replying. With ``everysec``, it could buffer a write for two seconds.
"""

_POLL_INTERVAL_SECONDS = 0.005
_SHUTDOWN_TIMEOUT_SECONDS = 30.0
"""Kubernetes' default grace period. ``serve`` shuts down within 25 seconds."""
_FAULT = re.compile(r"^([a-z-]+)@(\d+(?:\.\d+)?)(?::(\d+(?:\.\d+)?))?$")


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """A planned fault.

    - ``at``: start time, in seconds after the ramp-up.
    - ``seconds``: duration, or 0 if the fault has none.
    - ``waits_for_others``: start only after all faults planned earlier have ended.
    - ``waits_for_work``: how many seconds ``kill-busy-worker`` may wait for a consumer to have work. The wait also
      postpones later faults that have ``waits_for_others`` set.
    """

    kind: str
    at: float
    seconds: float = 0.0
    waits_for_others: bool = False
    waits_for_work: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}@{self.at:g}" + (f":{self.seconds:g}" if self.seconds else "")


def parse_fault(text: str, kinds: Kinds = FAULTS) -> Fault:
    """Parse ``kind@second[:seconds]``. Raises ``PlanError``."""
    match = _FAULT.match(text)
    if match is None:
        raise PlanError(f"invalid fault {text!r}; write KIND@SECOND or KIND@SECOND:SECONDS, as in redis-down@30:15")
    kind, at, seconds = match.groups()
    if kind not in kinds:
        raise PlanError(f"unknown fault {kind!r}; choose one of: {', '.join(kinds)}")
    default, _ = kinds[kind]
    if default is None and seconds is not None:
        raise PlanError(f"{kind} takes no duration; write {kind}@{at}")
    return Fault(kind, float(at), float(seconds) if seconds is not None else default or 0.0)


class Killable(Protocol):
    """A process that a fault can stop and restart."""

    name: str

    def kill(self) -> None: ...

    def terminate(self, timeout: float, interrupted: threading.Event) -> bool:
        """Send SIGTERM, and return whether that was enough to stop the process.

        SIGKILL follows after ``timeout`` seconds, or as soon as ``interrupted`` is set.
        """

    def start(self) -> object: ...


@dataclasses.dataclass(frozen=True, slots=True)
class Targets:
    """The processes that faults act on, and the callbacks that faults need.

    - ``servers`` are killed one at a time, and ``workers`` all at once. ``backends`` don't run a relay.
    - ``flush`` erases all data in Redis.
    - ``keep_workers_busy(wait)`` lets a backlog build up while ``wait`` runs. Once the workers are partway through the
      backlog, it returns the number of events left.
    - ``count_backlog`` returns the current number of unhandled events.
    - ``consumers_have_worked`` returns whether any handler has run yet.
    """

    redis: RedisServer
    database: DatabaseServer | None
    servers: Sequence[Killable]
    workers: Sequence[Killable] = ()
    flush: Callable[[], object] = lambda: None
    keep_workers_busy: Callable[[Callable[[], object]], int] = lambda wait: 0
    count_backlog: Callable[[], int] = lambda: 0
    consumers_have_worked: Callable[[], bool] = lambda: False
    backends: Sequence[Killable] = ()


@dataclasses.dataclass(slots=True)
class Occurrence:
    """The record of an injected fault.

    - ``began``: Unix time at which the fault started.
    - ``killed``: names of the relay or game processes that it stopped.
    - ``over``: Unix time at which everything had restarted, or 0 until then.
    - ``drained_in``: seconds from ``over`` until the outbox was empty.
    """

    fault: Fault
    began: float
    killed: Sequence[str] = ()
    over: float = 0.0
    drained_in: float | None = None
    went_wrong: str = ""


class FaultRunner:
    """Runs each fault in its own thread, so that faults can overlap.

    Two faults on the same server never overlap: the later one waits. ``began`` is the Unix time that ``Fault.at`` is
    relative to.
    """

    def __init__(self, targets: Targets, faults: Sequence[Fault], began: float, seed: int) -> None:
        self.occurrences: list[Occurrence] = []
        self.backlogs_at_kills: list[int] = []
        """The backlog size at each ``kill-busy-worker``."""
        self.found_no_work = False
        """Whether a fault gave up waiting for a consumer to handle an event."""
        self._delay = 0.0
        """Total seconds that faults have spent waiting for consumers to have work."""
        self._targets = targets
        self._stopping, self._hurrying = threading.Event(), threading.Event()
        rng = random.Random(seed)
        self._threads = []
        last_of: dict[object, threading.Event] = {}
        for fault in sorted(faults, key=lambda fault: fault.at):
            victims = {
                "kill-instance": [rng.choice(targets.servers)],
                "rolling-restart": targets.servers,
                "kill-worker": targets.workers,
                # A webhook's work happens in the backend, so kill that first, before it can finish a request.
                "kill-busy-worker": [*targets.backends, *targets.workers],
                "kill-backend": targets.backends,
            }
            killed = victims.get(fault.kind, ())
            servers: list[object] = [*map(id, killed)] or ["redis" if "redis" in fault.kind else "mysql"]
            earlier, over = [last_of[each] for each in servers if each in last_of], threading.Event()
            if fault.waits_for_others:
                earlier = list(last_of.values())
            last_of |= dict.fromkeys(servers, over)
            arguments = fault, killed, began + fault.at, earlier, over
            self._threads.append(threading.Thread(target=self._run, args=arguments, name=str(fault), daemon=True))

    def start(self) -> None:
        """Start the threads, each of which sleeps until its fault is due."""
        for thread in self._threads:
            thread.start()

    @property
    def running(self) -> bool:
        """Whether any fault is pending or in progress."""
        return any(thread.is_alive() for thread in self._threads)

    def hurry(self) -> None:
        """Cancel the faults that have not begun, and cut the others short."""
        self._stopping.set()
        self._hurrying.set()

    def finish(self) -> None:
        """Cancel the faults that have not begun, and wait until the others are over."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(90.0)

    def _run(
        self,
        fault: Fault,
        killed: Sequence[Killable],
        at: float,
        earlier: Sequence[threading.Event],
        over: threading.Event,
    ) -> None:
        try:
            self._stopping.wait(max(0.0, at - time.time()))
            for each in earlier:
                each.wait()
            if fault.waits_for_others:
                self._stopping.wait(max(0.0, at + self._delay - time.time()))
            if fault.waits_for_work:
                has_worked = self._delay_until(self._targets.consumers_have_worked, fault.waits_for_work)
                self.found_no_work = not has_worked
            if self._stopping.is_set():
                return
            occurrence = Occurrence(fault, time.time(), killed=[program.name for program in killed])
            self.occurrences.append(occurrence)
            try:
                self._do(fault, killed)
            except Exception as error:
                occurrence.went_wrong = f"{type(error).__name__}: {error}"
            occurrence.over = time.time()
        finally:
            over.set()
        self._after(occurrence)

    def _delay_until(self, poll: Callable[[], int], seconds: float) -> int:
        """Poll until the result is truthy, the timeout expires or the load ends. Return the last result."""
        began = time.monotonic()
        while not (found := poll()):
            if time.monotonic() > began + seconds or self._stopping.wait(_POLL_INTERVAL_SECONDS):
                break
        self._delay += time.monotonic() - began
        return found

    def _after(self, occurrence: Occurrence) -> None:
        """Do nothing. Subclasses override this hook to act after a fault ends."""

    def _do(self, fault: Fault, killed: Sequence[Killable]) -> None:
        targets = self._targets
        match fault.kind:
            case "redis-restart" | "redis-down":
                targets.redis.kill()
                self._hurrying.wait(fault.seconds)
                targets.redis.start()
            case "stall-redis":
                targets.redis.pause()
                self._hurrying.wait(fault.seconds)
                targets.redis.resume()
            case "cut-redis":
                targets.redis._send_commands(["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"], timeout=30.0)
            case "flush-redis":
                targets.flush()
            case "mysql-restart":
                assert targets.database is not None
                targets.database.kill()
                targets.database.start()
            case "kill-instance" | "kill-worker" | "kill-backend":
                self._restart(killed, after=fault.seconds)
            case "rolling-restart":
                self._restart_gracefully(killed)
            case "kill-busy-worker":
                self.backlogs_at_kills.append(self._make_workers_busy(fault))
                self._restart(killed, after=0.0)

    def _make_workers_busy(self, fault: Fault) -> int:
        """Build up a backlog, and return how many events the workers have left."""
        targets = self._targets
        left = targets.keep_workers_busy(lambda: self._hurrying.wait(fault.seconds))
        expects_work = bool(fault.waits_for_work) and not self.found_no_work
        if left or not expects_work:
            return left
        # No backlog built up: either no game round ended during the pause, or the round's timer was suspended along
        # with the workers. Wait for the next event.
        return self._delay_until(targets.count_backlog, fault.waits_for_work)

    def _restart_gracefully(self, servers: Sequence[Killable]) -> None:
        for server in servers:
            has_exited = server.terminate(_SHUTDOWN_TIMEOUT_SECONDS, self._hurrying)
            server.start()
            if self._hurrying.is_set():
                return
            if not has_exited:
                raise TimeoutError(
                    f"the {server.name} did not exit within {_SHUTDOWN_TIMEOUT_SECONDS:g} s after SIGTERM, and was"
                    " killed. Check what its shutdown waits for."
                )

    def _restart(self, programs: Sequence[Killable], *, after: float) -> None:
        for program in programs:
            program.kill()
        self._hurrying.wait(after)
        with ThreadPoolExecutor(len(programs)) as pool:
            list(pool.map(lambda program: program.start(), programs))

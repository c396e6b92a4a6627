"""Generate a schedule (an interleaving of jobs and faults) from a seed.

Each schedule uses only some kinds of fault. If it used them all, one fault would usually erase the evidence of another.
Steps are generated in short sequences called *scenes*, because purely random steps would rarely place a fault between
two requests of the same job.

- transactions: commits, rollbacks, savepoints, scheduled events, transactions left open
- jobs: publishing, marking rows as published, polling, loss detection, cleanup, a consumer, a subscription
- job faults: a job freezes or dies just before a database or Redis request, or a background job's request succeeds but
  the reply is lost
- Redis faults: an outage, a restart, total data loss, a restore from an older backup, a rejected event, processes using
  another Redis
- database faults: a lossy failover, a restore
- the stream: one or two shards, a retention period short enough for trimming
- scripts: a short-lived process that publishes and cleans up with other settings than the application's: different
  retention periods, or no ``groups=True``
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import TypeVar, get_args

from loadtest.schedules.steps import (
    Backup,
    Commit,
    Ending,
    Failover,
    Freeze,
    Kill,
    LoseReply,
    Record,
    RecordMode,
    RedisFault,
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

T = TypeVar("T")

_SCENES = 9
_CHANNELS = {"room:A": 5, "room:D": 3, "room": 1}
"""Channel weights. With two shards, A and D map to different shards. "room" has no key, so it is unordered."""
_COUNTS = {1: 4, 2: 3, 5: 1}
_ENDINGS: dict[Ending, float] = {
    "commits": 12,
    "leaves the transaction open": 2,
    "rolls back": 1,
    "commits after the server has rolled back": 1,
}
_REQUESTS = {"poller": 8, "loss-check": 16, "heartbeat": 8, "pauses": 3, "poller-lease": 3, "scheduled": 2}
_REQUESTS |= {"recovery": 4, "cleanup": 24, "send": 5, "mark": 2, "read": 8}
"""About how many requests each job makes when it has work."""
_CHECK_FOR_LOSSES = (Wait(2), Run("W", "poller-lease"), Run("W", "loss-check"))


def schedule_of(seed: int) -> Schedule:
    return _Planner(random.Random(seed)).schedule()


class _Planner:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._has_losses = rng.random() < 0.6
        self._has_setbacks = rng.random() < 0.6
        self._has_moves = rng.random() < 0.4
        self._has_readers = rng.random() < 0.35
        self._has_short_retention = rng.random() < 0.3
        self._roles: dict[str, Role] = {"W": "worker", "A": "app", "X": "worker"}
        if self._has_readers:
            self._roles["R"] = "reader"

    def schedule(self) -> Schedule:
        scenes: dict[Callable[[], list[Step]], float] = {
            self._record: 4,
            self._work: 4,
            self._wait: 2,
            self._interrupted_job: 4,
            self._new_process: 1,
            self._fault: 2,
            self._lagging_copy: 4 * (self._has_losses or self._has_setbacks),
            self._deploy: 1.5 * self._has_moves,
        }
        steps = [step for _ in range(_SCENES) for step in self._one_of(scenes)()]
        shards = self._one_of({1: 2, 2: 1})
        ends_on = self._redis()
        for _ in range(self._one_of({0: 3, 1: 1, 2: 1})):
            script = Script(self._rng.choice(get_args(ScriptConfig)), self._redis())
            steps.insert(self._rng.randint(0, len(steps)), script)
        return Schedule(
            steps=tuple(steps),
            shards=shards,
            retention=300 if self._has_short_retention else 43_200,
            readers=self._has_readers,
            ends_on=ends_on,
        )

    def _lagging_copy(self) -> list[Step]:
        """Make a server lose its latest writes, with events recorded in one channel before and after the loss."""
        process = self._process()
        redis = self._redis()
        copies: dict[tuple[Step, Step], float] = {
            (Backup(), Failover()): self._has_setbacks,
            (RedisFault(redis, "is copied"), RedisFault(redis, "comes back as its copy")): self._has_losses,
        }
        copy, going_back = self._one_of(copies)
        scenes = {self._work: 2, self._wait: 1}
        meanwhile = [step for _ in range(self._rng.randint(0, 2)) for step in self._one_of(scenes)()]
        channel = self._one_of(_CHANNELS)
        before = self._record(process, channel)
        recoveries: dict[Callable[[str, str], list[Step]], float] = {
            self._record: 2,
            self._record_twice: 2,
            self._record_after_check: 1,
            self._check_while_sending: 1,
        }
        return [copy, *before, *meanwhile, going_back, *self._one_of(recoveries)(process, channel)]

    def _record_twice(self, process: str, channel: str) -> list[Step]:
        """Record events in two processes, and let the second process publish first."""
        second = "A" if process == "W" else "W"
        return [Record(process, channel, self._one_of(_COUNTS)), Record(second, channel), Run(second, "send")]

    def _record_after_check(self, process: str, channel: str) -> list[Step]:
        """Record events after the worker has detected the loss, but before its poller has repaired it."""
        return [*_CHECK_FOR_LOSSES, *self._record(process, channel)]

    def _check_while_sending(self, _: str, channel: str) -> list[Step]:
        """Run the worker's loss check while the app is frozen in the middle of publishing.

        The app publishes another event first, so that it already knows the new epochs.
        """
        reconnect: list[Step] = [Record("A", "room"), Run("A", "send")]
        send = Freeze("A", "send", self._rng.randint(1, _REQUESTS["send"]))
        return [*reconnect, Record("A", channel), send, *_CHECK_FOR_LOSSES, Thaw("A")]

    def _record(self, process: str = "", channel: str = "") -> list[Step]:
        process = process or self._process()
        channel = channel or self._one_of(_CHANNELS)
        # Only poison events if no data can be lost. An event is poisoned by planting a key in Redis, and restoring an
        # older copy could bring that key back for an event that has since been published.
        may_poison = not (self._has_losses or self._has_moves or self._has_setbacks)
        ways: dict[RecordMode, float] = {
            "plainly": 12,
            "in a savepoint": 1,
            "in a savepoint that it rolls back": 1,
            "for 5 s later": 2,
            "with poison": 2 * may_poison,
        }
        record = Record(process, channel, self._one_of(_COUNTS), self._one_of(ways), self._one_of(_ENDINGS))
        # The relay publishes and marks rows on separate threads, so it may mark the rows of earlier commits before it
        # publishes this one.
        jobs = self._one_of({(): 0.5, ("mark",): 0.5, ("send",): 1.5, ("send", "mark"): 2})
        return [record, *(Run(process, job) for job in jobs)]

    def _work(self) -> list[Step]:
        process = self._process()
        choices: dict[Step, float] = {Round(): 6, Run(process, self._job(process)): 3, Commit(process): 1}
        return [self._one_of(choices)]

    def _wait(self) -> list[Step]:
        seconds = {2: 3, 4: 3, 9: 3, 31: 2, 70: 1, 200: 1, 700: 1 + 3 * self._has_short_retention}
        return [Wait(self._one_of(seconds))]

    def _interrupted_job(self) -> list[Step]:
        process = self._process()
        job = self._job(process)
        request = self._rng.randint(1, _REQUESTS[job])
        # The worker's jobs do nothing unless it holds the poller lease.
        lease = [Run(process, "poller-lease")] if self._roles[process] == "worker" else []
        if self._rng.random() < 0.2:
            return [*lease, LoseReply(process, job, request)]
        scenes: dict[Callable[[], list[Step]], float] = {
            self._record: 2,
            self._work: 2,
            self._wait: 2,
            self._fault: 3,
            self._new_process: 1,
        }
        meanwhile = [step for _ in range(self._rng.randint(0, 3)) for step in self._one_of(scenes)()]
        endings: dict[tuple[Step, ...], float] = {
            (Thaw(process),): 3,
            (Kill(process), Start(process, self._roles[process], self._redis())): 2,
        }
        return [*lease, Freeze(process, job, request), *meanwhile, *self._one_of(endings)]

    def _new_process(self) -> list[Step]:
        process = self._rng.choice(list(self._roles))
        start = Start(process, self._roles[process], self._redis())
        choices: dict[tuple[Step, ...], float] = {
            (start,): 3,
            (Kill(process), start): 2,
            (Kill(process),): 1,
            (Stop(process),): 0.5,
        }
        steps = self._one_of(choices)
        return list(steps)

    def _deploy(self) -> list[Step]:
        return [StopAll(), *self._start_all()]

    def _start_all(self) -> list[Step]:
        redis = self._redis()
        names = ["W", *(name for name in self._roles if name in ("A", "R") and self._rng.random() < 0.6)]
        return [*(Start(name, self._roles[name], redis) for name in names), Round()]

    def _fault(self) -> list[Step]:
        redis = self._redis()
        faults: dict[Step, float] = {
            RedisFault(redis, "restarts"): 0.4,
            RedisFault(redis, "goes down"): 0.4,
            RedisFault(redis, "is up"): 0.8,
            RedisFault(redis, "forgets scripts"): 0.2,
            RedisFault(redis, "is copied"): 2 * self._has_losses,
            RedisFault(redis, "comes back as its copy"): 3 * self._has_losses,
            RedisFault(redis, "comes back empty"): 1.5 * self._has_losses,
            Backup(): 2 * self._has_setbacks,
            Failover(): 3 * self._has_setbacks,
            Restore(): 1 * self._has_setbacks,
        }
        fault = self._one_of(faults)
        return [fault, *self._start_all()] if fault == Restore() else [fault]

    def _process(self) -> str:
        return self._one_of({"W": 4, "A": 3, "X": 1, "R": 2 * self._has_readers})

    def _job(self, process: str) -> str:
        jobs: dict[str, float] = {"send": 2, "mark": 2, "heartbeat": 1, "pauses": 1}
        if self._roles[process] == "worker":
            jobs |= {"poller": 6, "loss-check": 8, "poller-lease": 1, "scheduled": 1, "recovery": 1}
            jobs["cleanup"] = 4 * self._has_short_retention
        if self._roles[process] == "reader":
            jobs["read"] = 10
        return self._one_of(jobs)

    def _redis(self) -> int:
        return self._one_of({0: 3, 1: 2 * self._has_moves})

    def _one_of(self, weights: Mapping[T, float]) -> T:
        return self._rng.choices(list(weights), list(weights.values()))[0]

"""What happens in a chaos run, and when. The seed decides it."""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections.abc import Iterator
from typing import Literal, cast

from loadtest.run.plan import Fault, Kind, PlanError

__all__ = ["ACTIVITIES", "PARTS", "Plan", "schedule"]

ACTIVITIES = {
    "rollbacks": "transactions that are rolled back",
    "savepoints": "savepoints, half of them rolled back",
    "plain-savepoints": "savepoints that are rolled back in plain SQL, so that SQLAlchemy does not know it",
    "deadlocks": "deadlocks that the application catches before it commits",
    "hidden-deadlocks": "deadlocks that a stored procedure catches, so that the application sees no error",
    "direct": "direct events beside the transactions",
    "failing-handlers": "consumer handlers that raise after they have written",
    "lost-transactions": "consumer handlers that lose their transaction and go on, as after a caught deadlock",
    "pauses": "the stream of the consumer's answers is paused and resumed",
}
"""What the processes do."""
FAULTS = {
    "redis-down": "Redis is killed, and started again with its data",
    "stall-redis": "Redis hangs",
    "cut-redis": "every connection to Redis is closed",
    "silence-mysql": "the database answers nothing",
    "mysql-restart": "the database is killed, and started again",
    "kill-instance": "one producer or worker is killed",
    "kill-worker": "all workers are killed",
}
"""What is done to them. ``loadtest run`` has the same faults."""
FAILOVERS = {
    "mysql-switchover": "primary and replica change roles; connections to the old primary stay open",
    "mysql-failover": "the primary is killed, and its replica takes over",
    "redis-switchover": "an operator asks for a failover",
    "redis-failover": "a primary is killed, and a replica that is behind takes over",
    "freeze-redis": "a primary hangs until its replica has taken over, and then goes on",
    "move-redis-slot": "a shard moves to another primary of the cluster",
}
"""What is done to servers that have replicas."""
PARTS = ACTIVITIES | FAULTS | FAILOVERS


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """``seconds`` of chaos, ``without`` some of the ``PARTS``.

    Afterwards everything must finish. What has not moved for ``patience`` seconds is stuck.
    """

    seconds: float = 60.0
    seed: int = 1
    producers: int = 8
    workers: int = 2
    patience: float = 20.0
    db: Literal["mariadb", "mysql"] = "mariadb"
    db_replica: bool = False
    redis: Literal["single", "sentinel", "cluster"] = "single"
    without: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        unknown = sorted(self.without - PARTS.keys())
        if unknown:
            raise PlanError(f"{', '.join(unknown)}: no such part; choose from: {', '.join(PARTS)}")

    def loses_entries(self, kind: str) -> bool:
        """Whether Redis may lose entries that it has acknowledged during such a fault."""
        return kind in ("redis-failover", "freeze-redis") or (kind, self.redis) == ("redis-switchover", "sentinel")


def schedule(plan: Plan) -> list[Fault]:
    """The faults in order. Faults of the same server do not overlap, and all end a little before the run does."""
    rng = random.Random(plan.seed)
    last = plan.seconds * 0.9
    faults = [
        *(_redis(rng, last) if plan.redis == "single" else _replicated_redis(rng, last, plan.redis)),
        *(_database_pair if plan.db_replica else _database)(rng, last),
        *_processes(rng, last),
    ]
    return sorted((fault for fault in faults if fault.kind not in plan.without), key=lambda fault: fault.at)


def _redis(rng: random.Random, last: float) -> Iterator[Fault]:
    at = rng.uniform(1.0, 3.0)
    while True:
        # Half of the time Redis hangs for longer than the relay waits. Then it executes commands that the relay gave
        # up.
        kind: Kind = rng.choice(("redis-down", "stall-redis", "cut-redis"))
        seconds = 0.0 if kind == "cut-redis" else round(rng.uniform(0.2, 2.0), 1)
        if at + seconds > last:
            return
        yield Fault(kind, round(at, 1), seconds)
        at += seconds + rng.uniform(1.0, 4.0)


def _database(rng: random.Random, last: float) -> Iterator[Fault]:
    # This comes last, because killing a process would hide that it hangs for ever.
    silence = min(5.0, last / 2)
    yield Fault("mysql-restart", round(rng.uniform(0.1, 0.8) * (last - silence), 1))
    yield Fault("silence-mysql", round(last - silence, 1), silence)


def _replicated_redis(rng: random.Random, last: float, redis: str) -> Iterator[Fault]:
    # Sentinel takes some ten seconds to make a former primary a replica.
    failover = 15.0 if redis == "sentinel" else 6.0
    takes = {"redis-failover": failover, "redis-switchover": failover, "freeze-redis": failover, "cut-redis": 1.0}
    kinds = [*takes, *["move-redis-slot"] * 3 * (redis == "cluster")]
    rng.shuffle(kinds)
    at = rng.uniform(1.0, 3.0)
    for kind in itertools.cycle(kinds):
        if at > last:
            return
        seconds = round(rng.uniform(0.1, 1.0), 1) if kind in ("redis-failover", "move-redis-slot") else 0.0
        yield Fault(cast(Kind, kind), round(at, 1), seconds)
        at += takes.get(kind, 2.0) + rng.uniform(0.0, 1.0)


def _database_pair(rng: random.Random, last: float) -> Iterator[Fault]:
    at, failover = rng.uniform(1.0, 2.0), rng.uniform(0.7, 0.8) * last
    while at < failover - 2.0:
        yield Fault(cast(Kind, "mysql-switchover"), round(at, 1))
        at += rng.uniform(4.0, 12.0)
    yield Fault(cast(Kind, "mysql-failover"), round(failover, 1))


def _processes(rng: random.Random, last: float) -> Iterator[Fault]:
    at = rng.uniform(1.0, 3.0)
    while at < last - 1.0:
        kind: Kind = rng.choice(("kill-instance", "kill-instance", "kill-worker"))
        yield Fault(kind, round(at, 1), round(rng.uniform(0.0, 1.0), 1))
        at += rng.uniform(2.0, 5.0)

"""Generate a chaos run's fault and operator schedules from its seed.

``Plan.setbacks`` enables setbacks (database failovers and restores that lose commits), plus a move to another Redis.

``--silences`` adds these faults:

- ``mysql-blackout``, ``redis-blackout``: Existing connections go silent permanently, as do any opened during a blackout
  of up to 7 s.
- ``forget-mysql``, ``forget-redis``: Existing connections go silent permanently, as if a NAT had dropped them.
  Sometimes the workers are then killed, so their hosts seem to vanish.
"""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Literal

from loadtest.chaos.shared import DURABLE
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import Fault

__all__ = ["ACTIVITIES", "DEPLOYS", "MISTAKES", "PARTS", "UNDOING", "Plan", "operations", "schedule"]

ACTIVITIES = {
    "rollbacks": "transactions that are rolled back",
    "savepoints": "savepoints, half of them rolled back",
    "plain-savepoints": "savepoints that are rolled back in plain SQL, without SQLAlchemy's knowledge",
    "deadlocks": "deadlocks that the application catches before it commits",
    "hidden-deadlocks": "deadlocks that a stored procedure catches, so that the application sees no error",
    "django": "if Django is installed, two producers and every second worker use it for their transactions",
    "direct": "direct events, published alongside the transactions",
    "taps": "players that publish taps, sometimes in bursts that overload the hubs, and query presence",
    "failing-handlers": "consumer handlers that raise after they have written",
    "waiting-handlers": "consumer handlers that write and then raise RetryLater, sometimes more than ten times",
    "full-pages": "consumer handlers that often fill their batches, stall at random, and deadlock on a ranking table",
    "lost-transactions": "consumer handlers that lose their transaction and go on, as after a caught deadlock",
    "scheduled": "events that are scheduled, and sometimes cancelled",
    "record-now": "events whose channels are locked at the call, also in savepoints and before deadlocks",
    "short-retention": "the streams keep their entries for 5 s instead of an hour",
    "snapshots": "clients that cannot recover get a snapshot from the database",
}
"""The workloads that the processes run."""
OPERATIONS = {
    "pauses": "the consumer or a stream is paused and resumed",
    "reshard": "a stream is resharded",
}
"""The operator's actions during the faults."""
LOSSES = {
    "flush-redis": "FLUSHALL",
    "empty-redis": "Redis is killed, and started again without its data",
    "restore-redis": "Redis is killed, and started again with an older copy",
    "restore-redis-twice": "Redis is restored twice in a row from the same copy",
}
"""The faults that make a standalone Redis lose data."""
FAULTS = {
    "redis-down": "Redis is killed, and started again with its data",
    "stall-redis": "Redis hangs",
    "cut-redis": "every connection to Redis is closed",
    "silence-mysql": "all database replies are dropped",
    "mysql-restart": "the database is killed, and started again",
    "kill-instance": "one producer or worker is killed",
    "kill-worker": "all workers are killed",
}
"""The basic faults. ``loadtest run`` has the same ones."""
SILENCES = {
    "mysql-blackout": "all database traffic is dropped for a while, and the affected connections never recover",
    "redis-blackout": "the same for Redis",
    "forget-mysql": "existing database connections go silent permanently; new ones work",
    "forget-redis": "the same for Redis",
}
"""The faults that ``Plan.silences`` enables. They blackhole connections, so the server never sees them close."""
FAILOVERS = {
    "mysql-switchover": "primary and replica change roles; connections to the old primary stay open",
    "mysql-failover": "the primary is killed, and its replica takes over",
    "redis-switchover": "an operator asks for a failover",
    "redis-failover": "a primary is killed, and a replica that is behind takes over",
    "freeze-redis": "a primary hangs until its replica has taken over, and then goes on",
    "move-redis-slot": "a shard moves to another primary of the cluster",
}
"""The faults for servers that have replicas."""
SETBACKS = {
    "mysql-lagging-failover": "the primary is killed, and a replica that is behind takes over",
    "mysql-restore": "a backup is loaded into the running database",
    "move-redis": "a rolling deploy switches the processes to a new, empty Redis",
}
"""The faults that ``Plan.setbacks`` enables."""
UNDOING = ("mysql-lagging-failover", "mysql-restore")
"""The setbacks in which the database loses commits."""
SERVER_CHANGES = ("mysql-restart", "mysql-switchover", "mysql-failover", "mysql-lagging-failover")
"""The faults after which the database runs on another server, or on one with another start time."""
MISTAKES = {
    "stray-redis-process": "an extra producer and its worker briefly use Redis database /1 instead of /0",
    "wrong-redis-deploy": "a deploy uses Redis database /1, and is rolled back soon after the relay has moved there",
}
"""The misconfigurations that ``Plan.setbacks`` adds if there is a single Redis."""
DEPLOYS = frozenset({"move-redis", "wrong-redis-deploy"})
"""The faults that restart all hubs, producers and workers with a different ``redis_url``."""
PARTS = ACTIVITIES | OPERATIONS | FAULTS | LOSSES | SILENCES | FAILOVERS | SETBACKS | MISTAKES

_RECONCILE_SECONDS = 10.0
"""Time reserved for the relay to reconcile the first setback, before any Redis data loss is scheduled."""


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The configuration of a chaos run.

    Faults are injected for ``seconds``, and ``without`` names the ``PARTS`` to disable. Afterward, the backlog must
    drain. It counts as stuck if it makes no progress for ``patience`` seconds.
    """

    seconds: float = 60.0
    seed: int = 1
    producers: int = 6
    workers: int = 2
    hubs: int = 2
    patience: float = 20.0
    db: Literal["mariadb", "mysql"] = "mariadb"
    db_replica: bool = False
    setbacks: bool = False
    silences: bool = False
    redis: Literal["single", "sentinel", "cluster"] = "single"
    without: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        unknown = sorted(self.without - PARTS.keys())
        if unknown:
            raise PlanError(f"{', '.join(unknown)}: no such part; choose from: {', '.join(PARTS)}")
        if self.silences and (self.db_replica or self.setbacks or self.redis != "single"):
            raise PlanError("--silences needs one database and one Redis; leave out the other options for servers")

    @property
    def activities(self) -> list[str]:
        """The enabled workloads.

        Any four consecutive seeds cover all combinations of short retention and snapshots.
        """
        unchosen = {name for bit, name in enumerate(("short-retention", "snapshots")) if not self.seed >> bit & 1}
        chosen = sorted(ACTIVITIES.keys() - self.without - unchosen)
        return [*chosen, "setbacks"] if self.undoes_events else chosen

    @property
    def undoes_events(self) -> bool:
        """Whether the database loses commits."""
        return self.setbacks and not self.without.issuperset(UNDOING)

    @property
    def reshards_first(self) -> bool:
        """Whether to reshard before the faults start.

        Resharding seldom finishes during the faults, so two out of three seeds also reshard beforehand.
        """
        return "reshard" not in self.without and self.seed % 3 != 2

    def loses_entries(self, kind: str) -> bool:
        """Return whether this kind of fault can make Redis lose acknowledged entries."""
        return kind in LOSSES or kind == "redis-failover" or self.has_two_primaries(kind)

    def has_two_primaries(self, kind: str) -> bool:
        """Return whether a replaced Redis primary may keep acknowledging entries during this kind of fault."""
        is_by_sentinel = (kind, self.redis) == ("redis-switchover", "sentinel")
        return kind == "freeze-redis" or kind in DEPLOYS or is_by_sentinel


def schedule(plan: Plan) -> list[Fault]:
    """Return the faults in chronological order.

    They are scheduled within roughly the first 90% of the run. The fault runner keeps faults on the same server from
    overlapping.
    """
    rng = random.Random(plan.seed)
    last = plan.seconds * 0.9
    faults = list(_redis(rng, last) if plan.redis == "single" else _replicated_redis(rng, last, plan.redis))
    if plan.setbacks:
        faults = _with_setbacks(plan, rng, last, faults)
    else:
        faults += (_database_pair if plan.db_replica else _database)(rng, last)
    faults += _processes(rng, last)
    if plan.silences:
        faults += _silences(rng, last)
    moves = [fault for fault in faults if fault.kind == "move-redis"]
    if moves:
        faults += _mistakes(plan, rng, moves[0].at)
    return sorted((fault for fault in faults if fault.kind not in plan.without), key=lambda fault: fault.at)


def operations(plan: Plan) -> list[Fault]:
    """Return the operator's steps in order. Each waits for the previous step of its kind, but not for any fault."""
    rng = random.Random(f"{plan.seed} operations")
    kinds = ("pause-consumer", "pause-room", f"pause-{DURABLE}", "reshard-room", "reshard-room", f"reshard-{DURABLE}")
    steps, at = [], rng.uniform(1.0, 4.0)
    for kind in _shuffled_cycle(rng, kinds):
        # Consumer pauses can outlast the short retention period.
        seconds = round(rng.uniform(0.5, 8.0 if kind == "pause-consumer" else 2.0), 1) * kind.startswith("pause")
        if at > plan.seconds * 0.9:
            break
        if ("pauses" if kind.startswith("pause") else "reshard") not in plan.without:
            steps.append(Fault(kind, round(at, 1), seconds))
        at += (seconds or 3.0) + rng.uniform(0.5, 3.0)
    return steps


def _shuffled_cycle(rng: random.Random, kinds: Sequence[str]) -> Iterator[str]:
    """Yield the kinds endlessly, reshuffling each round, so that even a short run covers many of them."""
    while True:
        yield from rng.sample(kinds, len(kinds))


def _redis(rng: random.Random, last: float) -> Iterator[Fault]:
    at, saved = rng.uniform(1.0, 3.0), False
    for kind in _shuffled_cycle(rng, ("redis-down", "stall-redis", "cut-redis", *LOSSES)):
        # Refresh the backup only sometimes, so that it may predate other losses and resharding.
        if not saved or rng.random() < 0.4:
            yield Fault("save-redis", round(at - 0.2, 1))
            at, saved = at + rng.uniform(0.2, 1.5), True
        # About half of the stalls outlast the relay's timeout, so Redis later executes commands the relay has
        # abandoned.
        seconds = 0.0 if kind in ("cut-redis", "flush-redis") else round(rng.uniform(0.2, 2.0), 1)
        if at + seconds > last:
            return
        yield Fault(kind, round(at, 1), seconds)
        at += seconds + rng.uniform(0.5, 3.0)


def _database(rng: random.Random, last: float) -> Iterator[Fault]:
    # Schedule the database hang last. If it left a process stuck forever, a later kill would hide that.
    silence = min(5.0, last / 2)
    yield Fault("mysql-restart", round(rng.uniform(0.1, 0.8) * (last - silence), 1))
    yield Fault("silence-mysql", round(last - silence, 1), silence)


def _replicated_redis(rng: random.Random, last: float, redis: str) -> Iterator[Fault]:
    # Sentinel takes about ten seconds to demote a former primary to a replica.
    failover = 15.0 if redis == "sentinel" else 6.0
    takes = {"redis-failover": failover, "redis-switchover": failover, "freeze-redis": failover, "cut-redis": 1.0}
    kinds = [*takes, "flush-redis", "flush-redis", *["move-redis-slot"] * 3 * (redis == "cluster")]
    rng.shuffle(kinds)
    at = rng.uniform(1.0, 3.0)
    for kind in itertools.cycle(kinds):
        if at > last:
            return
        seconds = round(rng.uniform(0.1, 1.0), 1) if kind in ("redis-failover", "move-redis-slot") else 0.0
        yield Fault(kind, round(at, 1), seconds)
        at += takes.get(kind, 2.0) + rng.uniform(0.0, 1.0)


def _database_pair(rng: random.Random, last: float) -> Iterator[Fault]:
    at, failover = rng.uniform(1.0, 2.0), rng.uniform(0.7, 0.8) * last
    while at < failover - 2.0:
        yield Fault("mysql-switchover", round(at, 1))
        at += rng.uniform(4.0, 12.0)
    yield Fault("mysql-failover", round(failover, 1))


def _with_setbacks(plan: Plan, rng: random.Random, last: float, of_redis: Sequence[Fault]) -> list[Fault]:
    """Combine the Redis faults with the setbacks.

    Even a short run includes both kinds of setback and, with a standalone Redis, the move. Odd seeds start with the
    failover.
    """
    kinds = list(UNDOING)
    if plan.seed % 2 == 0:
        kinds.reverse()
    first = Fault(kinds[0], round(rng.uniform(0.05, 0.15) * last, 1), round(rng.uniform(0.5, 3.0), 1))
    calm_until = first.at + first.seconds + min(_RECONCILE_SECONDS, last / 3)
    faults = [first, *(one for one in of_redis if one.at > calm_until or not plan.loses_entries(one.kind))]

    at = calm_until
    for kind in itertools.chain(kinds[1:], _shuffled_cycle(rng, (*kinds, "mysql-switchover"))):
        seconds = 0.0 if kind == "mysql-switchover" else round(rng.uniform(0.5, 3.0), 1)
        faults.append(Fault(kind, round(at, 1), seconds))
        at += seconds + rng.uniform(3.0, 12.0)
        if at > last:
            break
    if plan.redis == "single":
        faults.append(Fault("move-redis", round(rng.uniform(calm_until, max(calm_until, last * 0.8)), 1)))
    return faults


def _mistakes(plan: Plan, rng: random.Random, move_at: float) -> Iterator[Fault]:
    """Schedule the misconfigurations.

    The stray process comes before the move, and the wrong deploy after it.
    """
    yield Fault("stray-redis-process", round(rng.uniform(0.0, 0.9) * move_at, 1), round(rng.uniform(2.0, 6.0), 1))
    # The rollback restores only events within the retention period. With a short one, the subscriber would legitimately
    # miss events.
    if "short-retention" not in plan.activities:
        yield Fault("wrong-redis-deploy", round(move_at + 0.1, 1), round(rng.uniform(2.0, 6.0), 1))


def _silences(rng: random.Random, last: float) -> Iterator[Fault]:
    """Schedule the blackholed connections.

    Each server gets at least one fault of each kind, however short the run is.
    """
    for kinds in (("mysql-blackout", "forget-mysql"), ("redis-blackout", "forget-redis")):
        count = max(2, round(last / 12))
        for index, kind in zip(range(count), _shuffled_cycle(rng, kinds), strict=False):
            at = round((index + rng.uniform(0.1, 0.6)) * last / count, 1)
            yield Fault(kind, at, round(rng.uniform(1.0, 7.0), 1) if "blackout" in kind else 0.0)
            if kind == "forget-mysql" and rng.random() < 0.5:
                # To the database, it looks as if the workers' hosts vanished mid-transaction.
                yield Fault("kill-worker", round(at + 0.2, 1), 0.5)


def _processes(rng: random.Random, last: float) -> Iterator[Fault]:
    at = rng.uniform(1.0, 3.0)
    while at < last - 1.0:
        kind = rng.choice(("kill-instance", "kill-instance", "kill-worker"))
        yield Fault(kind, round(at, 1), round(rng.uniform(0.0, 1.0), 1))
        at += rng.uniform(2.0, 5.0)

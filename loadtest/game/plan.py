"""The options of a load test. Wrong ones are refused before anything is started."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Sequence
from typing import Literal

import msgspec

from game_server.rules.settings import Rules
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import ERASES_MEMORY, Fault

__all__ = ["Pace", "Plan", "Thresholds"]

RULES = msgspec.json.encode(
    {
        "score_board": 2_500,
        "roulette": 2_500,
        "games": {
            "cards": {"intro": 1_500, "round": 6_000, "reveal": 1_500},
            "racing": {"countdown": 1_500, "length": 900, "limit": 20_000},
        },
    }
).decode()
"""With these rules a room plays all its games in half a minute."""


@dataclasses.dataclass(frozen=True, slots=True)
class Pace:
    """How people play.

    - ``think``: how many seconds they take to react, from and to.
    - ``taps``: tap messages per second in a race, at most five, with three to eight taps each.
    - ``emotes``: emotes per second.
    - ``drops``: the share of players who lose their connection about every ten seconds.
    - ``slow``: the share of players who stop reading for one to two seconds, about every five seconds.
    """

    think: tuple[float, float] = (0.4, 2.5)
    taps: float = 4.0
    emotes: float = 0.05
    drops: float = 0.05
    slow: float = 0.02


@dataclasses.dataclass(frozen=True, slots=True)
class Thresholds:
    """Limits in milliseconds, and for the number of errors. None means no limit."""

    input_p99: float | None = None
    commit_p99: float | None = None
    errors: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """A load test. ``targets`` are the WebSocket URLs of your own deployment. Without them, servers are started.

    - ``processes``: how many processes run players. 0 depends on the number of CPUs.
    - ``routed``: the players of a room meet at the server of its shard. Otherwise they are spread over all servers.
    - ``own_cores``: each game server has a core to itself. Everything else shares the other cores.
    - ``count_work``: the game servers keep metrics, and the result says how much each did.
    - ``creations``: how many further rooms are created per second, without being played in.
    - ``drain``: how many seconds the rooms have to come to their end when the time is over.
    - ``rules``: JSON for ``python -m game_server --rules``.
    - ``checkout``: the directory with the code of the game servers and the workers, if it is not this checkout.
    """

    rooms: int = 20
    players: int = 5
    seconds: float = 30.0
    ramp: float = 5.0
    processes: int = 0
    creations: float = 0.0
    drain: float = 45.0
    seed: int = 1
    targets: tuple[str, ...] = ()
    db: Literal["mariadb", "mysql", "sqlite"] = "mariadb"
    instances: int = 1
    routed: bool = False
    own_cores: bool = False
    count_work: bool = False
    mode: Literal["hybrid", "polling"] = "hybrid"
    rules: str = RULES
    faults: tuple[Fault, ...] = ()
    pace: Pace = Pace()
    thresholds: Thresholds = Thresholds()
    checkout: str = ""

    def __post_init__(self) -> None:
        _check(self)

    @property
    def client_processes(self) -> int:
        """How many processes run players."""
        return self.processes or max(1, min((os.cpu_count() or 2) - 1, self.rooms, 8))

    @property
    def shards(self) -> int:
        """The shard count of the room stream. Each shard adds read cost, so there are no more than routing needs."""
        return self.instances if self.routed else 1

    @property
    def erases_memory(self) -> bool:
        """Whether a fault deletes direct events that Redis had acknowledged."""
        return any(fault.kind in ERASES_MEMORY for fault in self.faults)


def _check(plan: Plan) -> None:
    if plan.rooms < 1 or not 2 <= plan.players <= 9:
        raise PlanError("use at least one room, and 2 to 9 players")
    if plan.seconds <= 0 or plan.ramp < 0 or plan.drain < 0 or plan.creations < 0 or plan.processes < 0:
        raise PlanError("seconds must be above 0, and no other number below it")
    low, high = plan.pace.think
    if not 0 <= low <= high or not 0 < plan.pace.taps <= 5:
        raise PlanError("the first think time must not be longer than the second, and taps must be at most 5")
    for share in (plan.pace.drops, plan.pace.slow):
        if not 0 <= share <= 1:
            raise PlanError("a share must be between 0 and 1")
    if plan.targets and plan.faults:
        raise PlanError("faults do not work with --target: nothing is killed there")
    if plan.count_work and (plan.targets or plan.faults):
        raise PlanError("--count-work needs servers of its own that run from start to end: no --target, no --fault")
    if plan.targets and plan.own_cores:
        raise PlanError("--own-cores does not work with --target: no server is started")
    if plan.db == "sqlite" and plan.instances != 1:
        raise PlanError("SQLite works with one server only; use --instances 1, or --db mariadb")
    if plan.db == "sqlite" and any(
        fault.kind in ("mysql-restart", "silence-mysql", "kill-worker") for fault in plan.faults
    ):
        raise PlanError("with SQLite there is no database server and no worker to kill")
    try:
        msgspec.json.decode(plan.rules, type=Rules)
    except msgspec.DecodeError as error:
        raise PlanError(f"wrong rules: {error}") from None
    _check_times(plan.faults, plan.seconds)


def _check_times(faults: Sequence[Fault], seconds: float) -> None:
    for fault in faults:
        if fault.at + fault.seconds > seconds:
            raise PlanError(f"{fault} does not end within the {seconds:g} s of the test")

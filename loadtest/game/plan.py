"""Load test options, which are validated before any server is started."""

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
"""Game timings that let a room finish all its games in about 30 seconds."""


@dataclasses.dataclass(frozen=True, slots=True)
class Pace:
    """How the simulated players behave.

    - ``think``: minimum and maximum reaction time, in seconds.
    - ``taps``: tap messages per second in a race (at most five). Each message carries three to eight taps.
    - ``emotes``: emotes per second.
    - ``drops``: fraction of players who lose their connection about every ten seconds.
    - ``slow``: fraction of players who stop reading for one to two seconds, about every five seconds.
    """

    think: tuple[float, float] = (0.4, 2.5)
    taps: float = 4.0
    emotes: float = 0.05
    drops: float = 0.05
    slow: float = 0.02


@dataclasses.dataclass(frozen=True, slots=True)
class Thresholds:
    """The maximum p99 latencies (in milliseconds) and error count for a run to pass. None means no limit."""

    input_p99: float | None = None
    commit_p99: float | None = None
    errors: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The options for one load test.

    - ``targets``: WebSocket URLs of an existing deployment. If empty, the test starts its own servers.
    - ``processes``: number of player processes. If 0, it is chosen from the CPU count.
    - ``routed``: connect a room's players to the server for its shard, instead of spreading them over all servers.
    - ``own_cores``: give each game server a dedicated core. Everything else shares the remaining cores.
    - ``count_work``: enable metrics on the game servers, and report how many events each one handled.
    - ``creations``: extra rooms to create per second. Nobody plays in them.
    - ``drain``: seconds that open rooms get to finish after the test period ends.
    - ``rules``: JSON for ``python -m game_server --rules``.
    - ``checkout``: directory containing the code for the game servers and workers. Defaults to this checkout.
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
        if self.processes > self.rooms and not self.creations:
            return self.rooms
        return self.processes or max(1, min((os.cpu_count() or 2) - 1, self.rooms, 8))

    @property
    def shards(self) -> int:
        """The room stream's shard count. Each shard adds read overhead, so use only as many as routing needs."""
        return self.instances if self.routed else 1

    @property
    def erases_memory(self) -> bool:
        """Whether a fault deletes direct events that Redis had acknowledged."""
        return any(fault.kind in ERASES_MEMORY for fault in self.faults)


def _check(plan: Plan) -> None:
    if plan.rooms < 1 or not 2 <= plan.players <= 9:
        raise PlanError("use at least one room, and 2 to 9 players")
    if plan.seconds <= 0 or plan.ramp < 0 or plan.drain < 0 or plan.creations < 0 or plan.processes < 0:
        raise PlanError("--seconds must be positive, and --ramp, --drain, --creations and --processes not negative")
    low, high = plan.pace.think
    if not 0 <= low <= high or not 0 < plan.pace.taps <= 5:
        raise PlanError("--think needs 0 <= minimum <= maximum, and --taps must be above 0 and at most 5")
    for share in (plan.pace.drops, plan.pace.slow):
        if not 0 <= share <= 1:
            raise PlanError("--drops and --slow must be between 0 and 1")
    if plan.targets and plan.faults:
        raise PlanError("--fault can't be used with --target, because the test kills only servers that it started")
    if plan.count_work and (plan.targets or plan.faults):
        raise PlanError(
            "--count-work can't be used with --target or --fault: the test's own servers must run throughout"
        )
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
        raise PlanError(f"invalid --rules: {error}") from None
    _check_times(plan.faults, plan.seconds)


def _check_times(faults: Sequence[Fault], seconds: float) -> None:
    for fault in faults:
        if fault.at + fault.seconds > seconds:
            raise PlanError(f"{fault} does not end within the {seconds:g} s of the test")

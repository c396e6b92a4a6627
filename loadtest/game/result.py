"""The result of a load test, which feeds the terminal, JSON and HTML reports."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from game_server.demo.evidence import Rows
from game_server.demo.verdict import Verdict
from loadtest.game.monitor import Reading
from loadtest.game.plan import Plan, Thresholds
from loadtest.game.player import PlayerLog
from loadtest.game.player_process import ProcessLog
from loadtest.game.samples import COMMIT, CREATE, INPUT, MOVE, WAYS, Samples, Summary
from loadtest.harness.faults import recovered_after
from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.faults import Occurrence

__all__ = [
    "ERROR_LEGEND",
    "FAULT_COLUMNS",
    "Judgement",
    "Recovery",
    "Result",
    "add_commit_samples",
    "check_thresholds",
    "judgement_of",
    "means",
    "peaks",
    "recoveries",
]

ERROR_LEGEND = "Each error starts with the failed request, or with 'unasked' if the server reported it on its own."
FAULT_COLUMNS = ("start, s", "duration, s", "inputs worked after, s", "outbox empty after, s", "errors")

_SETTLE_SECONDS = 1.0
"""How long after recovery the latency samples are still attributed to the fault."""
_CPU_STEAL_WARNING_CORES = 0.02
"""CPU steal, in cores, that is enough to affect a p99."""


@dataclasses.dataclass(frozen=True, slots=True)
class Judgement:
    """The violations that the verdict found. A run passes only if the counts from ``lost`` to ``stuck`` are all 0.

    - ``stuck``: rooms that didn't finish, plus players who couldn't rejoin.
    - ``acknowledged_and_lost``: direct inputs that Redis acknowledged before losing its data. The relay can't prevent
      this, so they aren't violations.
    - ``clients_only``: only the clients' logs were compared, because the test has no access to the target's database or
      stream.
    """

    clients_only: bool = False
    lost: int = 0
    duplicated: int = 0
    out_of_order: int = 0
    wrong_results: int = 0
    stuck: int = 0
    acknowledged_and_lost: int = 0
    detail: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    problems: Sequence[str] = ()

    @property
    def ok(self) -> bool:
        """Whether every guarantee held."""
        return not (self.lost or self.duplicated or self.out_of_order or self.wrong_results or self.stuck)

    @property
    def counts(self) -> list[tuple[int, str]]:
        """The counts that decide ``ok``, with their labels."""
        return [
            (self.lost, "lost"),
            (self.duplicated, "duplicated"),
            (self.out_of_order, "out of order"),
            (self.wrong_results, "wrong result" if self.wrong_results == 1 else "wrong results"),
            (self.stuck, "stuck room or player" if self.stuck == 1 else "stuck rooms or players"),
        ]


@dataclasses.dataclass(frozen=True, slots=True)
class Recovery:
    """How the system recovered from one fault.

    ``inputs`` is the number of seconds from the end of the fault until inputs succeeded again, or None if they never
    did. ``outbox`` is the time until the outbox backlog cleared, or None if that took over 30 seconds. ``refused``
    counts the errors that players saw during the fault and the recovery.
    """

    fault: str
    at: float
    lasted: float
    inputs: float | None
    outbox: float | None
    refused: int
    went_wrong: str = ""


@dataclasses.dataclass(slots=True)
class Result:
    """The result of a run.

    - ``began``: start time, in Unix seconds.
    - ``stage``: software versions and machine details.
    - ``ways``: latencies by delivery path, excluding the periods affected by faults.
    - ``everything``: the same latencies, including those periods.
    - ``broken``: descriptions of the violated thresholds.
    - ``stolen_cpus``: average CPU steal, in cores (time that this virtual machine spent waiting for its host).
    - ``work``: event counters for each game server.
    """

    plan: Plan
    began: float
    seconds: float
    stage: Mapping[str, Any]
    samples: Samples
    readings: Sequence[Reading]
    ways: Mapping[str, Summary]
    everything: Mapping[str, Summary]
    recoveries: Sequence[Recovery]
    judgement: Judgement
    rooms_begun: int
    rooms_done: int
    players: int
    closes: Mapping[int, int]
    clock: str
    broken: Sequence[str] = ()
    stolen_cpus: float = 0.0
    work: Mapping[str, Mapping[str, int]] = dataclasses.field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether all guarantees and thresholds were met."""
        return self.judgement.ok and not self.broken

    @property
    def headline(self) -> str:
        """Whether the run passed, and why."""
        if self.ok:
            return "Passed: no delivery guarantee or threshold was violated."
        violations = [f"{count:,} {label}" for count, label in self.judgement.counts if count]
        return f"Failed: {'; '.join([*violations, *self.broken])}."

    @property
    def totals(self) -> str:
        """A sentence about the load that the run generated."""
        return (
            f"{quantity(self.players, 'player')} opened {quantity(self.rooms_begun, 'room')} and finished the match in"
            f" {self.rooms_done:,}. Together, they received {self.samples.frames / self.seconds:,.0f} messages per"
            " second."
        )

    @property
    def caveats(self) -> list[str]:
        """What the verdict doesn't cover."""
        caveats = []
        if self.judgement.clients_only:
            caveats.append(
                "Only the clients' logs were checked, so an event that reached no client would go unnoticed."
            )
        if self.plan.erases_memory:
            inputs = quantity(self.judgement.acknowledged_and_lost, "acknowledged input")
            caveats.append(
                f"Erasing Redis lost {inputs}. Such losses don't fail the run, because inputs are direct events, which"
                " aren't saved in the database."
            )
        return caveats

    @property
    def warning(self) -> str:
        """A warning if CPU steal made the latencies unreliable, or an empty string."""
        if self.stolen_cpus < _CPU_STEAL_WARNING_CORES:
            return ""
        return (
            f"This virtual machine had to wait for its host (average steal time: {self.stolen_cpus:.2f} cores), which"
            " inflates the latencies. Repeat the run, or use dedicated cores."
        )

    def as_json(self) -> dict[str, Any]:
        """Return the data that ``--json`` writes."""
        return {
            "ok": self.ok,
            "verdict": dataclasses.asdict(self.judgement) | {"ok": self.judgement.ok},
            "broken": list(self.broken),
            "ways": {way: dataclasses.asdict(summary) for way, summary in self.ways.items()},
            "ways_with_faults": {way: dataclasses.asdict(summary) for way, summary in self.everything.items()},
            "errors": dict(self.samples.errors.most_common()),
            "recoveries": [dataclasses.asdict(one) for one in self.recoveries],
            "rooms": {"begun": self.rooms_begun, "done": self.rooms_done},
            "players": self.players,
            "frames": self.samples.frames,
            "frames_per_s": round(self.samples.frames / self.seconds, 1),
            "closes": {str(code): count for code, count in sorted(self.closes.items())},
            "cpu": means([reading.cpu for reading in self.readings]),
            "stolen_cpus": self.stolen_cpus,
            "work": self.work,
            "rss_mib": peaks([reading.rss_mib for reading in self.readings]),
            "redis_per_s": _mean([reading.redis_per_s for reading in self.readings]),
            "sql_per_s": _mean([reading.sql_per_s for reading in self.readings]),
            "clock": self.clock,
            "plan": {
                **dataclasses.asdict(self.plan), "faults": [str(fault) for fault in self.plan.faults],
            },
            "stage": dict(self.stage),
        }  # fmt: skip


def judgement_of(verdict: Verdict, log: ProcessLog, *, erased: bool = False, clients_only: bool = False) -> Judgement:
    """Combine the game's verdict with the stuck rooms. Pass ``erased=True`` if a fault caused Redis data loss."""
    outbox, direct = verdict.outbox, verdict.direct
    problems = [*verdict.problems, *(f"room {code} did not finish its match" for code in log.stuck)]
    detail = dataclasses.asdict(verdict)
    del detail["problems"]
    return Judgement(
        clients_only=clients_only,
        lost=outbox.lost + (0 if erased else direct.lost),
        duplicated=outbox.duplicated + direct.duplicated,
        out_of_order=outbox.out_of_order + direct.out_of_order,
        wrong_results=verdict.differing + verdict.torn + verdict.ghosts + verdict.unsettled,
        stuck=len(log.stuck) + (0 if erased else verdict.turned_away),
        acknowledged_and_lost=direct.lost if erased else 0,
        detail=detail,
        problems=problems[:20],
    )


def add_commit_samples(
    rows: Rows, event_ids: Mapping[str, str], players: Sequence[PlayerLog], samples: Samples
) -> None:
    """Add a commit-to-client latency sample for each recorded event and each client that received it.

    ``event_ids`` maps entry IDs to event IDs. The latency runs from the outbox row's ``created_at`` (slightly before
    the commit) to the arrival at the client. Both times come from the same machine's clock. Clients that deliberately
    read slowly, or that were disconnected at the time, are excluded.
    """
    created = {row.event_id: row.created for row in rows.outbox}
    room_created = {row.room: row.created for row in rows.outbox if row.sequence == 1}
    for player in players:
        if player.host and player.welcomes and player.code in room_created:
            at = room_created[player.code]
            samples.add(COMMIT, at / 1000, player.welcome_times[0] - at)
        if player.slow:
            continue
        reconnected = player.welcome_times[1:]
        for (entry_id, type_), arrived in zip(player.events, player.event_times, strict=True):
            if type_ not in ("minigame.recorded", "roulette.recorded"):
                continue
            at = created.get(event_ids.get(entry_id, ""), 0.0)
            if at and not any(at - 1000 <= back <= arrived for back in reconnected):
                samples.add(COMMIT, at / 1000, arrived - at)


def recoveries(
    occurrences: Sequence[Occurrence], samples: Samples, began: float
) -> tuple[list[Recovery], list[tuple[float, float]]]:
    """Return a ``Recovery`` for each fault, and the periods that the faults affected (in Unix seconds)."""
    done = sorted([*samples.at.get(MOVE, ()), *samples.at.get(INPUT, ())])
    failed = sorted(samples.error_times)
    found, spans = [], []
    for one in sorted(occurrences, key=lambda each: each.began):
        inputs = recovered_after(one, done, failed)
        until = one.over + (30.0 if inputs is None else inputs)
        found.append(
            Recovery(
                str(one.fault), one.began - began, one.over - one.began, inputs, one.drained_in,
                sum(one.began <= at <= until for at in failed), one.went_wrong,
            )
        )  # fmt: skip
        spans.append((one.began - 0.2, max(until, one.over + (one.drained_in or 0.0)) + _SETTLE_SECONDS))
    return found, spans


def check_thresholds(thresholds: Thresholds, ways: Mapping[str, Summary], samples: Samples) -> list[str]:
    """Return a description of each violated threshold."""
    broken = []
    for way, bound in ((INPUT, thresholds.input_p99), (COMMIT, thresholds.commit_p99)):
        summary = ways.get(way) or (ways.get(CREATE) if way == COMMIT else None)
        if bound is not None and (summary is None or summary.p99 > bound):
            found = "had no samples" if summary is None else f"was {summary.p99:.1f} ms"
            broken.append(f"{WAYS[way]} p99 {found} (threshold: {bound:g} ms)")
    errors = sum(samples.errors.values())
    if thresholds.errors is not None and errors > thresholds.errors:
        broken.append(f"players saw {quantity(errors, 'error')} (threshold: {thresholds.errors})")
    return broken


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return round(sum(known) / len(known), 1) if known else None


def means(each: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return each part's mean. Skip the first reading, since CPU usage is measured relative to the previous one."""
    parts = {part for reading in each for part in reading}
    rest = each[1:] or each
    return {part: round(sum(reading.get(part, 0.0) for reading in rest) / len(rest), 3) for part in sorted(parts)}


def peaks(each: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return each part's highest value."""
    parts = {part for reading in each for part in reading}
    return {part: round(max(reading.get(part, 0.0) for reading in each), 1) for part in sorted(parts)}

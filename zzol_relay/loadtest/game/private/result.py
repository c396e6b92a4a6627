"""Interpret the result of a load test on a private game, including each fault's impact on the players.

A turn is *calm* if it overlaps neither a fault nor the recovery period that follows.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from typing import Any, ClassVar

from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.error_rate import RECOVERY_SECONDS, faults_during
from zzol_relay.loadtest.game.check import Checked
from zzol_relay.loadtest.game.player import STEP
from zzol_relay.loadtest.game.private.backlog import Leftovers
from zzol_relay.loadtest.game.result import GameResult, mostly_broken
from zzol_relay.loadtest.game.shared import Turn
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.result import INPUT_OUTCOMES, Disturbance, counted

_MIN_BROKEN_TURNS = 3
"""Fewer broken turns than this may be noise: a finished game can have one late timeout among its refusals."""
_FAILURE_COUNTERS = ("internal errors", "uncertain", "cut off", "away after a cut", "back after a cut")
_TURN = f"{STEP}play"
_SLOW_MS = 1000.0
"""A turn is slow if it exceeds both this limit and twice the duration of the slowest turn before the first fault."""


def _moves_among(turns: Counter[Turn]) -> Counter[Turn]:
    return Counter({turn: count for turn, count in turns.items() if turn.is_move})


@dataclasses.dataclass
class PrivateGameResult(GameResult):
    """The result of a run with a private deployment, updated while the test runs."""

    flaw_names: ClassVar[dict[str, tuple[str, str]]] = {
        **GameResult.flaw_names,
        "unanswered": ("wait_for timeout outside faults", "wait_for timeouts outside faults"),
        "unhandled": ("event waiting for a consumer", "events waiting for consumers"),
        "dead_letters": ("dead letter", "dead letters"),
    }

    leftovers: Leftovers | None = None
    checked: Checked | None = None
    """The outcome of ``check()``, or None if the script doesn't define it."""
    never_went_idle: bool = False
    """Whether scheduled events kept the game from ever going idle."""
    last_successes: dict[int, float] = dataclasses.field(default_factory=dict)
    """When each room's latest successful turn began, in seconds into the load, by room number."""

    @property
    def only_check_failed(self) -> bool:
        return bool(self.checked and self.checked.error and self.checked.traceback == self.traceback)

    @property
    def calm_turns(self) -> Counter[Turn]:
        turns = self.turns.items()
        return Counter({turn: count for turn, count in turns if not faults_during(self.faults, turn.began, turn.ended)})

    @property
    def breakdown(self) -> str:
        if self.faults and (text := self._broken_after_faults()):
            return f"the game did not recover: after the last fault, {text}"
        text = super().breakdown
        return f"outside the faults, {text}" if text and self.faults else text

    @property
    def calm_from(self) -> float:
        """When the last fault's recovery period ends, in seconds into the load."""
        return self._faults_over + RECOVERY_SECONDS

    @property
    def _faults_over(self) -> float:
        return max((over for _, _, over in self.faults), default=0.0)

    def works_again(self, complete_until: float = math.inf) -> bool:
        """Return whether the game has recovered: each room has had a success, and at most half of the turns broke.

        Turns before ``calm_from`` are ignored, because even a stuck round may still accept one move from each player.

        Every turn that started before ``complete_until`` has finished. Later turns are left out of the failure rate,
        because their successes are reported sooner than their timeouts.
        """
        if self._rooms_with_success(since=self.calm_from) < len(self._final_rooms):
            return False
        # Subtract a second because turn times are rounded down.
        turns = self._turns_between(self.calm_from, complete_until - 1)
        is_too_early = not turns and complete_until < math.inf
        if is_too_early or mostly_broken(turns):
            return False
        return not mostly_broken(_moves_among(turns))

    @property
    def _final_rooms(self) -> list[int]:
        """The rooms that play until the end of the load. A room that stops earlier may never get to show a recovery."""
        return [room for room in range(self.plan.total_rooms) if not self.plan.stops_early(room)]

    def _rooms_with_success(self, since: float) -> int:
        return sum(self.last_successes.get(room, -math.inf) >= since for room in self._final_rooms)

    def _turns_between(self, first: float, last: float = math.inf) -> Counter[Turn]:
        return Counter({turn: count for turn, count in self.turns.items() if first <= turn.began <= last})

    def _broken_after_faults(self) -> str:
        turns = self._turns_between(self.calm_from)
        if text := mostly_broken(turns):
            return text
        # Check moves separately, so that successful read-only polling can't mask their failures.
        moves = _moves_among(turns)
        broken_moves = sum(count for turn, count in moves.items() if turn.broken)
        if broken_moves >= _MIN_BROKEN_TURNS and (text := mostly_broken(moves)):
            return text
        # Check each room too, so that healthy rooms and ordinary refusals can't mask a broken room.
        rooms = self._broken_rooms()
        if not rooms:
            return ""
        total = self.plan.total_rooms
        where = f" in {len(rooms):,} of {total:,} rooms" if len(rooms) < total else ""
        broken = sum(rooms.values())
        return f"no turn succeeded{where}, and {broken:,} ended in an internal error, a timeout or a lost connection"

    def _broken_rooms(self) -> dict[int, int]:
        """Return the broken turn count of each room that had several broken turns and no success after the faults."""
        # Success requires a move, so this check doesn't apply if the players only read.
        if not _moves_among(self.turns):
            return {}
        calm_from = self.calm_from
        broken: Counter[int] = Counter()
        for turn, count in self._turns_between(calm_from).items():
            has_room_worked = self.last_successes.get(turn.room, -math.inf) >= calm_from
            if turn.broken and not has_room_worked:
                broken[turn.room] += count
        return {room: count for room, count in broken.items() if count >= _MIN_BROKEN_TURNS}

    def _describe_recovery(self) -> str:
        """Describe whether the game recovered from the faults.

        A lack of evidence doesn't fail the run, because a game whose rounds have all ended accepts no more moves.
        """
        if self.works_again():
            return f"The game survived {quantity(len(self.faults), 'fault')}."
        if not self._rooms_with_success(since=self._faults_over):
            return "No turn succeeded after the last fault."
        rooms = self._rooms_with_success(since=self.calm_from)
        total = len(self._final_rooms)
        if 0 < rooms < total:
            return f"Recovery from the last fault was confirmed in only {rooms:,} of {total:,} rooms."
        return "Recovery from the last fault couldn't be confirmed."

    @property
    def delivery_headline(self) -> str:
        if self.checked and self.checked.error:
            reasons = [*self._describe_flaws(), f"check() reported: {self.checked.error}"]
            return f"Failed: {'; '.join(reasons)}"
        if not self.exact:
            return super().delivery_headline
        sentences = [super().delivery_headline]
        if self.faults:
            sentences.append(self._describe_recovery())
        if self.found_no_work:
            sentences.append("No consumer had handled an event before kill-busy-worker.")
        if self.checked:
            sentences.append("check() passed.")
        return " ".join(sentences)

    @property
    def not_judged(self) -> list[str]:
        lines = super().not_judged
        if not self.checked:
            lines.append(
                f"Whether your own data is correct. To verify it, add a check() function to {self.plan.script}."
            )
        if self.faults and not self.works_again() and not self._broken_after_faults():
            lines.append(f"Whether the game recovers from the last fault. {self._why_not_seen()}")
        if self.never_went_idle:
            lines.append("The newest events. The game never became idle, because its scheduled events kept firing.")
        crash = "Whether a consumer survives being killed while it handles events."
        if self.found_no_work:
            lines.append(
                f"{crash} The test waited for a consumer to handle an event, but none did. Have the players cause such"
                " an event, shorten the game's rounds, or raise --patience."
            )
        elif 0 in self.backlogs_at_kills:
            lines.append(f"{crash} The consumers had no backlog when they were killed.")
        return lines

    def _why_not_seen(self) -> str:
        if self.interrupted or self.traceback or self.problems:
            return "The run ended too early to tell."
        if self.turns and not _moves_among(self.turns):
            return "The players only used send(), GET or HEAD, which can't confirm that the game accepts moves."
        # Allow one turn interval so that every player gets a turn, plus a second because turn times are rounded down.
        had_time = self.calm_from + 1 / self.plan.rate + 1 < self.seconds
        if not had_time:
            advice = "Lengthen the last --stage" if self.plan.stages else "Raise --seconds"
            return f"The run ended too soon after the fault. {advice}."
        total = len(self._final_rooms)
        rooms = total - self._rooms_with_success(since=self.calm_from)
        if not rooms:
            return "Most turns after the fault ended in an internal error, a timeout or a lost connection."
        return (
            f"In {rooms:,} of {quantity(total, 'room')}, no turn succeeded in the last"
            f" {self.seconds - self.calm_from:.0f} s. Unless the matches were over, the game may be stuck."
            " To detect that, have check() look for unfinished rounds."
        )

    def _remarks_on_deliveries(self) -> list[str]:
        leftovers = self.leftovers
        if leftovers is None:
            return super()._remarks_on_deliveries()
        waiting = [
            f"Consumer {name!r} still has {quantity(count, 'unhandled event')}."
            for name, count in leftovers.unhandled.items()
        ]
        return [*waiting, *leftovers.errors, *super()._remarks_on_deliveries()]

    def _advice_for_stuck_events(self) -> str:
        return "Check that one of your --run commands runs a worker."

    @property
    def disturbances(self) -> list[Disturbance]:
        """Each fault's impact on the players.

        Impact is measured until the next fault starts or this one ends, whichever is later.
        """
        faults = sorted(self.faults, key=lambda fault: fault[1])
        firsts = [int(at) for _, at, _ in faults]
        usual_ms = self._sum(range(min(firsts, default=0))).percentile(_TURN, 1.0) or 0.0
        slow_ms = max(_SLOW_MS, 2 * usual_ms)
        backlogs = iter(self.backlogs_at_kills)
        found = []
        next_firsts = [*firsts[1:], self.whole_seconds]
        for (kind, at, over), first, next_first in zip(faults, firsts, next_firsts, strict=False):
            seconds = range(first, max(math.ceil(over) + 1, next_first))
            last = max((second for second in seconds if self._is_degraded(second, slow_ms)), default=None)
            held_up = self._held_up(first, next_first, slow_ms) if next_first in firsts else 0
            if held_up:
                last = seconds[-1]
            if last is None:
                lasted = 0
                meanwhile = ["Players saw no internal errors, lost connections or slow turns."]
            else:
                lasted = math.ceil(last + 1 - at)
                meanwhile = _what_players_got(self._sum(range(first, last + 1)))
            if held_up:
                meanwhile.append(
                    f"{quantity(held_up, 'turn was', 'turns were')} still waiting when the next fault began."
                )
            if kind == "kill-busy-worker":
                backlog = quantity(next(backlogs, 0), "unhandled event")
                meanwhile.append(f"The consumers had {backlog} when they were killed.")
            found.append(Disturbance(kind, at, over, lasted, meanwhile))
        return found

    def _held_up(self, first: int, next_first: int, slow_ms: float) -> int:
        """Count the turns that were already slow and still running when the next fault began.

        The timeline can't show them, because it records a turn only in the second when it ends.
        """
        # Subtract a second because turn times are rounded down.
        last_begin = next_first - 1 - slow_ms / 1000
        return sum(
            count for turn, count in self.turns.items() if turn.began <= last_begin and turn.ended >= next_first > first
        )

    def _is_degraded(self, second: int, slow_ms: float) -> bool:
        meter = self.timeline.get(second, Meter())
        is_slow = (meter.percentile(_TURN, 1.0) or 0.0) > slow_ms
        return is_slow or any(meter.counts[sign] for sign in _FAILURE_COUNTERS)

    def _sum(self, seconds: range) -> Meter:
        total = Meter()
        for second in seconds:
            total.add(self.timeline.get(second, Meter()))
        return total

    def as_json(self) -> dict[str, Any]:
        faults = [each._asdict() | {"at": round(each.at, 2), "over": round(each.over, 2)} for each in self.disturbances]
        check = self.checked and {"passed": not self.checked.error, "error": self.checked.error}
        return super().as_json() | {"faults": faults, "check": check, "seed": self.plan.private.seed}


def _what_players_got(meter: Meter) -> list[str]:
    counts = meter.counts
    inputs = (
        (counts["acknowledged"], INPUT_OUTCOMES["acknowledged"]),
        (counts["refused"] - counts["internal errors"], INPUT_OUTCOMES["refused"]),
        (counts["internal errors"], "refused with an internal error"),
        (counts["uncertain"], INPUT_OUTCOMES["uncertain"]),
    )
    without_any = "none was answered" if counts["inputs begun"] else "none was sent"
    lines = [f"Inputs: {counted(*(each for each in inputs if each[0])) or without_any}."]
    if counts["sends"]:
        lines.append(f"Sends: {counts['sends']:,}.")
    if slowest := meter.percentile(_TURN, 1.0):
        lines.append(f"The slowest turn took {slowest / 1000:.1f} s.")
    if counts["cut off"]:
        lines.append(f"Players lost their connection or subscription {quantity(counts['cut off'], 'time')}.")
    if counts["not_recovered"]:
        lines.append(f"{quantity(counts['not_recovered'], 'reconnect')} required a reload (recovered: false).")
    lines += [f"{count:,} × {text}" for text, count in meter.errors.most_common(2)]
    return lines

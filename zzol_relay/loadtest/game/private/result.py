"""The result of a load test on a private deployment of the user's game, and what each fault has meant for players."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from typing import Any, ClassVar

from zzol_relay.loadtest.game.check import Checked
from zzol_relay.loadtest.game.player import STEP
from zzol_relay.loadtest.game.private.backlog import Leftovers
from zzol_relay.loadtest.game.result import GameResult, mostly_broken
from zzol_relay.loadtest.game.shared import Turn
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.result import Disturbance, counted

_AFTERMATH = 5.0
"""Seconds after a fault that still belong to it. Relays and clients pause up to two between attempts to connect."""
_SIGNS_OF_TROUBLE = ("internal errors", "uncertain", "cut off", "away after a cut", "back after a cut")
_TURN = f"{STEP}play"
_SLOW_MS = 1000.0
"""A turn is slow if it takes longer than this, and than twice the slowest one before the first fault."""


@dataclasses.dataclass
class PrivateGameResult(GameResult):
    """It fills while the test runs."""

    flaw_names: ClassVar[dict[str, str]] = {
        **GameResult.flaw_names,
        "unhandled": "waiting for consumers",
        "dead_letters": "dead letters",
    }

    leftovers: Leftovers | None = None
    checked: Checked | None = None
    """None if the file has no ``check``."""
    never_rested: bool = False
    """Its timers have kept the game busy to the end."""

    @property
    def calm_turns(self) -> Counter[Turn]:
        return Counter({turn: count for turn, count in self.turns.items() if not self._is_touched(turn)})

    @property
    def breakdown(self) -> str:
        if self.faults and (text := mostly_broken(self._turns_after_faults())):
            return f"the game did not recover: after the last fault, {text}"
        text = super().breakdown
        return f"outside the faults, {text}" if text and self.faults else text

    def _is_touched(self, turn: Turn) -> bool:
        # The seconds of a turn are rounded down.
        ended_by = turn.ended + 1
        return any(at < ended_by and turn.began < over + _AFTERMATH for _, at, over in self.faults)

    def _calm_from(self) -> float:
        return max((over + _AFTERMATH for _, _, over in self.faults), default=0.0)

    def _turns_after_faults(self) -> Counter[Turn]:
        calm_from = self._calm_from()
        return Counter({turn: count for turn, count in self.turns.items() if turn.began >= calm_from})

    def _may_stand_still(self) -> bool:
        """That fails no run, because a game whose rounds are all over refuses each move too."""
        late_turns = self._turns_after_faults()
        return bool(self.faults and late_turns) and all(turn.refused or turn.broken for turn in late_turns)

    def _outcome(self) -> str:
        if self.checked and self.checked.error:
            others = [f"{count:,} {self.flaw_names[name]}" for name, count in self.flaws.items() if count]
            return f"Failed: {', '.join([*others, f'check() says: {self.checked.error}'])}"
        if not self.exact:
            return super()._outcome()
        faults = f" It survived {len(self.faults)} fault{'s' * (len(self.faults) > 1)}." if self.faults else ""
        if self._may_stand_still():
            faults = " No turn succeeded after the last fault."
        return f"{super()._outcome()}{faults}{' check() holds.' if self.checked else ''}"

    @property
    def not_judged(self) -> list[str]:
        lines = super().not_judged
        if not self.checked:
            lines.append(f"Whether your own data is right. Add a function check() to {self.plan.script}.")
        if self.faults and not self._turns_after_faults():
            lines.append(f"Whether the game recovers from the last fault. {self._why_no_late_turn()}")
        if self._may_stand_still():
            lines.append(
                "Whether the game recovers from the last fault. It accepted no turn after it. Unless all games were"
                " over, the game may stand still: let check() look for rounds that have never ended."
            )
        if self.never_rested:
            lines.append("The newest events. The game never came to rest, because its scheduled events keep firing.")
        if 0 in self.backlogs_at_kills:
            lines.append("Whether a consumer survives a kill in its work. No event was waiting for one at the kill.")
        return lines

    def _why_no_late_turn(self) -> str:
        # Each player has a turn within this time, and the seconds of a turn are rounded down.
        had_time = self._calm_from() + 1 / self.plan.rate + 1 < self.seconds
        if had_time:
            return "No player began a move after it. Unless all games were over, the game may stand still."
        return "No turn came late enough: raise --seconds."

    def _on_deliveries(self) -> list[str]:
        leftovers = self.leftovers
        if leftovers is None:
            return super()._on_deliveries()
        waiting = [
            f"{count:,} events still wait for the consumer {name!r}." for name, count in leftovers.unhandled.items()
        ]
        return [*waiting, *leftovers.errors, *super()._on_deliveries()]

    def _on_stuck(self) -> str:
        return "Does one of your commands run a worker?"

    @property
    def disturbances(self) -> list[Disturbance]:
        """The seconds of a fault end when the next one begins, but not before it is over itself."""
        faults = sorted(self.faults, key=lambda fault: fault[1])
        firsts = [int(at) for _, at, _ in faults]
        usual_ms = self._sum(range(min(firsts, default=0))).percentile(_TURN, 1.0) or 0.0
        slow_ms = max(_SLOW_MS, 2 * usual_ms)
        backlogs = iter(self.backlogs_at_kills)
        found = []
        next_firsts = [*firsts[1:], self.whole_seconds]
        for (kind, at, over), first, next_first in zip(faults, firsts, next_firsts, strict=False):
            seconds = range(first, max(math.ceil(over) + 1, next_first))
            last = max((second for second in seconds if self._is_troubled(second, slow_ms)), default=None)
            held_up = self._held_up(first, next_first, slow_ms) if next_first in firsts else 0
            if held_up:
                last = seconds[-1]
            if last is None:
                lasted = 0
                meanwhile = ["Players noticed nothing."]
            else:
                lasted = math.ceil(last + 1 - at)
                meanwhile = _what_players_got(self._sum(range(first, last + 1)))
            if held_up:
                meanwhile.append(f"{held_up:,} turns were still waiting when the next fault began.")
            if kind == "kill-busy-worker":
                meanwhile.append(f"The consumers had {next(backlogs, 0):,} events left at the kill.")
            found.append(Disturbance(kind, at, over, lasted, meanwhile))
        return found

    def _held_up(self, first: int, next_first: int, slow_ms: float) -> int:
        """The turns that were slow already when the next fault began. The timeline has a turn only where it ends."""
        # The seconds of a turn are rounded down.
        last_begin = next_first - 1 - slow_ms / 1000
        return sum(
            count for turn, count in self.turns.items() if turn.began <= last_begin and turn.ended >= next_first > first
        )

    def _is_troubled(self, second: int, slow_ms: float) -> bool:
        meter = self.timeline.get(second, Meter())
        is_slow = (meter.percentile(_TURN, 1.0) or 0.0) > slow_ms
        return is_slow or any(meter.counts[sign] for sign in _SIGNS_OF_TROUBLE)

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
        (counts["acknowledged"], "accepted"),
        (counts["refused"] - counts["internal errors"], "refused"),
        (counts["internal errors"], "internal errors"),
        (counts["uncertain"], "without an answer"),
    )
    lines = [f"Inputs: {counted(*(each for each in inputs if each[0])) or 'none was answered'}."]
    if slowest := meter.percentile(_TURN, 1.0):
        lines.append(f"The slowest turn took {slowest / 1000:.1f} s.")
    if counts["cut off"]:
        lines.append(f"Players lost their connection or their room {counts['cut off']:,} times.")
    if counts["not_recovered"]:
        lines.append(f"They were told to load again {counts['not_recovered']:,} times.")
    lines += [f"{count:,} × {text}" for text, count in meter.errors.most_common(2)]
    return lines

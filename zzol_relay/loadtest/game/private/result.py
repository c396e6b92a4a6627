"""The result of a load test on a private deployment of the user's game, and what each fault has meant for players.

Calm turns overlap no fault and no recovery from one.
"""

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

_RECOVERY_SECONDS = 5.0
"""Seconds after a fault that still belong to it. Relays and clients have a reconnect backoff of up to 2 s."""
_MIN_BROKEN_TURNS = 3
"""This many broken turns are not an outlier. A finished game may have one late timeout among its refusals."""
_FAILURE_COUNTERS = ("internal errors", "uncertain", "cut off", "away after a cut", "back after a cut")
_TURN = f"{STEP}play"
_SLOW_MS = 1000.0
"""A turn is slow if it takes longer than this, and than twice the slowest one before the first fault."""


def _moves_among(turns: Counter[Turn]) -> Counter[Turn]:
    return Counter({turn: count for turn, count in turns.items() if turn.is_move})


@dataclasses.dataclass
class PrivateGameResult(GameResult):
    """The result of a run with a private deployment, updated while the test runs."""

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
    last_successes: dict[int, float] = dataclasses.field(default_factory=dict)
    """By the number of a room, the second in which its newest successful turn began."""

    @property
    def only_check_failed(self) -> bool:
        return bool(self.checked and self.checked.error and self.checked.traceback == self.traceback)

    @property
    def calm_turns(self) -> Counter[Turn]:
        return Counter({turn: count for turn, count in self.turns.items() if not self._overlaps_fault(turn)})

    @property
    def breakdown(self) -> str:
        if self.faults and (text := self._broken_after_faults()):
            return f"the game did not recover: after the last fault, {text}"
        text = super().breakdown
        return f"outside the faults, {text}" if text and self.faults else text

    def _overlaps_fault(self, turn: Turn) -> bool:
        # The seconds of a turn are rounded down.
        ended_by = turn.ended + 1
        return any(at < ended_by and turn.began < over + _RECOVERY_SECONDS for _, at, over in self.faults)

    @property
    def calm_from(self) -> float:
        """The second from which no fault explains a broken turn."""
        return self._faults_over + _RECOVERY_SECONDS

    @property
    def _faults_over(self) -> float:
        return max((over for _, _, over in self.faults), default=0.0)

    def works_again(self, complete_until: float = math.inf) -> bool:
        """Whether the game has recovered: a turn has succeeded in each room, and most turns do not break.

        Only turns from ``calm_from`` on count, because a stuck round may still take one move of each player.
        All turns that began before the second ``complete_until`` are over. Only they count, because a timeout comes
        late.
        """
        if self._rooms_with_success(since=self.calm_from) < self.plan.rooms:
            return False
        # The seconds of a turn are rounded down.
        turns = self._turns_between(self.calm_from, complete_until - 1)
        is_too_early = not turns and complete_until < math.inf
        if is_too_early or mostly_broken(turns):
            return False
        return not mostly_broken(_moves_among(turns))

    def _rooms_with_success(self, since: float) -> int:
        return sum(second >= since for second in self.last_successes.values())

    def _turns_between(self, first: float, last: float = math.inf) -> Counter[Turn]:
        return Counter({turn: count for turn, count in self.turns.items() if first <= turn.began <= last})

    def _broken_after_faults(self) -> str:
        turns = self._turns_between(self.calm_from)
        if text := mostly_broken(turns):
            return text
        # Players who only poll must not hide that most moves break.
        moves = _moves_among(turns)
        broken_moves = sum(count for turn, count in moves.items() if turn.broken)
        if broken_moves >= _MIN_BROKEN_TURNS and (text := mostly_broken(moves)):
            return text
        # Neither must the refusals of players whose moves the rules forbid, nor the rooms that work.
        rooms = self._broken_rooms()
        if not rooms:
            return ""
        where = f" in {len(rooms):,} of {self.plan.rooms:,} rooms" if len(rooms) < self.plan.rooms else ""
        broken = sum(rooms.values())
        return f"no turn succeeded{where}, and {broken:,} ended in an internal error, a timeout or a lost connection"

    def _broken_rooms(self) -> dict[int, int]:
        """The number of broken turns of each room in which, after the faults, several broke and none succeeded."""
        # If the players only ever read, no turn can succeed.
        if not _moves_among(self.turns):
            return {}
        calm_from = self.calm_from
        broken: Counter[int] = Counter()
        for turn, count in self._turns_between(calm_from).items():
            has_room_worked = self.last_successes.get(turn.room, -math.inf) >= calm_from
            if turn.broken and not has_room_worked:
                broken[turn.room] += count
        return {room: count for room, count in broken.items() if count >= _MIN_BROKEN_TURNS}

    def _on_survival(self) -> str:
        """Describe the recovery.

        A game that is not seen to work fails no run, because a game whose rounds are all over takes no move.
        """
        if self.works_again():
            return f"It survived {len(self.faults)} fault{'s' * (len(self.faults) > 1)}."
        if not self._rooms_with_success(since=self._faults_over):
            return "No turn succeeded after the last fault."
        rooms = self._rooms_with_success(since=self.calm_from)
        if 0 < rooms < self.plan.rooms:
            return f"Only {rooms:,} of {self.plan.rooms:,} rooms were seen to work after the last fault."
        return "The game was not seen to work after the last fault."

    @property
    def delivery_headline(self) -> str:
        if self.checked and self.checked.error:
            others = [f"{count:,} {self.flaw_names[name]}" for name, count in self.flaws.items() if count]
            return f"Failed: {', '.join([*others, f'check() says: {self.checked.error}'])}"
        if not self.exact:
            return super().delivery_headline
        sentences = [super().delivery_headline]
        if self.faults:
            sentences.append(self._on_survival())
        if self.found_no_work:
            sentences.append("No consumer was at work before the kill.")
        if self.checked:
            sentences.append("check() holds.")
        return " ".join(sentences)

    @property
    def not_judged(self) -> list[str]:
        lines = super().not_judged
        if not self.checked:
            lines.append(f"Whether your own data is right. Add a function check() to {self.plan.script}.")
        if self.faults and not self.works_again() and not self._broken_after_faults():
            lines.append(f"Whether the game recovers from the last fault. {self._why_not_seen()}")
        if self.never_rested:
            lines.append("The newest events. The game never came to rest, because its scheduled events keep firing.")
        if self.found_no_work:
            lines.append(
                "Whether a consumer survives a kill in its work. None had handled an event, although the kill waited"
                " for that. Let the players cause such an event, make the rounds shorter, or raise --patience."
            )
        elif 0 in self.backlogs_at_kills:
            lines.append("Whether a consumer survives a kill in its work. No event was waiting for one at the kill.")
        return lines

    def _why_not_seen(self) -> str:
        if self.interrupted or self.traceback or self.problems:
            return "The run ended before the players could show it."
        if self.turns and not _moves_among(self.turns):
            return "The players sent no move. Sends, GET and HEAD requests do not show that the game works."
        # Each player has a turn within this time, and the seconds of a turn are rounded down.
        had_time = self.calm_from + 1 / self.plan.rate + 1 < self.seconds
        if not had_time:
            return "No turn came late enough: raise --seconds."
        rooms = self.plan.rooms - self._rooms_with_success(since=self.calm_from)
        if not rooms:
            return "Most turns broke right after it."
        return (
            f"In {rooms:,} of {self.plan.rooms:,} rooms, no turn succeeded in the last"
            f" {self.seconds - self.calm_from:.0f} s. Unless their games were over, the game may stand"
            " still: let check() look for rounds that have never ended."
        )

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
        """The impact of each fault.

        The seconds of a fault end when the next one begins, but not before it is over itself.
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
        (counts["acknowledged"], "accepted"),
        (counts["refused"] - counts["internal errors"], "refused"),
        (counts["internal errors"], "internal errors"),
        (counts["uncertain"], "without an answer"),
    )
    without_any = "none was answered" if counts["inputs begun"] else "none was sent"
    lines = [f"Inputs: {counted(*(each for each in inputs if each[0])) or without_any}."]
    if counts["sends"]:
        lines.append(f"Sends, which have no reply: {counts['sends']:,}.")
    if slowest := meter.percentile(_TURN, 1.0):
        lines.append(f"The slowest turn took {slowest / 1000:.1f} s.")
    if counts["cut off"]:
        lines.append(f"Players lost their connection or their room {counts['cut off']:,} times.")
    if counts["not_recovered"]:
        lines.append(f"They were told to load again {counts['not_recovered']:,} times.")
    lines += [f"{count:,} × {text}" for text, count in meter.errors.most_common(2)]
    return lines

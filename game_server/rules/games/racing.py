"""The racing game: tap as fast as you can. The first player over the line wins.

The race runs in 100 ms ticks. In each tick, a racer moves one unit per tap in the last second, clamped to 3–60 units.
Integer arithmetic ensures that every process computes the same race.

Each racer has a forecast finish time that assumes no further taps. The race ends at the latest forecast or at the time
limit, whichever comes first. Racers who haven't finished by then get no time, and are ranked by their forecasts.
A racer who leaves stops on the spot, and the race doesn't wait for them.
"""

from __future__ import annotations

import operator
from collections.abc import Collection, Mapping
from itertools import starmap, zip_longest
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta

from game_server.rules.games.base import Move, Now

__all__ = ["RaceSettings", "RaceState", "Racer", "RacingGame", "Tap"]

_TICK = 100
_WINDOW = 10
"""Number of ticks for which a tap adds speed."""
_MIN_SPEED = 3
_MAX_SPEED = 60


class Tap(Move, frozen=True, kw_only=True, tag="tap"):
    """Report `count` new taps.

    Send at most five messages per second.
    """

    count: Annotated[int, Meta(ge=1, le=60)] = 1


class RaceSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """`countdown` and `limit` are durations in milliseconds. Without tapping, the default `length` takes 100 s."""

    countdown: Annotated[int, Meta(ge=0)] = 4_000
    length: Annotated[int, Meta(ge=1, le=100_000)] = 3_000
    limit: Annotated[int, Meta(ge=1)] = 60_000


class Racer(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A racer's state at the start of ``tick``.

    ``taps[i]`` is the number of taps that add speed in tick ``tick + i``. ``finish`` is the forecast finish time, in
    microseconds after the race starts.
    """

    tick: int
    position: int
    taps: tuple[int, ...]
    finish: int


class RaceState(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The race's state. ``stage`` is 0 (countdown), 1 (racing) or 2 (finished). ``start`` is the start time.

    ``stopped`` lists the players who left before they finished.
    """

    settings: RaceSettings
    stage: int = 0
    start: int
    ends: int | None
    racers: dict[str, Racer]
    stopped: tuple[str, ...] = ()


class RacingGame:
    """See ``Minigame`` for the methods."""

    name: ClassVar[str] = "racing"
    settings: ClassVar[type[msgspec.Struct]] = RaceSettings
    state: ClassVar[type[msgspec.Struct]] = RaceState
    moves: ClassVar[tuple[type[Move], ...]] = (Tap,)
    unannounced: ClassVar[frozenset[str]] = frozenset({"tap"})
    low_wins: ClassVar[bool] = True

    def begin(self, settings: RaceSettings, players: tuple[str, ...], now: Now) -> RaceState:
        """Begin with the countdown."""
        racer = _forecast(Racer(0, 0, (), 0), settings.length)
        start = now.at + settings.countdown
        return RaceState(settings=settings, start=start, ends=start, racers=dict.fromkeys(players, racer))

    def stage(self, state: RaceState) -> int:
        """See ``RaceState``."""
        return state.stage

    def ends(self, state: RaceState) -> int | None:
        """Return the stage's deadline. During the race, this depends on the forecasts, so any tap can change it."""
        return state.ends

    def takes_moves(self, state: RaceState) -> bool:
        """Accept moves only during the race."""
        return state.stage == 1

    def play(self, state: RaceState, player: str, move: Tap, now: Now) -> RaceState:
        """Apply the taps, unless the racer has already finished."""
        racer = state.racers[player]
        elapsed = now.at - state.start
        if elapsed * 1_000 >= racer.finish:
            return state
        racer = _advance(racer, elapsed // _TICK)
        # Taps that arrive partway through a tick take effect in the next tick.
        added = ([0] if elapsed % _TICK else []) + [move.count] * _WINDOW
        taps = starmap(operator.add, zip_longest(racer.taps, added, fillvalue=0))
        racer = Racer(racer.tick, racer.position, tuple(taps), 0)
        return _with_racers(state, {**state.racers, player: _forecast(racer, state.settings.length)})

    def elapsed(self, state: RaceState, now: Now) -> RaceState:
        """Start or end the race. It starts at this entry's time, so an outage in the countdown can't shorten it."""
        if state.stage == 0:
            return _with_racers(msgspec.structs.replace(state, stage=1, start=now.at), state.racers)
        return msgspec.structs.replace(state, stage=2, ends=None)

    def leave(self, state: RaceState, player: str, now: Now) -> RaceState:
        """Stop the racer, unless they have already finished."""
        racer = state.racers[player]
        elapsed = now.at - state.start if state.stage == 1 else 0
        if elapsed * 1_000 >= racer.finish:
            return state
        racer = _advance(racer, elapsed // _TICK)
        # Forecast from the time limit, so that the racer is ranked by distance among those who don't finish.
        rest = _forecast(Racer(0, racer.position, (), 0), state.settings.length)
        racer = Racer(racer.tick, racer.position, (), state.settings.limit * 1_000 + rest.finish)
        state = msgspec.structs.replace(state, racers={**state.racers, player: racer}, stopped=(*state.stopped, player))
        return _with_racers(state, state.racers) if state.stage == 1 else state

    def postpone(self, state: RaceState, delay: int) -> RaceState:
        """Move the start and the deadline. The racers' times are relative to the start."""
        assert state.ends is not None
        return msgspec.structs.replace(state, start=state.start + delay, ends=state.ends + delay)

    def redeal(self, state: RaceState, now: Now) -> RaceState:
        """Change nothing, because a race has no secrets."""
        return state

    def unfinished(self, state: RaceState) -> Collection[str]:
        """Return the racers who didn't cross the line within the time limit."""
        return [player for player, racer in state.racers.items() if racer.finish > state.settings.limit * 1_000]

    def scores(self, state: RaceState) -> Mapping[str, int]:
        """The finish times in microseconds."""
        return {player: racer.finish for player, racer in state.racers.items()}

    def view(self, state: RaceState, at: int) -> dict[str, Any]:
        """`length` is the course length, `start` the start time, and `limit` the time limit in ms.

        `racers` maps each player to `[position, speed, finish]`. Speed is in units per 100 ms. The finish time is in ms
        since the start, or null while running.
        """
        return {
            "length": state.settings.length,
            "start": state.start,
            "limit": state.settings.limit,
            "racers": {player: self._racer_view(state, player, at) for player in state.racers},
        }

    def live(self, state: RaceState, at: int) -> dict[str, Any] | None:
        """The racers, as in ``view``."""
        if state.stage != 1:
            return None
        return {player: self._racer_view(state, player, at) for player in state.racers}

    def _racer_view(self, state: RaceState, player: str, at: int) -> tuple[int, int, int | None]:
        racer = state.racers[player]
        elapsed = min(at - state.start, state.settings.limit)
        if player in state.stopped:
            return racer.position, 0, None
        if state.stage == 0 or elapsed < 0:
            return 0, _MIN_SPEED, None
        if elapsed * 1_000 >= racer.finish:
            return state.settings.length, 0, racer.finish // 1_000
        # If the clock is behind the last entry, show the racer where that entry left it.
        racer = _advance(racer, elapsed // _TICK)
        speed = _speed(racer.taps[0] if racer.taps else 0)
        within = max(0, elapsed - racer.tick * _TICK)
        return min(racer.position + speed * within // _TICK, state.settings.length), speed, None


def _with_racers(state: RaceState, racers: dict[str, Racer]) -> RaceState:
    last = max([racer.finish for player, racer in racers.items() if player not in state.stopped], default=0)
    ends = state.start + min(state.settings.limit, -(-last // 1_000))
    return msgspec.structs.replace(state, racers=racers, ends=ends)


def _speed(taps: int) -> int:
    return _MIN_SPEED if taps < _MIN_SPEED else _MAX_SPEED if taps > _MAX_SPEED else taps


def _advance(racer: Racer, tick: int) -> Racer:
    """Return the racer's state at the start of ``tick``."""
    ticks = tick - racer.tick
    if ticks <= 0:
        return racer
    past = racer.taps[:ticks]
    distance = sum(map(_speed, past)) + _MIN_SPEED * (ticks - len(past))
    return Racer(tick, racer.position + distance, racer.taps[ticks:], racer.finish)


def _forecast(racer: Racer, length: int) -> Racer:
    """Return the racer with an updated finish time, assuming no further taps."""
    tick, left = racer.tick, length - racer.position
    for speed in map(_speed, racer.taps):
        if speed >= left:
            break
        tick, left = tick + 1, left - speed
    else:
        speed = _MIN_SPEED
    # Interpolate, because the racer may finish partway through a tick.
    finish = tick * _TICK * 1_000 + _TICK * 1_000 * left // speed
    return Racer(racer.tick, racer.position, racer.taps, finish)

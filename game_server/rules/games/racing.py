"""The racing game: tap as fast as you can. The first player over the line wins.

The race runs in ticks of 100 ms. In each tick a racer moves as many units as the player tapped in the last second, but
at least 3 and at most 60. All numbers are whole, so every process computes the same race.

A racer's finish is always known as it would be without another tap. So the race is over when the last racer crosses the
line. Racers who are still running at the time limit are placed by this forecast.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping
from itertools import starmap, zip_longest
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta

from game_server.rules.games.base import Move, Now

__all__ = ["RaceSettings", "RaceState", "Racer", "RacingGame", "Tap"]

_TICK = 100
_WINDOW = 10
"""Ticks for which a tap counts."""
_MIN_SPEED = 3
_MAX_SPEED = 60


class Tap(Move, frozen=True, kw_only=True, tag="tap"):
    """`count` taps since the last message. Send at most five messages a second."""

    count: Annotated[int, Meta(ge=1, le=60)] = 1


class RaceSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """`countdown` and time `limit` are in milliseconds. Without a tap, the default `length` takes 100 s."""

    countdown: Annotated[int, Meta(ge=0)] = 4_000
    length: Annotated[int, Meta(ge=1, le=100_000)] = 3_000
    limit: Annotated[int, Meta(ge=1)] = 60_000


class Racer(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A racer when ``tick`` begins. ``taps`` says how many taps count in this tick, in the next one, and so on.

    ``finish`` is the forecast, in microseconds after the start.
    """

    tick: int
    position: int
    taps: tuple[int, ...]
    finish: int


class RaceState(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """``stage`` 0 is the countdown, 1 the race, 2 its end. ``start`` is when the race begins."""

    settings: RaceSettings
    stage: int = 0
    start: int
    ends: int | None
    racers: dict[str, Racer]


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
        """In the race: when the last racer will cross the line, or the time limit. Each tap may change it."""
        return state.ends

    def takes_moves(self, state: RaceState) -> bool:
        """Only in the race."""
        return state.stage == 1

    def play(self, state: RaceState, player: str, move: Tap, now: Now) -> RaceState:
        """Taps after the racer's own finish change nothing."""
        racer = state.racers[player]
        elapsed = now.at - state.start
        if elapsed * 1_000 >= racer.finish:
            return state
        racer = _advance(racer, elapsed // _TICK)
        # Taps during a tick count from the next one on.
        added = ([0] if elapsed % _TICK else []) + [move.count] * _WINDOW
        taps = starmap(operator.add, zip_longest(racer.taps, added, fillvalue=0))
        racer = Racer(racer.tick, racer.position, tuple(taps), 0)
        return _with(state, {**state.racers, player: _forecast(racer, state.settings.length)})

    def elapsed(self, state: RaceState, now: Now) -> RaceState:
        """Begin or end the race. It begins at the time of this entry, so an outage before it takes nothing away."""
        if state.stage == 0:
            return _with(msgspec.structs.replace(state, stage=1, start=now.at), state.racers)
        return msgspec.structs.replace(state, stage=2, ends=None)

    def scores(self, state: RaceState) -> Mapping[str, int]:
        """The finish times in microseconds."""
        return {player: racer.finish for player, racer in state.racers.items()}

    def view(self, state: RaceState, at: int) -> dict[str, Any]:
        """`length` of the course; `start` of the race and its time `limit` in ms; `racers` by player: [position, speed
        in units per tick of 100 ms, finish in ms after the start, or null while running]."""
        return {
            "length": state.settings.length,
            "start": state.start,
            "limit": state.settings.limit,
            "racers": {player: self._seen(state, racer, at) for player, racer in state.racers.items()},
        }

    def live(self, state: RaceState, at: int) -> dict[str, Any] | None:
        """The racers, as in ``view``."""
        if state.stage != 1:
            return None
        return {player: self._seen(state, racer, at) for player, racer in state.racers.items()}

    def _seen(self, state: RaceState, racer: Racer, at: int) -> tuple[int, int, int | None]:
        elapsed = at - state.start
        if state.stage == 0 or elapsed < 0:
            return 0, _MIN_SPEED, None
        if state.stage == 2 or elapsed * 1_000 >= racer.finish:
            return state.settings.length, 0, racer.finish // 1_000
        # If the clock is behind the last entry, show the racer where that entry left it.
        racer = _advance(racer, elapsed // _TICK)
        speed = _speed(racer.taps[0] if racer.taps else 0)
        within = max(0, elapsed - racer.tick * _TICK)
        return min(racer.position + speed * within // _TICK, state.settings.length), speed, None


def _with(state: RaceState, racers: dict[str, Racer]) -> RaceState:
    last = max([racer.finish for racer in racers.values()])
    ends = state.start + min(state.settings.limit, -(-last // 1_000))
    return msgspec.structs.replace(state, racers=racers, ends=ends)


def _speed(taps: int) -> int:
    return _MIN_SPEED if taps < _MIN_SPEED else _MAX_SPEED if taps > _MAX_SPEED else taps


def _advance(racer: Racer, tick: int) -> Racer:
    """The racer when ``tick`` begins."""
    ticks = tick - racer.tick
    if ticks <= 0:
        return racer
    past = racer.taps[:ticks]
    distance = sum(map(_speed, past)) + _MIN_SPEED * (ticks - len(past))
    return Racer(tick, racer.position + distance, racer.taps[ticks:], racer.finish)


def _forecast(racer: Racer, length: int) -> Racer:
    """The racer, with its finish if no other tap comes."""
    tick, left = racer.tick, length - racer.position
    for speed in map(_speed, racer.taps):
        if speed >= left:
            break
        tick, left = tick + 1, left - speed
    else:
        speed = _MIN_SPEED
    # The finish may be within a tick.
    finish = tick * _TICK * 1_000 + _TICK * 1_000 * left // speed
    return Racer(racer.tick, racer.position, racer.taps, finish)

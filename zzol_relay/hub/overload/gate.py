"""Decides which inputs and new connections to accept. The package's docstring has the design.

The figures in the constants' docstrings come from a simulated event loop like that of
``tests/hub/test_overload_gate.py``, with the default ``max_delay`` of 250 ms. A "load" of 0.5 is half of what the loop
can do. On an "unsteady" machine, the cost of a loop iteration varies by about a third.

A *period* is one sample of the event loop's load: 10 ms, or one iteration if that is longer. It is *late* if it had too
much *work* (CPU time), or if the hub's stream reader lags.
"""

from __future__ import annotations

import dataclasses
import math

# When an overload begins.

_LATE_FRACTION = 1 / 7
"""A fraction of ``max_delay``: 36 ms. A period with more work is late, because an input needs up to seven loop
iterations from its socket to those of its room. With a third, steady iterations of 80 ms would not be late, though
inputs wait up to 560 ms.
"""
_MIN_LATE_PERIODS = 3
"""Late periods in a row. Without this, two pauses of 100 ms in a row at load 0.5 cost 200 refusals, not none."""
_SHRINK_FACTOR = 0.75
"""If a period has less than this part of the last one's work, the process is catching up. Without this, one pause of
200 ms at load 0.6 costs about 50 refusals, not none."""
_CATCH_UP_FACTOR = 3
"""After a pause of over ``max_delay``, the process has this many times its length to catch up. Without this, a pause of
1 s at load 0.8 costs about 1,500 refusals, not none."""
_MAX_CATCH_UP_SECONDS = 5.0
"""Without this cap, a pause of 10 s suppresses shedding for 30 s. An overload in that time gets iterations of 330 ms,
not 110 ms.
"""
_INPUT_THRESHOLD = 32
"""With no more inputs in a period, there is no queue to shorten, however slow the process is. Without this, an unsteady
machine that needs 30 ms for an input refuses 17 of 1,800 at load 0.9, not none."""
_CONNECTION_THRESHOLD = 1000
"""This many may connect in one burst, however long it takes. With 0, a burst of 100 per iteration is refused after 300.
With no limit, a burst of clients that send no inputs is never slowed down.
"""
_GROWTH_FACTOR = 1.25
"""After a period far too long, the next may have this many times its inputs before an overload begins in its middle.
Without this, the longest iteration at load 10 takes 10 s, not 3.5 s. With 1, a pause of 600 ms on an unsteady machine
at load 0.85 costs half as many refusals again.
"""

# How much is accepted in an overload.

_TARGET_FRACTION = 1 / 16
"""A fraction of ``max_delay``: 16 ms of work in a period. It leaves headroom. With ``_LATE_FRACTION`` as the target,
inputs at load 2 wait up to 170 ms, not 80 ms.
"""
_MAX_RISE_FACTOR = 1.2
"""The allowance grows by at most this factor in a period. Without this, one quick period lets a flood in: on an
unsteady machine at load 2, the p99 latency is 240 ms, not 160 ms."""
_MIN_INPUTS_PER_PERIOD = 4
"""The minimum allowance. If other work fills the loop, 140 inputs per second still get through. With 1, only 37 do."""
_CONNECTION_COST_IN_INPUTS = 5
"""A new client costs about as much as this many inputs. Without this, connected clients pay for a burst of connections:
85 % of their inputs are refused, not none.
"""
_CONNECTIONS_PER_PERIOD = 20
"""Accepted in each period of an overload. Refusing a handshake costs almost half as much as accepting it. With 1, a
burst gets in at 30 clients per second, not 400."""
_MAX_REFUSED_CLIENTS = 3
"""If more clients had an input refused in the last period, no new connection is accepted. With 0, one greedy client
keeps all others out. With no limit, new clients at load 2 leave the inputs 10 % of the time, not 50 %."""

# When it ends.

_COOLDOWN_SECONDS = 1.0
"""Seconds without a refusal that end an overload. The clients' shares are counted over the same time. With 10 ms, the
overload ends and begins again and again: on an unsteady machine at load 2, the p99 is 550 ms, not 160 ms."""


@dataclasses.dataclass(slots=True)
class _Period:
    """What arrived in one period. ``priority`` counts the inputs of clients that are below their fair share."""

    inputs: int = 0
    priority: int = 0
    taken_priority: int = 0
    taken_others: int = 0
    connections: int = 0
    refused_clients: set[str] = dataclasses.field(default_factory=set)
    # These are known when it has ended.
    length: float = 0.0
    work: float = 0.0
    reader_is_behind: bool = False


@dataclasses.dataclass(slots=True)
class _LateRun:
    """Late periods in a row. ``work`` leaves out the ``longest``, which may be a pause."""

    periods: int = 0
    inputs: int = 0
    connections: int = 0
    work: float = 0.0
    longest: float = 0.0

    def add(self, period: _Period) -> None:
        self.periods += 1
        self.inputs += period.inputs
        self.connections += period.connections
        self.work += min(period.work, self.longest)
        self.longest = max(period.work, self.longest)


class Gate:
    """Decides what to accept. It has no clock: ``end_period`` tells it what happened. Times are in seconds."""

    def __init__(self, max_delay: float) -> None:
        self.overloaded = False
        self._max_delay = max_delay
        self._now = _Period()
        self._last = _Period()
        self._late_run = _LateRun()
        self._catch_up_left = 0.0
        self._steep_from = math.inf
        """With more inputs than these, this period would be longer still than the last, which was far too long."""
        self._allowance = math.inf
        """How many inputs are accepted per period."""
        self._seconds_without_refusal = 0.0
        self._taken: dict[str, int] = {}
        """The accepted inputs of each client that has sent any in the last ``_shared_for`` seconds."""
        self._all_taken = 0
        self._shared_for = 0.0

    def takes_input(self, client: str) -> bool:
        period = self._now
        period.inputs += 1
        if not self.overloaded:
            if period.inputs <= self._steep_from:
                return True
            # This period has not ended, so its work is not known. It has at least that of the last.
            period.work = self._last.work
            self._begin_overload(period)
        if not self._fits_allowance(client):
            period.refused_clients.add(client)
            self._seconds_without_refusal = 0.0
            return False
        self._taken[client] += 1
        self._all_taken += 1
        return True

    def _fits_allowance(self, client: str) -> bool:
        """Whether to accept an input. With an allowance of 50 and 30 priority inputs in a period, the others get 20."""
        period = self._now
        taken = self._taken.setdefault(client, 0)
        is_below_average = taken * len(self._taken) < self._all_taken
        if taken == 0 or is_below_average:
            period.priority += 1
            if period.taken_priority >= self._allowance:
                return False
            period.taken_priority += 1
            return True
        # This period's priority inputs may be unread yet, so reserve as many as the last period had.
        reserved = max(self._last.priority, period.priority)
        if period.taken_others >= self._allowance - reserved:
            return False
        period.taken_others += 1
        return True

    def takes_connection(self) -> bool:
        """Whether to accept a connection. Connected clients come first, but a few cannot keep all others out."""
        self._now.connections += 1
        if not self.overloaded:
            return True
        has_room = self._now.connections <= _CONNECTIONS_PER_PERIOD
        few_are_refused = len(self._last.refused_clients) <= _MAX_REFUSED_CLIENTS
        if has_room and few_are_refused:
            return True
        self._seconds_without_refusal = 0.0
        return False

    def end_period(self, length: float, work: float, reader_is_behind: bool) -> bool:
        """``work`` is the CPU time of the period. Returns whether there is anything left to watch."""
        period = self._now
        period.length = length
        period.work = work
        period.reader_is_behind = reader_is_behind
        if self.overloaded:
            self._continue_overload(period)
        else:
            self._record_lateness(period)
            if self._is_queueing(period):
                self._begin_overload(period)
        self._steep_from = _GROWTH_FACTOR * period.inputs if self._may_be_steep(period) else math.inf
        self._last = period
        self._now = _Period()
        has_arrivals = period.inputs > 0 or period.connections > 0
        is_undecided = self._late_run.periods > 0 or self._catch_up_left > 0
        return self.overloaded or has_arrivals or is_undecided

    def _record_lateness(self, period: _Period) -> None:
        self._catch_up_left = max(0.0, self._catch_up_left - period.length)
        # A growing queue shows in shorter periods first. So a sudden long period is a process pause.
        is_pause = period.length > self._max_delay and self._late_run.periods == 0
        if is_pause:
            catch_up = min(_CATCH_UP_FACTOR * period.length, _MAX_CATCH_UP_SECONDS)
            self._catch_up_left = max(self._catch_up_left, catch_up)
        is_late = period.work > _LATE_FRACTION * self._max_delay or period.reader_is_behind
        if is_late:
            self._late_run.add(period)
        else:
            self._late_run = _LateRun()

    def _is_queueing(self, period: _Period) -> bool:
        """Whether work piles up. Call ``_record_lateness`` first."""
        run = self._late_run
        # Short periods are late if the reader is behind. They must add up to the work of long ones, 71 ms without the
        # longest. Otherwise a batch of 300 entries would begin an overload, whatever max_delay is.
        min_work = (_MIN_LATE_PERIODS - 1) * _LATE_FRACTION * self._max_delay
        is_only_a_burst = run.periods < _MIN_LATE_PERIODS or run.work < min_work
        if is_only_a_burst or self._catch_up_left > 0:
            return False
        is_catching_up = period.work < _SHRINK_FACTOR * self._last.work and not period.reader_is_behind
        if is_catching_up:
            return False
        many_inputs = period.inputs > _INPUT_THRESHOLD and run.inputs > _INPUT_THRESHOLD * run.periods
        many_connections = run.connections > _CONNECTION_THRESHOLD
        return many_inputs or many_connections

    def _may_be_steep(self, period: _Period) -> bool:
        """Whether the next period might take many seconds, so that the gate cannot wait for its end.

        At load 10, periods take 0.1 s, 1 s and 10 s. After a pause, each would be shorter than the last.
        """
        next_would_decide = self._late_run.periods >= _MIN_LATE_PERIODS - 1
        is_far_too_long = period.work > self._max_delay
        return next_would_decide and is_far_too_long and period.inputs > _INPUT_THRESHOLD

    def _begin_overload(self, period: _Period) -> None:
        self.overloaded = True
        self._record_pressure()
        # So far all inputs were accepted. The first allowance is a part of them.
        period.taken_others = period.inputs
        self._adjust_allowance(period, may_lower=True)

    def _continue_overload(self, period: _Period) -> None:
        is_under_pressure = bool(period.refused_clients)
        if not is_under_pressure:
            self._record_lateness(period)
            is_under_pressure = self._is_queueing(period)
        if is_under_pressure:
            self._record_pressure()
        # Once all inputs fit again, one long period must not lower the allowance, or the overload might never end.
        self._adjust_allowance(period, may_lower=is_under_pressure)
        self._advance_time(period.length)

    def _record_pressure(self) -> None:
        self._seconds_without_refusal = 0.0
        self._late_run = _LateRun()

    def _adjust_allowance(self, period: _Period, *, may_lower: bool) -> None:
        """Scale the allowance. If 200 inputs made a period of 64 ms, and the target is 16 ms, the next one takes 50."""
        # A coarse clock may have measured no work at all.
        target_factor = _TARGET_FRACTION * self._max_delay / max(period.work, 1e-6)
        # While the reader is behind, the allowance falls also in short periods, or its backlog would grow without end.
        highest_factor = 1 / _MAX_RISE_FACTOR if period.reader_is_behind else _MAX_RISE_FACTOR
        factor = min(target_factor, highest_factor)
        # If new clients make most of the work, those who are connected do not pay for it.
        inputs_make_the_work = period.inputs > _CONNECTION_COST_IN_INPUTS * period.connections
        if factor < 1 and may_lower and inputs_make_the_work:
            taken = min(self._allowance, period.taken_priority + period.taken_others)
            self._allowance = max(_MIN_INPUTS_PER_PERIOD, taken * factor)
        else:
            # One more, so that it also grows while other work keeps the periods at the target.
            self._allowance = self._allowance * max(factor, 1.0) + 1

    def _advance_time(self, length: float) -> None:
        # This period does not count yet: the last refusal may have been at its end.
        if self._seconds_without_refusal >= _COOLDOWN_SECONDS:
            self.overloaded = False
            self._allowance = math.inf
        self._seconds_without_refusal += length
        self._shared_for += length
        if self._shared_for >= _COOLDOWN_SECONDS or not self.overloaded:
            self._taken = {}
            self._all_taken = 0
            self._shared_for = 0.0

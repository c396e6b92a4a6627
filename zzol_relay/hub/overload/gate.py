"""Refuses inputs and new connections while more arrive than the process can do.

Work queues in two places: in the sockets, which makes each turn of the event loop longer, and in the streams, when the
hub's reader does not get to their end. The hub looks at both in periods of 10 ms, or of one turn if that is longer.

It measures a period by the CPU time of the loop's thread. So time in which the process was stopped, or had to leave
the machine to others, is no overload by itself. It counts only through the work that has piled up meanwhile.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections.abc import Callable

from zzol_relay.core.log import get_logger

__all__ = ["Gate", "Overload"]

_log = get_logger("zzol_relay.hub")

_PERIOD = 0.01
_FEW_PERIODS = _FEW_CLIENTS = 3
_FEW_INPUTS = 32
"""With no more inputs in a period, there is no queue to shorten, however slow the process is."""
_FEW_CONNECTIONS = 1000
"""So many may connect in one go, however long it takes."""
_GROWTH = 1.25
_SHRINKING = 0.75
"""If each period is so much shorter than the last, the process is catching up."""
_LEAST_INPUTS = 4
_LEAST_CONNECTIONS = 20
"""Accepted in each period of an overload. Refusing a handshake costs almost half as much as accepting it."""
_CONNECTION_WORK = 5
"""A new client costs about as much as so many inputs."""
_CALM = 1.0
"""Seconds without a refusal that end an overload. The clients' shares are counted over the same time."""
_CATCH_UP, _LONGEST_CATCH_UP = 3, 5.0
"""After a pause, the process has three times its length to catch up, but no more seconds than this."""
_RECENT = 60.0
"""Seconds for which an overload is reported after its last refusal."""


@dataclasses.dataclass(slots=True)
class _Period:
    """``modest`` are the inputs of clients that are below their share."""

    inputs: int = 0
    modest: int = 0
    taken_modest: int = 0
    taken_others: int = 0
    connections: int = 0
    refused_clients: set[str] = dataclasses.field(default_factory=set)


@dataclasses.dataclass(slots=True)
class _Queueing:
    """Late periods in a row. ``work`` leaves out the ``longest``, which may be a pause."""

    periods: int = 0
    inputs: int = 0
    connections: int = 0
    work: float = 0.0
    longest: float = 0.0


class Gate:
    """Decides what to accept. It has no clock: ``end_period`` tells it what happened. Times are in seconds."""

    def __init__(self, max_delay: float) -> None:
        self.overloaded = False
        self._pause = max_delay
        # An input needs up to seven turns from its socket to those of its room. The aim leaves room for swings.
        self._late, self._aim, self._patience = max_delay / 7, max_delay / 16, max_delay / 4
        self._now, self._last = _Period(), _Period()
        self._queueing = _Queueing()
        self._excused = self._calm = self._shared_for = 0.0
        self._allowance = math.inf
        """Inputs in a period."""
        self._taken: dict[str, int] = {}
        """The accepted inputs of each client that has sent any lately."""
        self._all_taken = 0
        self._last_work = 0.0
        self._growing_from = math.inf
        """With more inputs than these, a period would be longer still than one that was far too long."""

    def takes_input(self, client: str) -> bool:
        period = self._now
        period.inputs += 1
        if not self.overloaded:
            if period.inputs <= self._growing_from:
                return True
            self._begin(period, self._last_work, reader_is_behind=False)
        taken = self._taken.setdefault(client, 0)
        if not taken or taken * len(self._taken) < self._all_taken:
            period.modest += 1
            accepted = period.taken_modest < self._allowance
            period.taken_modest += accepted
        else:
            # They get what the modest ones leave.
            accepted = period.taken_others < self._allowance - max(self._last.modest, period.modest)
            period.taken_others += accepted
        if accepted:
            self._taken[client] += 1
            self._all_taken += 1
        else:
            period.refused_clients.add(client)
            self._calm = 0.0
        return accepted

    def takes_connection(self) -> bool:
        """Clients that are connected come first, but a few of them cannot keep all others out."""
        self._now.connections += 1
        if not self.overloaded:
            return True
        if self._now.connections <= _LEAST_CONNECTIONS and len(self._last.refused_clients) <= _FEW_CLIENTS:
            return True
        self._calm = 0.0
        return False

    def end_period(self, length: float, work: float, reader_is_behind: bool) -> bool:
        """``work`` is the CPU time of the period. Returns whether there is anything left to watch."""
        period = self._last = self._now
        self._now = _Period()
        if self.overloaded:
            # Once all inputs fit again, one long period must not lower the limit, or the overload might never end.
            presses = bool(period.refused_clients) or self._is_queueing(period, length, work, reader_is_behind)
            if presses:
                self._calm, self._queueing = 0.0, _Queueing()
            self._adjust(period, work, reader_is_behind, may_lower=presses)
            self._grow_older(length)
        elif self._is_queueing(period, length, work, reader_is_behind):
            self._begin(period, work, reader_is_behind)
        # After a pause each period is shorter than the last. In a steep overload the next one may take many seconds.
        is_steep = self._queueing.periods >= _FEW_PERIODS - 1 and work > self._pause and period.inputs > _FEW_INPUTS
        self._growing_from, self._last_work = _GROWTH * period.inputs if is_steep else math.inf, work
        return self.overloaded or bool(period.inputs or period.connections or self._queueing.periods or self._excused)

    def _begin(self, period: _Period, work: float, reader_is_behind: bool) -> None:
        self.overloaded, self._calm, self._queueing = True, 0.0, _Queueing()
        period.taken_others = period.inputs
        self._adjust(period, work, reader_is_behind, may_lower=True)

    def _is_queueing(self, period: _Period, length: float, work: float, reader_is_behind: bool) -> bool:
        self._excused = max(0.0, self._excused - length)
        # A queue that grows shows in shorter periods first.
        if length > self._pause and not self._queueing.periods:
            self._excused = max(self._excused, min(_CATCH_UP * length, _LONGEST_CATCH_UP))
        if work <= self._late and not reader_is_behind:
            self._queueing = _Queueing()
            return False
        queueing = self._queueing
        queueing.periods += 1
        queueing.inputs += period.inputs
        queueing.connections += period.connections
        queueing.work += min(work, queueing.longest)
        queueing.longest = max(work, queueing.longest)
        if self._excused or queueing.periods < _FEW_PERIODS or queueing.work < self._patience:
            return False
        if work < _SHRINKING * self._last_work and not reader_is_behind:
            return False
        many_inputs = period.inputs > _FEW_INPUTS and queueing.inputs > _FEW_INPUTS * queueing.periods
        return many_inputs or queueing.connections > _FEW_CONNECTIONS

    def _adjust(self, period: _Period, work: float, reader_is_behind: bool, *, may_lower: bool) -> None:
        factor = min(self._aim / max(work, 1e-6), 0.7 if reader_is_behind else 1.2)
        # If new clients make most of the work, those who are connected do not pay for it.
        if factor >= 1 or not may_lower or period.inputs <= _CONNECTION_WORK * period.connections:
            self._allowance = self._allowance * max(factor, 1.0) + 1
        else:
            taken = min(self._allowance, period.taken_modest + period.taken_others)
            self._allowance = max(_LEAST_INPUTS, taken * factor)

    def _grow_older(self, length: float) -> None:
        self._calm += length
        self._shared_for += length
        # The last refusal may have been at the end of this period.
        if self._calm - length >= _CALM:
            self.overloaded, self._allowance = False, math.inf
        if self._shared_for >= _CALM or not self.overloaded:
            self._taken, self._all_taken, self._shared_for = {}, 0, 0.0


class Overload:
    """Runs the ``Gate`` of a hub. Its timer runs only while inputs or connections arrive."""

    work_clock = staticmethod(time.thread_time)

    def __init__(self, max_delay: float, reader_is_behind: Callable[[], bool]) -> None:
        self._refused_at = self._late_at = self._began = -math.inf
        self._max_delay = max_delay
        self._reader_is_behind = reader_is_behind
        self._gate = Gate(max_delay)
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_recent(self) -> bool:
        """Whether it has refused something in the last minute. Any thread may ask."""
        return time.monotonic() - self._refused_at < _RECENT

    @property
    def is_late(self) -> bool:
        """Whether commands may have piled up in the sockets, because a turn has just taken long."""
        now = time.monotonic()
        return now - self._late_at < _CALM or (self._timer is not None and now - self._began > _CALM)

    def takes_input(self, client: str) -> bool:
        if self._timer is None:
            self._begin_period(time.monotonic(), self.work_clock())
        return self._gate.takes_input(client) or self.refuse()

    def takes_connection(self) -> bool:
        if self._timer is None:
            self._begin_period(time.monotonic(), self.work_clock())
        return self._gate.takes_connection() or self.refuse()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._gate, self._timer = Gate(self._max_delay), None

    def refuse(self) -> bool:
        """Note a refusal. Returns False."""
        if not self.is_recent:
            _log.warning("the hub is overloaded, and refuses some inputs and new connections; add servers")
        self._refused_at = time.monotonic()
        return False

    def _begin_period(self, now: float, worked: float) -> None:
        self._began = now
        try:
            self._timer = asyncio.get_running_loop().call_later(_PERIOD, self._end_period, now, worked)
        except RuntimeError:
            # A web server may ask for admission in a thread of its own.
            return

    def _end_period(self, began: float, worked_before: float) -> None:
        self._timer = None
        now, worked = time.monotonic(), self.work_clock()
        if now - began > _CALM:
            self._late_at = now
        if self._gate.end_period(now - began, worked - worked_before, self._reader_is_behind()):
            self._begin_period(now, worked)

"""The test clock, and a monotonic clock that keeps running under freezegun."""

from __future__ import annotations

import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, cast
from unittest import mock

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.clock import Clock
from zzol_relay.base.errors import InvalidEventError

START = datetime(2030, 1, 1, 12, tzinfo=UTC)

_MAX_LAG = timedelta(days=365)
"""A time that is further behind the test clock was most likely taken from the real one."""
_TOO_OLD = "is over a year behind the test clock; write relay.now() in place of the real time"


class _Reading(NamedTuple):
    moment: datetime
    running_since: datetime | None
    """The real time at which the clock showed ``moment``, or None if it stands still."""


class SimulatedClock(Clock):
    """The clock that ``pass_time`` advances.

    Until the application calls ``now()``, its times come from ``datetime.now()``. This clock then stands still between
    calls of ``pass_time``, and only recurring events are dated by it. Once other events have the real time, it
    continues from there, unless the test depends on its calendar.
    """

    is_simulated = True

    def __init__(self, start: datetime = START) -> None:
        super().__init__()
        self._reading = _Reading(start, None)
        self._is_held = False
        self.keeps_calendar = False
        """Whether the test has set the time, or has let time pass for recurring events."""
        self.recurred_until = start
        """Recurring events have occurred up to this time."""
        self.due_times: dict[bytes, datetime] = {}
        """The exact time of each timer that was scheduled by this clock. The database has a real time."""
        self._given_as_delay: list[bytes] = []
        self._follows_real_time = False

    @property
    def is_real(self) -> bool:
        return not self.was_read

    @property
    def moment(self) -> datetime:
        moment, running_since = self._reading
        return moment if running_since is None else moment + (_real_now() - running_since)

    def now(self) -> datetime:
        if self.was_read:
            return self.moment
        self.join_real_time()
        moment = self.moment
        self.was_read = True
        self._move_to(moment)
        return moment

    def application_time(self) -> datetime:
        return self.moment if self.was_read else super().application_time()

    def join_real_time(self) -> None:
        """If events have the real time, move there, so that the first ``now()`` doesn't make them years old."""
        if not self.has_dated_events or self.was_read or self.keeps_calendar or self._is_held:
            return
        real = datetime.now(UTC)
        # Keep the time that has passed since an earlier move.
        self.recurred_until = max(real, self.moment) if self._follows_real_time else real
        self._move_to(self.recurred_until)
        self._follows_real_time = True

    def for_database(self, at: datetime | timedelta, now: datetime) -> datetime | timedelta:
        # Return a time where possible. As delays, two equal times would differ by the latency of their statements.
        if not self.was_read:
            is_date_frozen = _real_time() is not time.time
            return at - now if is_date_frozen and isinstance(at, datetime) else at
        if isinstance(at, timedelta):
            return at
        if at < now - _MAX_LAG:
            raise InvalidEventError("at", f"{at} {_TOO_OLD}")
        moment, running_since = self._reading
        return at - moment if running_since is None else running_since + (at - moment)

    def note_timer(self, event_id: uuid.UUID, at: datetime | timedelta, now: datetime) -> None:
        if not self.was_read:
            return
        if isinstance(at, timedelta):
            self._given_as_delay.append(event_id.bytes)
            at = now + at
        self.due_times[event_id.bytes] = at.astimezone(UTC)

    def seconds_until(self, timestamp: float) -> float:
        delay = timestamp - self.moment.timestamp()
        is_real = self.is_real or delay < -_MAX_LAG.total_seconds()
        return super().seconds_until(timestamp) if is_real else delay

    def to_real_time(self, timestamp: float) -> float:
        delay = timestamp - self.moment.timestamp()
        if delay < -_MAX_LAG.total_seconds():
            raise ValueError(f"until {_TOO_OLD}")
        return time.time() + delay

    def set(self, moment: datetime) -> None:
        """Jump to ``moment``, skipping the recurring events before it."""
        self.keeps_calendar = True
        self.recurred_until = moment
        # Without an exact time, these timers keep the time that they have left in the database.
        while self._given_as_delay:
            self.due_times.pop(self._given_as_delay.pop(), None)
        self._move_to(moment)

    def hold_at(self, moment: datetime) -> None:
        """Stand still at ``moment`` until the next call, or until ``release``."""
        self._is_held = True
        self._move_to(moment)

    def release(self) -> None:
        self._is_held = False
        self._move_to(self.moment)

    def _move_to(self, moment: datetime) -> None:
        runs = self.was_read and not self._is_held
        self._reading = _Reading(moment, _real_now() if runs else None)


def clock_of(relay: Relay) -> SimulatedClock:
    """Return the relay's test clock, ready to be moved. It continues from any real time that the application has."""
    process = process_of(relay)
    clock = process.clock()
    if not isinstance(clock, SimulatedClock):
        real = clock
        clock = reset_clock(relay, real.now() if real.was_read else START)
        if real.was_read:
            clock.now()
        clock.has_dated_events = real.has_dated_events
    if process.declared_schedules.schedules:
        # Otherwise, the time of day at which the test runs would decide which recurring events occur.
        clock.keeps_calendar = True
    clock.join_real_time()
    return clock


def reset_clock(relay: Relay, start: datetime = START) -> SimulatedClock:
    """Give the relay a new test clock, which the application hasn't read yet."""
    clock = SimulatedClock(start)
    process_of(relay).clock = lambda: clock
    return clock


@contextmanager
def running_clock() -> Iterator[None]:
    """Restore the real ``time.monotonic()`` within the block. The date and ``time.time()`` stay frozen.

    freezegun also freezes that clock, so ``asyncio.sleep()`` would never return and no timeout would expire.
    """
    freezegun = sys.modules.get("freezegun.api")
    real = getattr(freezegun, "real_monotonic", None)
    if real is None:
        yield
        return
    # The first patch covers a freeze that is already active; the second covers one that starts inside the block.
    with mock.patch.object(time, "monotonic", real), mock.patch.object(freezegun, "fake_monotonic", real):
        yield


def _real_time() -> Callable[[], float]:
    """Return the original ``time.time``, which freezegun and time-machine override while the date is frozen."""
    time_machine = sys.modules.get("time_machine")
    if time_machine is not None and time_machine.escape_hatch.is_travelling():
        return cast("Callable[[], float]", time_machine.escape_hatch.time.time)
    return getattr(sys.modules.get("freezegun.api"), "real_time", time.time)


def _real_now() -> datetime:
    return datetime.fromtimestamp(_real_time()(), UTC)

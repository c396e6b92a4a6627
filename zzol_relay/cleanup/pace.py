"""Measures the cleanup's duty cycle (its "pace"), so that ``status`` can warn before it falls behind.

A cleanup deletes the rows that have expired since the last one began. Say that one begins on Monday at 04:00, and the
next on Tuesday at 04:00. If that one takes 6 hours, the cleanup needs a quarter of its time. After ten days without a
worker, a cleanup of 30 hours needs only an eighth.
"""

from __future__ import annotations

from datetime import datetime, timedelta

import msgspec

_MIN_PERIOD_SECONDS = 20 * 3600.0
"""Nearly a day. A few hours would show only the rush hour or the night."""
_MAX_MEASUREMENT_AGE = timedelta(days=2)


class Load(msgspec.Struct, frozen=True):
    """The cleanup took ``worked`` seconds, with its delays, for the rows that expired in ``period`` seconds."""

    worked: float
    period: float


class Pace(msgspec.Struct, frozen=True):
    """The stored measurement. Other releases read it too, so only add fields. The times are the database's.

    The present period began at ``since``, and the cleanups of all processes have ``worked`` so many seconds in it.
    ``load`` is of the period before, which a cleanup completed at ``measured_at``.
    """

    since: datetime | None = None
    worked: float = 0.0
    load: Load | None = None
    measured_at: datetime | None = None

    def after_work(self, seconds: float) -> Pace:
        return msgspec.structs.replace(self, worked=self.worked + seconds)

    def after_cleanup(self, *, began: datetime, ended: datetime) -> Pace:
        """The measurement after a cleanup has finished all tables."""
        # The period that the rows cover is unknown: it is the first cleanup, or the clock was set back.
        if self.since is None or ended < self.since:
            return Pace(since=began)
        period = (began - self.since).total_seconds()
        if period < _MIN_PERIOD_SECONDS:
            return self
        return Pace(since=began, load=Load(self.worked, period), measured_at=ended)

    def current_load(self, last_cleanup: datetime | None) -> Load | None:
        """The last load. None if nothing was measured, or if only release 1.2 or earlier has cleaned up for days."""
        if self.measured_at is None or last_cleanup is None or last_cleanup - self.measured_at > _MAX_MEASUREMENT_AGE:
            return None
        return self.load


class _Progress(msgspec.Struct):
    pace: Pace = Pace()


def pace_in(progress: bytes | None) -> Pace:
    """Read the pace from the ``progress`` of the cleanup's lease. If that fails, the measurement begins again."""
    try:
        return msgspec.json.decode(progress or b"{}", type=_Progress).pace
    except msgspec.DecodeError:
        return Pace()

"""Compute the times of a cron expression.

All arguments and results are in UTC, because Python ignores daylight saving when it compares times in the same zone.
"""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from zzol_relay.base.errors import ConfigurationError

_FIELDS_WITHOUT_SECONDS = 5
_ANY_TIME = datetime(2000, 1, 1, tzinfo=UTC)


@dataclasses.dataclass(frozen=True, slots=True)
class Cron:
    """A cron expression in a time zone. Raises ``ConfigurationError`` if either is invalid."""

    expression: str
    timezone: str

    def __post_init__(self) -> None:
        try:
            self._zone()
        except (KeyError, ValueError, OSError):
            raise ConfigurationError(
                f"timezone {self.timezone!r} is unknown; use a name such as 'Asia/Seoul'. If the name is correct,"
                " install the tzdata package"
            ) from None
        try:
            self.next_after(_ANY_TIME)
        except CronSimError as error:
            raise ConfigurationError(
                f"cron {self.expression!r} is invalid: {str(error).lower()}. Write the minute, hour, day of the month,"
                " month and day of the week, as in '0 4 * * *'"
            ) from None

    def __str__(self) -> str:
        return f"{self.expression} ({self.timezone})"

    def in_words(self) -> str:
        return CronSim(self.expression, _ANY_TIME).explain()

    def next_after(self, moment: datetime) -> datetime:
        """Return the first occurrence after ``moment``."""
        # cronsim follows cron's rules for clock changes only if an expression has five fields, so add the seconds here.
        seconds = sorted(CronSim(self.expression, moment).seconds)
        without_seconds = " ".join(self.expression.split()[-_FIELDS_WITHOUT_SECONDS:])
        start = (moment - timedelta(minutes=1)).astimezone(self._zone())
        for minute in CronSim(without_seconds, start):
            for second in seconds:
                occurrence = minute.astimezone(UTC) + timedelta(seconds=second)
                if occurrence > moment:
                    return occurrence
        raise CronSimError("No date matches it")

    def latest(self, after: datetime, until: datetime) -> datetime | None:
        """Return the last occurrence that is later than ``after`` but not later than ``until``, if there is one."""
        latest = self.next_after(after)
        if latest > until:
            return None
        # Bisect, because a frequent schedule has too many occurrences to step through after a long downtime.
        upper = until
        while (following := self.next_after(latest)) <= until:
            middle = latest + (upper - latest) / 2
            latest = self.next_after(middle)
            if latest > until:
                latest = following
                upper = middle
        return latest

    def _zone(self) -> tzinfo:
        # UTC must work on a system without a time zone database.
        return UTC if self.timezone == "UTC" else ZoneInfo(self.timezone)

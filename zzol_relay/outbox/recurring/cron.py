"""Compute the times of a cron expression.

All arguments and results are in UTC, because Python ignores daylight saving when it compares times in the same zone.
cronsim only sees naive local times, since its own rules for clock changes depend on how an expression is spelled.
"""

from __future__ import annotations

import dataclasses
import re
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from zzol_relay.base.errors import ConfigurationError

_ANY_TIME = datetime(2000, 1, 1, tzinfo=UTC)
_MINUTE = timedelta(minutes=1)
_DAY = timedelta(days=1)
_FIELD_SIZES = {"second": 60, "minute": 60, "hour": 24, "day of the month": 31, "month": 12, "day of the week": 7}
_NICKNAMES = {
    "@HOURLY": "0 * * * *",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@WEEKLY": "0 0 * * 0",
    "@MONTHLY": "0 0 1 * *",
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
}
_RANGE_TO_SUNDAY = re.compile(r"\b([1-6]|MON|TUE|WED|THU|FRI|SAT)-(?:0|SUN)\b")
_REMEDIES = {
    r"^@": f"The nicknames are {', '.join(_NICKNAMES).lower()}",
    r"TZ=|\b(UTC|GMT)\b|(^| )[A-Z]+/[A-Z]": "Give the time zone in the timezone option, not in the expression",
    r"\?": "Write * instead of ?",
    r"^(\S+ ){5}.*([A-Z]{4}|\.)|(^| )/": "Leave out the command; a consumer of the event does the work",
    r"": "Write the minute, hour, day of the month, month and day of the week, as in '0 4 * * *'. A range must run"
    " forward, so write 22-23,0-2 instead of 22-2",
}
"""For an invalid expression, the advice of the first pattern that matches."""


@dataclasses.dataclass(frozen=True, slots=True)
class Cron:
    """A cron expression, as written, in a time zone. Raises ``ConfigurationError`` if either is invalid."""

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
        except (CronSimError, ValueError) as error:
            remedy = next(text for pattern, text in _REMEDIES.items() if re.search(pattern, self.expression.upper()))
            raise ConfigurationError(f"cron {self.expression!r} is invalid: {str(error).lower()}. {remedy}") from None

    def __str__(self) -> str:
        return f"{self.expression} ({self.timezone})"

    def refuse_if_misleading(self) -> None:
        """Raise ``ConfigurationError`` if the expression is valid, but doesn't mean what it seems to say."""
        for (name, size), field in zip(_FIELD_SIZES.items(), self._fields(), strict=True):
            if any(int(step) > size for step in re.findall(r"/(\d+)", field)):
                raise ConfigurationError(
                    f"cron {self.expression!r} has a step above {size} in the {name}, but a step starts over with its"
                    " field. List the times instead, in several schedules if needed, or let a handler schedule each"
                    " next event with record(at=...)"
                )
        parsed = self._parsed()
        limits_date, limits_weekday = _limited_days(parsed)
        # If neither field starts with a star, cron takes a day that matches either, and other schedulers need both.
        if (limits_date and limits_weekday) or (not parsed.day_and and (limits_date or limits_weekday)):
            raise ConfigurationError(
                f"cron {self.expression!r} sets both the day of the month and the day of the week, which schedulers"
                " read in different ways. Write * for one of them: '0 6 * * 1#1' is the first Monday of the month. For"
                " days that match either field, declare two schedules"
            )

    @property
    def is_every_hour(self) -> bool:
        """Whether it occurs in every hour of every day."""
        parsed = self._parsed()
        return len(parsed.hours) == 24 and len(parsed.months) == 12 and not any(_limited_days(parsed))

    def in_words(self) -> str:
        return self._parsed().explain()

    def next_after(self, moment: datetime) -> datetime:
        """Return the first occurrence after ``moment``."""
        zone = self._zone()
        parsed = self._parsed()
        seconds = [timedelta(seconds=second) for second in sorted(parsed.seconds)]
        follows_clock = len(parsed.hours) == 24
        # Around a clock change, an earlier local time can still lie ahead.
        start = min((moment + shift).astimezone(zone).replace(tzinfo=None) - shift for shift in (-_DAY, _DAY * 0, _DAY))
        found: list[datetime] = []
        for local in CronSim(" ".join(self._fields()[1:]), start - _MINUTE):
            minutes = _passes(local, zone) if follows_clock else [_first_pass(local, zone)]
            found += [minute + second for minute in minutes for second in seconds if minute + second > moment]
            # First passes come in order, so no later local time can yield an earlier occurrence.
            if minutes and minutes[0] + seconds[-1] > moment:
                break
        if not found:
            raise CronSimError("No date matches it")
        return min(found)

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

    def _fields(self) -> list[str]:
        """Return the fields, beginning with the second, in the spelling that cronsim accepts."""
        text = self.expression.upper()
        *fields, weekdays = _NICKNAMES.get(text, text).split() or [""]
        fields.append(_RANGE_TO_SUNDAY.sub(r"\1-7", weekdays))
        if len(fields) not in (5, 6):
            raise CronSimError("Wrong number of fields")
        return ["0", *fields][-6:]

    def _parsed(self) -> CronSim:
        return CronSim(" ".join(self._fields()), _ANY_TIME)

    def _zone(self) -> tzinfo:
        # UTC must work on a system without a time zone database.
        return UTC if self.timezone == "UTC" else ZoneInfo(self.timezone)


def _limited_days(parsed: CronSim) -> tuple[bool, bool]:
    """Return whether the day of the month, and whether the day of the week, leaves out some days."""
    weekdays = {day % 7 for day in parsed.weekdays if isinstance(day, int)}
    return not parsed.days.issuperset(range(1, 32)), len(weekdays) < 7


def _passes(local: datetime, zone: tzinfo) -> list[datetime]:
    """Return the moments at which the clock shows ``local``: none if a change skips it, and two if one repeats it."""
    moments = {local.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    return sorted(moment for moment in moments if moment.astimezone(zone).replace(tzinfo=None) == local)


def _first_pass(local: datetime, zone: tzinfo) -> datetime:
    """Return the first moment at which the clock has reached ``local``."""
    while not (moments := _passes(local, zone)):
        local += _MINUTE
    return moments[0]

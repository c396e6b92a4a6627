"""Convert the durations and moments that the API accepts as arguments."""

from __future__ import annotations

import email.utils
import math
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from zzol_relay.base.config.parsing.values import duration
from zzol_relay.base.errors import ConfigurationError

Duration = float | str | timedelta
"""A number of seconds, a ``timedelta``, or text such as ``"2h"``."""
Moment = float | datetime
"""A Unix time in seconds, or a ``datetime`` with a time zone."""

if TYPE_CHECKING:
    _Given = TypeVar("_Given")

    class _FloatField(Generic[_Given]):
        """Tells type checkers that a dataclass accepts ``_Given`` for a field, and converts it to a float."""

        def __get__(self, instance: object, owner: object) -> float: ...

        def __set__(self, instance: object, value: _Given) -> None: ...

    DurationField = _FloatField[Duration]
    MomentField = _FloatField[Moment]
else:
    DurationField = Duration
    MomentField = Moment


def time_field(*, default: float) -> Any:
    """Declare the default of a ``DurationField`` or ``MomentField``, where type checkers would reject a plain float."""
    return default


def to_seconds(name: str, value: Duration, *, unlimited: bool = False, negative: bool = False) -> float:
    """Convert the argument ``name`` to seconds, or raise ``ConfigurationError``.

    With ``unlimited``, the value may be ``math.inf``. With ``negative``, it may be below zero.
    """
    try:
        seconds = duration(value, negative=negative)
    except ConfigurationError as error:
        raise ConfigurationError(f"{name}: {error}") from None
    return _checked(name, seconds, unlimited)


def to_timeout(name: str, value: Duration) -> float:
    """Convert the argument ``name``, which limits a single wait, to seconds.

    ``math.inf`` means no limit. A negative value counts as 0, since callers often pass the time left until a deadline.
    """
    return max(0.0, to_seconds(name, value, unlimited=True, negative=True))


def to_timestamp(name: str, value: Moment) -> float:
    """Convert the argument ``name`` to a Unix time, or raise ``ConfigurationError``."""
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ConfigurationError(f"{name}: the datetime has no time zone; use one, as in datetime.now(UTC)")
        return value.timestamp()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ConfigurationError(
            f"{name}: must be a Unix time or a datetime with a time zone, not {type(value).__name__}; write, for"
            " example, datetime.now(UTC) + timedelta(hours=2)"
        )
    return _checked(name, value, unlimited=False)


def http_date(text: str) -> float | None:
    """Return an HTTP date as a Unix time, or None. All three formats are in UTC, but one omits the time zone."""
    try:
        date = email.utils.parsedate_to_datetime(text)
        return date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    except (ValueError, OverflowError):
        return None


def _checked(name: str, seconds: float, unlimited: bool) -> float:
    if math.isfinite(seconds) or (unlimited and seconds == math.inf):
        return seconds
    raise ConfigurationError(f"{name}: must be finite, not {seconds}")

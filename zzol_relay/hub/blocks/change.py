"""A block or unblock, and the validation of its arguments."""

from __future__ import annotations

import time
import uuid
from typing import NamedTuple

from zzol_relay.base.clock import Clock
from zzol_relay.base.config.parsing.times import Moment, to_timestamp
from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.event import validate_channel
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError

User = str | int | uuid.UUID
"""A user ID. Integers and UUIDs are converted to strings."""

MAX_BLOCKS = 100_000
LIFTED = 0
FOREVER = 253_402_214_400_000
"""The end of a block without ``until``: the last day that a DATETIME column can hold."""
DAY_MS = 24 * 3600 * 1000
COPY_LIFETIME_MS = 30 * DAY_MS
_YEAR_9999 = 253_370_678_400
"""The Unix time from which an end means "never". It is a day early, to cover every time zone."""
_MAX_UNIX_TIME = 253_402_387_200
"""A day after the year 9999. A larger number is most likely in milliseconds."""


class Change(NamedTuple):
    """A block or unblock of a user, in one channel or, if ``channel`` is empty, everywhere."""

    user: str
    channel: str
    ends: int
    """The Unix time in milliseconds at which the block ends, or ``LIFTED``."""
    at: int
    """The Unix time of the change, in microseconds."""
    kept_until: int
    """The Unix time in milliseconds until which the copy or the row must be kept."""

    @property
    def key(self) -> tuple[str, str]:
        return self.user, self.channel

    @property
    def is_active(self) -> bool:
        return self.ends > now_ms()


def now_ms() -> int:
    return int(time.time() * 1000)


def end_of_copy(ends: int) -> int:
    """Return when a copy that is made now must expire. The copy of an unblock also outlives the copy it replaces."""
    return now_ms() + DAY_MS if ends == LIFTED else min(ends, now_ms() + COPY_LIFETIME_MS)


def too_many_blocks() -> RefusedError:
    text = f"there are {MAX_BLOCKS:,} blocks already; lift some, or let blocks end sooner"
    return RefusedError(text, ErrorCode.LIMIT_EXCEEDED)


def user_text(user: User | None) -> str:
    """Convert a user ID to a string. There is no length limit, so that any user who can connect can be blocked."""
    if user is None:
        return ""
    if isinstance(user, bool) or not isinstance(user, User):
        raise ValueError(f"the user must be a string, a whole number or a UUID, not a {type(user).__name__}")
    return user if isinstance(user, str) else str(user)


def checked_key(user: User, channel: str | None) -> tuple[str, str]:
    """Return the user and the channel as they are stored, or raise ``ValueError``."""
    name = user_text(user)
    if not name:
        raise ValueError("name a user")
    if channel is None:
        return name, ""
    if isinstance(channel, str) and not channel.partition(":")[2]:
        raise ValueError(f"write the channel as stream:key, such as room:ABCD, not {channel!r}")
    try:
        validate_channel(channel)
    except InvalidEventError as error:
        raise ValueError(str(error)) from None
    if channel.endswith(":*"):
        raise ValueError("a block has no wildcards; name one channel, or none to block the user everywhere")
    return name, channel


def checked_end(until: Moment | None, clock: Clock | None = None) -> int:
    """Convert ``until``, a time on ``clock``, to ``Change.ends``. Raises ``ConfigurationError`` or ``ValueError``."""
    if until is None:
        return FOREVER
    moment = real_end(until, clock)
    check_future(moment)
    return FOREVER if moment >= _YEAR_9999 else int(moment * 1000)


def real_end(until: Moment, clock: Clock | None) -> float:
    """Convert ``until``, a time on ``clock``, to a real Unix time."""
    moment = to_timestamp("until", until)
    if clock is not None and not clock.is_real and 0 < moment < _YEAR_9999:
        return clock.to_real_time(moment)
    return moment


def check_future(moment: float) -> None:
    if not time.time() < moment <= _MAX_UNIX_TIME:
        raise ValueError(f"{moment!r} is not a time in the future, in seconds (not milliseconds) since 1970")

"""When to try again, when to give up, and how many events to try at once."""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from typing import Any

from zzol_relay.base.clock import Clock
from zzol_relay.base.config.parsing.times import Duration, http_date, to_timeout, to_timestamp
from zzol_relay.base.errors import RelayError, reduce_without_constructor

_MAX_RETRY_DELAY_SECONDS = 3600.0
_MAX_DOUBLINGS = 64
"""Limits the exponent of a backoff, which would otherwise overflow."""


class RetryLater(RelayError):  # noqa: N818 - a request, not a mistake
    """Raise this in a consumer's handler to retry the event later, for example when a service is down.

    The handler's changes are rolled back, and the call doesn't count as a failed attempt. The event's channel waits for
    the retry, while other channels continue. Operators see the event in the list of retries, along with your
    ``reason``. If you omit the reason, they see the exception that you raised this one from.

    ``after`` is the delay, such as ``30`` (seconds), ``"5m"`` or a ``timedelta``, or the time of the retry, as an HTTP
    date or a ``datetime`` with a time zone. You can therefore pass any ``Retry-After`` header. The delay is capped at
    one hour, and the event may be retried sooner if the process restarts.
    """

    def __init__(self, reason: str = "", *, after: float | str | timedelta | datetime) -> None:
        name = "RetryLater: after"
        self._timestamp = _timestamp_of(name, after)
        delay: Any = after if self._timestamp is None else self._timestamp - time.time()
        seconds = to_timeout(name, delay)
        super().__init__(reason or "the handler has asked to wait")
        self.reason = reason
        self.after = min(seconds, _MAX_RETRY_DELAY_SECONDS)

    __reduce__ = reduce_without_constructor


def _timestamp_of(name: str, after: Duration | datetime) -> float | None:
    if isinstance(after, datetime):
        return to_timestamp(name, after)
    return http_date(after) if isinstance(after, str) else None


def requested_delay(error: RetryLater, clock: Clock) -> float:
    """Return the seconds until the retry, which are negative if its time has passed on ``clock``."""
    if error._timestamp is None:
        return error.after
    return min(clock.seconds_until(error._timestamp), _MAX_RETRY_DELAY_SECONDS)


def backoff(failures: int, jitter: float, *, base: float, cap: float) -> float:
    """Return the number of seconds to wait after ``failures`` consecutive failures.

    The delay starts at ``base`` and doubles with each failure, up to ``cap``. ``jitter`` is a random number from 0 to
    1. It shortens the delay by up to half, so that processes don't all retry at the same moment.
    """
    max_delay = min(cap, base * 2.0 ** min(max(failures - 1, 0), _MAX_DOUBLINGS))
    return max_delay * (0.5 + jitter / 2)


def total_backoff(max_attempts: int, *, base: float, cap: float) -> float:
    """Return the longest time that an event can spend in backoff before its last attempt."""
    waits = max_attempts - 1
    growing = min(waits, _MAX_DOUBLINGS)
    delays = [backoff(failures, 1.0, base=base, cap=cap) for failures in range(1, growing + 1)]
    return sum(delays) + ((waits - growing) * delays[-1] if waits > growing else 0.0)


def is_last_attempt(attempts: int, max_attempts: int) -> bool:
    """Return True if the event becomes a dead letter when attempt number ``attempts`` fails."""
    return attempts >= max_attempts


def batch_limit(attempts: int, batch_rows: int, max_attempts: int) -> int:
    """Return the maximum batch size for events that have already failed ``attempts`` times.

    An event that crashes the process uses up an attempt for every event in its batch, so batches shrink with each
    attempt until that event is isolated. The final retry always runs alone, so that the bad event can't turn others
    into dead letters.
    """
    if attempts and attempts + 1 >= max_attempts:
        return 1
    return max(1, batch_rows >> 3 * attempts)


def throttle_delay(worked: float, share: float, *, max_delay: float) -> float:
    """Return how long to sleep after ``worked`` seconds of work, for a duty cycle of ``share`` (0 to 1).

    Batches take longer on a busy server, so the delay grows with the server's load, up to ``max_delay``.
    """
    return min(max_delay, worked * (1 / share - 1))

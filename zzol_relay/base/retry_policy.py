"""When to try again, when to give up, and how many events to try at once."""

from __future__ import annotations


def backoff(failures: int, jitter: float, *, base: float, cap: float) -> float:
    """Seconds to wait after a number of failures in a row.

    The wait begins at ``base``, doubles with each failure, and stops growing at ``cap``. ``jitter`` is a random number
    from 0 to 1. It shortens the wait by up to half, so that many processes do not try again at the same moment.
    """
    # The limit on the exponent prevents an overflow.
    max_delay = min(cap, base * 2.0 ** min(max(failures - 1, 0), 64))
    return max_delay * (0.5 + jitter / 2)


def is_last_attempt(attempts: int, max_attempts: int) -> bool:
    """Whether an event becomes a dead letter if this attempt, number ``attempts``, has failed."""
    return attempts >= max_attempts


def batch_limit(attempts: int, batch_rows: int, max_attempts: int) -> int:
    """How many events may share a batch if each has already failed ``attempts`` times.

    If an event crashes its process, every event of the batch loses an attempt. So batches become smaller with each
    attempt, until the bad event is alone. The last attempt is always made alone: no other event can become a dead
    letter because of it.
    """
    if attempts and attempts + 1 >= max_attempts:
        return 1
    return max(1, batch_rows >> 3 * attempts)


def throttle_delay(worked: float, share: float, *, max_delay: float) -> float:
    """Seconds to sleep after ``worked`` seconds, so that the work takes only ``share`` (0 to 1) of the time.

    A busy server needs longer for each batch, and so gets longer delays.
    """
    return min(max_delay, worked * (1 / share - 1))

"""Backoff, logging and telemetry shared by all background loops.

The retry delay doubles with each consecutive failure. A loop logs its first failure, each change in the kind of error,
and a reminder every minute. Outages are logged as one-line warnings. Any other error may be a bug, so it is logged with
a traceback. If Redis is unreachable, every loop fails, so they leave the warning to ``base/reporting/outages.py``.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable

from zzol_relay.base.errors import BrokerError
from zzol_relay.base.redis.connections.errors import is_unreachable
from zzol_relay.base.retry_policy import backoff
from zzol_relay.base.telemetry import LoopFailed, LoopSucceeded, Observer

Explain = Callable[[BaseException], str | None]
"""Returns a one-line description of an error that needs no traceback, such as a database outage, or else None."""

_LOG_INTERVAL_SECONDS = 60.0


class LoopHealth:
    """Counts a loop's consecutive failures and computes its backoff. Not thread-safe.

    ``retry_delays`` holds the initial and maximum delays. ``explain`` doesn't need to recognize ``BrokerError``, which
    is always treated as an outage. The methods' ``about`` arguments become extra log fields.
    """

    def __init__(
        self,
        name: str,
        log: logging.LoggerAdapter[logging.Logger],
        observe: Observer,
        *,
        retry_delays: tuple[float, float],
        explain: Explain = lambda error: None,
    ) -> None:
        self.name = name
        self.failures = 0
        self._log = log
        self._observe = observe
        self._initial_delay, self.max_delay = retry_delays
        self._explain = explain
        self._random = random.Random()
        self._logged_kind: tuple[type, bool, bool] | None = None
        self._was_redis_down = False
        self._logged_at = 0.0

    def backoff_after(self, failures: int) -> float:
        return backoff(failures, self._random.random(), base=self._initial_delay, cap=self.max_delay)

    def failed(
        self, error: BaseException | str, *, retry_in: float | None = None, is_redis_down: bool = False, **about: object
    ) -> float:
        """Log and report a failure, and return the retry delay in seconds.

        If ``error`` is a string, it describes an outage. Pass ``retry_in`` if the loop has its own retry schedule.
        """
        self.failures += 1
        if retry_in is None:
            retry_in = self.backoff_after(self.failures)
        if isinstance(error, str):
            text = error
            outage = error
        else:
            text = repr(error)
            outage = self._outage_of(error)
        is_redis_down |= isinstance(error, BrokerError) and is_unreachable(error.__cause__)
        self._was_redis_down = is_redis_down
        kind = (type(error), bool(outage), is_redis_down)
        now = time.monotonic()
        is_new_failure = self.failures == 1 or kind != self._logged_kind
        if is_new_failure or now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_kind = kind
            self._logged_at = now
            fields = {"failures": self.failures, "retry_in": round(retry_in, 3), "error": outage or text}
            self._log.log(
                logging.DEBUG if is_redis_down else logging.WARNING if outage else logging.ERROR,
                "a background loop failed; trying again",
                extra={"loop": self.name, **about, **fields},
                exc_info=None if outage or isinstance(error, str) else error,
            )
        self._observe(LoopFailed(self.name, text, retry_in, is_redis_down))
        return retry_in

    def succeeded(self, seconds: float) -> None:
        """Report a successful iteration and its duration."""
        if self.failures:
            self.recovered()
        self._observe(LoopSucceeded(self.name, seconds))

    def recovered(self, **about: object) -> None:
        """Reset the failure count and log any recovery. Loops that don't report iterations call this directly."""
        if self.failures:
            failures = self.failures
            self.failures = 0
            self._log.log(
                logging.DEBUG if self._was_redis_down else logging.INFO,
                "a background loop has recovered",
                extra={"loop": self.name, **about, "failures": failures},
            )

    def _outage_of(self, error: BaseException) -> str:
        """Return a one-line description if the error is an outage, or an empty string otherwise."""
        explained = self._explain(error)
        if explained:
            return explained
        return str(error) if isinstance(error, BrokerError) else ""


async def repeat(step: Callable[[], Awaitable[None]], interval: float, health: LoopHealth) -> None:
    """Call ``step`` repeatedly until canceled, sleeping for ``interval`` seconds before each call."""
    while True:
        await asyncio.sleep(interval)
        started = time.monotonic()
        try:
            await step()
        except Exception as error:
            await asyncio.sleep(health.failed(error))
        else:
            health.succeeded(time.monotonic() - started)

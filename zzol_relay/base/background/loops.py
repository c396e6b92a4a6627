"""Backoff, logging and telemetry shared by all background loops.

The retry delay doubles with each consecutive failure. A loop logs its first failure, each change in the kind of error,
and a reminder every minute. Outages are logged as one-line warnings. Any other error may be a bug, so it is logged with
a traceback. If Redis or the database is down, many loops fail, so they leave the warning to
``base/reporting/outages.py``.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable

from zzol_relay.base.database.connections.errors import database_down_text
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
    is always treated as an outage. The methods' ``about`` arguments become extra log fields. Pass
    ``uses_relay_database=False`` if the loop must warn about its database's outages itself.
    """

    def __init__(
        self,
        name: str,
        log: logging.LoggerAdapter[logging.Logger],
        observe: Observer,
        *,
        retry_delays: tuple[float, float],
        explain: Explain = lambda error: None,
        uses_relay_database: bool = True,
    ) -> None:
        self.name = name
        self.failures = 0
        self._log = log
        self._observe = observe
        self._initial_delay, self.max_delay = retry_delays
        self._explain = explain
        self._uses_relay_database = uses_relay_database
        self._random = random.Random()
        self._logged_kind: tuple[type, int] | None = None
        self._level = logging.INFO
        """The log level of the latest failure."""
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
        database_outage = self._database_outage_of(error)
        is_database_down = database_outage is not None
        if database_outage is not None:
            text = database_outage
            outage = database_outage
        elif isinstance(error, str):
            text = error
            outage = error
        else:
            text = repr(error)
            outage = self._outage_of(error)
        is_redis_down |= isinstance(error, BrokerError) and is_unreachable(error.__cause__)
        if is_redis_down or is_database_down:
            self._level = logging.DEBUG
        elif outage:
            self._level = logging.WARNING
        else:
            self._level = logging.ERROR
        kind = (type(error), self._level)
        now = time.monotonic()
        is_new_failure = self.failures == 1 or kind != self._logged_kind
        if is_new_failure or now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_kind = kind
            self._logged_at = now
            fields = {"failures": self.failures, "retry_in": round(retry_in, 3), "error": outage or text}
            self._log.log(
                self._level,
                "a background loop failed; trying again",
                extra={"loop": self.name, **about, **fields},
                exc_info=None if outage or isinstance(error, str) else error,
            )
        self._observe(LoopFailed(self.name, text, retry_in, is_redis_down, is_database_down))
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
                min(self._level, logging.INFO),
                "a background loop has recovered",
                extra={"loop": self.name, **about, "failures": failures},
            )

    def _database_outage_of(self, error: BaseException | str) -> str | None:
        """Describe the outage of the relay's database that the error reports or wraps, if there is one."""
        if isinstance(error, str) or not self._uses_relay_database:
            return None
        return database_down_text(error) or database_down_text(error.__cause__ or error)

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

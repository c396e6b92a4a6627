"""Limit the calls of a task or webhook in all processes together, with a token bucket in Redis.

Each call spends a token. A process draws tokens only for calls that are ready to start, and they expire, so it can't
save them up for a burst. If the bucket is empty, it reserves the next few tokens and sleeps until they are due, so that
processes take turns.

A token is passed around as the ``time.monotonic()`` value at which it expires, and 0 stands for none.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import time
from collections.abc import Callable

from zzol_relay.base.errors import BrokerError, ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.redis.token_bucket import TokenBucket

_log = get_logger("zzol_relay.consumer")

_RATE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)/([smh])")
_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600}
_MAX_WAIT_SECONDS = 1.0
"""How far ahead tokens can be reserved. A process that stops loses its reservation."""
_MIN_TOKEN_SECONDS = 0.1
_TOKEN_SECONDS = 0.5
"""Within these limits, a token is valid until two more are due. Otherwise a stall would lead to a burst."""
_REPORT_SECONDS = 10.0


def per_second(where: str, rate: object) -> float:
    """Convert a rate such as ``"100/m"``. Raise ``ConfigurationError`` if it is invalid."""
    found = _RATE.fullmatch(rate) if isinstance(rate, str) else None
    if found is None or not float(found[1]):
        raise ConfigurationError(
            f'{where}: rate={rate!r} must be a number above 0 for each second, minute or hour: "20/s", "100/m" or "5/h"'
        )
    return float(found[1]) / _UNIT_SECONDS[found[2]]


class RateLimit:
    """One process's tokens. Without a ``bucket``, nothing ever waits. Only ``is_limiting`` is thread-safe."""

    def __init__(self, bucket: TokenBucket | None = None) -> None:
        self.is_wanted = asyncio.Event()
        """Set from when a live call has found no token until ``refill`` gets one."""
        self.free_token = math.inf if bucket is None else 0.0
        """The token that a call has without drawing one."""
        self._bucket = bucket
        self._lifetime = _TOKEN_SECONDS
        if bucket is not None:
            self._lifetime = min(max(_MIN_TOKEN_SECONDS, 2 / bucket.per_second), _TOKEN_SECONDS)
        self._drawing = asyncio.Lock()
        self._tokens = 0
        self._expires_at = self.free_token
        self._limited_at = -math.inf

    @property
    def is_limiting(self) -> bool:
        """Whether calls have recently had to wait because the bucket was empty."""
        return time.monotonic() - self._limited_at < _REPORT_SECONDS

    @property
    def outlasts_check(self) -> bool:
        """Whether a token leaves time to check an event. If not, the check must not wait for the token."""
        return self._lifetime >= _TOKEN_SECONDS

    def spend(self) -> float:
        """Spend one of the tokens that were drawn for live calls. If there is none, set ``is_wanted``."""
        if not self._has_token():
            self.is_wanted.set()
            return 0.0
        self._tokens -= 1
        return self._expires_at

    def give_back(self, token: float) -> None:
        """Undo ``spend``, because no call was needed."""
        if time.monotonic() < token:
            self._tokens += 1

    async def try_take(self) -> bool:
        """Like ``spend``, but first draw a token if the bucket has one, or soon will."""
        if not self._has_token() and not self.outlasts_check:
            await self._stock(1, _MAX_WAIT_SECONDS)
        elif not self._has_token() and not self._drawing.locked():
            await self._stock(1, max_wait=0.0)
        return bool(self.spend())

    async def refill(self, count: int) -> None:
        """If a token is wanted, wait until this process has one, drawing up to ``count``."""
        while self.is_wanted.is_set() and not self._has_token():
            await self._stock(count, _MAX_WAIT_SECONDS)
        self.is_wanted.clear()

    async def take(self, is_needed: Callable[[], bool] = lambda: True) -> float:
        """Wait for a token and spend it. Return none as soon as ``is_needed()`` is False.

        This draws its own token, or replays would use up those that live calls have waited for.
        """
        has_token = self._bucket is None
        while not has_token and is_needed():
            async with self._drawing:
                has_token = is_needed() and await self._draw(1, _MAX_WAIT_SECONDS) > 0
        return time.monotonic() + self._lifetime if has_token and is_needed() else 0.0

    async def renew(self, token: float, is_needed: Callable[[], bool]) -> bool:
        """Replace a spent token that has expired before its call. Return False as soon as ``is_needed()`` does."""
        return is_needed() if time.monotonic() < token else bool(await self.take(is_needed))

    def close(self) -> None:
        if self._bucket is not None:
            self._bucket.close()

    def _has_token(self) -> bool:
        return self._bucket is None or (self._tokens > 0 and time.monotonic() < self._expires_at)

    async def _stock(self, count: int, max_wait: float) -> None:
        async with self._drawing:
            if not self._has_token():
                drawn = await self._draw(count, max_wait)
                # A token may have been given back meanwhile.
                self._tokens = drawn + (self._tokens if self._has_token() else 0)
                self._expires_at = time.monotonic() + self._lifetime

    async def _draw(self, count: int, max_wait: float) -> int:
        """Try once to get tokens, which takes up to ``max_wait`` seconds. Return their number."""
        assert self._bucket is not None
        try:
            tokens, wait = await self._bucket.draw(count, max_wait)
        except BrokerError as error:
            _log.info("calls wait, because their rate can't be checked in Redis", extra={"error": repr(error)})
            tokens, wait = 0, 0.0
        if wait:
            self._limited_at = time.monotonic()
        # Without a reservation, poll at random times, so that no process is always the first to ask.
        await asyncio.sleep(wait if tokens else random.uniform(0.25, 0.75) * max_wait)
        return tokens

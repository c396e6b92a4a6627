"""Waits until a condition is true.

A condition is often a query, and asking takes processor time from what the test waits for. So the pause grows with the
wait: after half a second it is 25 ms.
"""

import asyncio
import time
from collections.abc import Callable

__all__ = ["MAX_WAIT", "until", "wait_until"]

MAX_WAIT = 25.0
"""Seconds that a test waits for a fact. That is enough on a slow machine, and less than the limits of ``timeouts``."""

_LONGEST_PAUSE = 0.05


def wait_until(condition: Callable[[], object], timeout: float = MAX_WAIT) -> None:
    """Return when ``condition()`` is true. Raises ``AssertionError`` after ``timeout`` seconds."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() < began + timeout, f"not true after {timeout:g} s"
        time.sleep(_pause(began, shortest=0.01))


async def until(condition: Callable[[], object], timeout: float = MAX_WAIT) -> None:
    """Like ``wait_until``, for asyncio."""
    began = time.monotonic()
    async with asyncio.timeout(timeout):
        while not condition():
            await asyncio.sleep(_pause(began, shortest=0.002))


def _pause(began: float, shortest: float) -> float:
    waited = time.monotonic() - began
    return min(max(shortest, waited / 20), _LONGEST_PAUSE)

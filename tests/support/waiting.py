"""Waits until a condition is true."""

import asyncio
from collections.abc import Callable

from loadtest.harness.waiting import wait_until

__all__ = ["until", "wait_until"]


async def until(condition: Callable[[], object], timeout: float = 15.0) -> None:
    """Like ``wait_until``, for asyncio."""
    async with asyncio.timeout(timeout):
        while not condition():
            await asyncio.sleep(0.002)

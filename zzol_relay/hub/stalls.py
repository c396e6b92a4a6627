"""Hold a hub's writes and its clients' inputs after a stall, until it has executed the directives that it missed.

A kick doesn't wait for a hub whose heartbeat has expired. If that hub was only stalled, it wakes up to find both the
directive and the events that were published after the kick had returned.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from zzol_relay.base.background.tasks import start_task, wait_for_event
from zzol_relay.base.errors import BrokerError
from zzol_relay.hub.redis import member_table

_MAX_HOLD_SECONDS = 3.0
"""How long writes are held if Redis doesn't answer. This also bounds what queues up meanwhile."""
_HOLD_STEPS = 10
POLL_SECONDS = 0.01


class StallGuard:
    """Tracks the hub's heartbeat. It holds nothing while the hub isn't running."""

    def __init__(self) -> None:
        self._released = asyncio.Event()
        self.stop()

    def start(self) -> None:
        self._running_until = self._trusted_until = time.monotonic() + member_table.LIFETIME_SECONDS

    def stop(self) -> None:
        self._tried_at = -math.inf
        """When the last finished attempt at a heartbeat began."""
        self._running_until = math.inf
        """When the hub counts as stalled. A failed heartbeat extends this, so that delivery goes on in an outage."""
        self._trusted_until = math.inf
        """When other hubs may give this one up, unless it has checked its directives since."""
        self._noticed = asyncio.Event()
        self._released.set()
        self._released = asyncio.Event()
        self._flushes: dict[Callable[[], object], None] = {}

    def is_holding(self) -> bool:
        if time.monotonic() <= self._running_until:
            return False
        self._running_until = -math.inf
        self._noticed.set()
        return True

    def flush_later(self, flush: Callable[[], object]) -> None:
        self._flushes[flush] = None

    async def wait(self) -> None:
        """Wait until the hub may write. If it may already, this doesn't yield to the event loop."""
        while self.is_holding():
            await self._released.wait()

    def on_heartbeat(self, began: float, *, is_written: bool) -> None:
        self._tried_at = began
        if is_written:
            self.on_redis_reached()
            self._trusted_until = max(self._trusted_until, began + member_table.LIFETIME_SECONDS)
        if not self.is_holding() and self._running_until != math.inf:
            self._running_until = (began if is_written else time.monotonic()) + member_table.LIFETIME_SECONDS

    def on_redis_reached(self) -> None:
        """Treat the end of an outage as a stall, because other hubs may have reached Redis all along."""
        if time.monotonic() > self._trusted_until:
            self._running_until = -math.inf

    async def recover(self, execute_pending: Callable[[], Awaitable[None]]) -> None:
        """If the hub stalls soon, call ``execute_pending`` and release the writes. Run this in a loop."""
        began = time.monotonic()
        await wait_for_event(self._noticed, member_table.LIFETIME_SECONDS / 6)
        if not self.is_holding():
            now = time.monotonic()
            margin = member_table.LIFETIME_SECONDS / 4
            if now - began < margin and self._trusted_until - now < margin:
                # The event loop is running, but the heartbeat is overdue. Redis hangs, which is an outage, not a stall.
                self._running_until = now + member_table.LIFETIME_SECONDS
            return
        catching_up = start_task(self._catch_up(execute_pending), name="zzol-relay-hub-order")
        try:
            # Wait in steps, so that time in which the event loop is blocked doesn't count as waiting for Redis.
            for _ in range(_HOLD_STEPS):
                began = time.monotonic()
                await asyncio.wait((catching_up,), timeout=_MAX_HOLD_SECONDS / _HOLD_STEPS)
                if time.monotonic() - began > member_table.LIFETIME_SECONDS / 2:
                    # The heartbeat may have expired again, so keep holding and start over.
                    return
                if catching_up.done():
                    catching_up.result()
                    break
        finally:
            catching_up.cancel()
        self.start()
        self._noticed.clear()
        self._released.set()
        self._released = asyncio.Event()
        flushes = self._flushes
        self._flushes = {}
        for flush in flushes:
            flush()

    async def _catch_up(self, execute_pending: Callable[[], Awaitable[None]]) -> None:
        # Renew the heartbeat first, so that any kick that we don't find will wait for this hub.
        while time.monotonic() - self._tried_at > member_table.LIFETIME_SECONDS / 2:
            await asyncio.sleep(POLL_SECONDS)
        while True:
            with suppress(BrokerError):
                await execute_pending()
                return
            await asyncio.sleep(10 * POLL_SECONDS)

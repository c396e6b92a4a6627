"""An event loop that runs only until its tasks wait for the clock or for new entries. It uses no threads."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

from loadtest.schedules import traps
from loadtest.schedules.clock import Clock

_PINGS = 3
"""Redis accepts a connection in one loop iteration, and replies in the next."""
_MAX_ITERATIONS = 5000


class _Selector(selectors.DefaultSelector):
    """Never waits. When Redis has answered our pings, it has answered all that was sent before them."""

    def __init__(self, ping: Callable[[], object], on_idle: Callable[[], None]) -> None:
        super().__init__()
        self._ping = ping
        self._on_idle = on_idle
        self.iterations = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.iterations += 1
        if self.iterations > _MAX_ITERATIONS:
            raise RuntimeError("the readers never come to rest")
        has_ready_tasks = timeout == 0
        if has_ready_tasks:
            return []
        for _ in range(_PINGS):
            self._ping()
            if ready := super().select(0):
                return ready
        self._on_idle()
        return []


class SteppedLoop(asyncio.SelectorEventLoop):
    """An event loop that the schedule advances explicitly. ``ping`` pings the Redis server."""

    def __init__(self, clock: Clock, ping: Callable[[], object]) -> None:
        self._idle_selector = _Selector(ping, self.stop)
        super().__init__(self._idle_selector)
        self._clock = clock
        self._connections: list[asyncio.Transport] = []
        self._is_cut_off = False
        self.transaction_began_at = 0.0
        # asyncio adds this to the time to see which timers are due. A nanosecond would be lost in the sum.
        self._clock_resolution = 1e-5

    def run_until_idle(self, *work: Coroutine[Any, Any, object]) -> None:
        """Run until all tasks wait. Also starts ``work``, and raises its error if it fails by then."""
        tasks = [self.create_task(each) for each in work]
        self._idle_selector.iterations = 0
        self.run_forever()
        for task in tasks:
            if task.done():
                task.result()

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        if not isinstance(context.get("exception"), traps.Killed):
            super().default_exception_handler(context)

    def cut_off(self) -> None:
        """Simulate a dead process: nothing reaches Redis any more."""
        self._is_cut_off = True
        for connection in self._connections:
            connection.abort()

    def end(self, last: Coroutine[Any, Any, object]) -> None:
        """Cancel all tasks, run ``last``, and close the loop."""
        for task in asyncio.all_tasks(self):
            task.cancel()
        self.run_until_idle(last)
        self.close()

    async def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        if self._is_cut_off:
            raise ConnectionRefusedError
        transport, protocol = await super().create_connection(*args, **kwargs)
        self._connections.append(transport)
        return transport, protocol

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """A consumer's transaction. A job can freeze before it, and between its commit and the acknowledgement."""

        async def transact() -> Any:
            with traps.request(self._clock):
                self.transaction_began_at = self._clock.now()
                result = func(*args)
            with traps.request(self._clock):
                return result

        return self.create_task(transact())

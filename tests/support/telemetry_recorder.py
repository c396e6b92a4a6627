"""Keeps the telemetry of a relay, so that a test can wait for an event."""

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar, overload

from tests.support.waiting import MAX_WAIT
from zzol_relay.telemetry import CircuitChanged, LoopFailed, LoopSucceeded, TelemetryEvent

T = TypeVar("T")


class TelemetryRecorder:
    """An observer that keeps all telemetry events in order. Safe for several threads."""

    def __init__(self) -> None:
        self._facts: list[TelemetryEvent] = []
        self._news = threading.Condition()

    def __call__(self, fact: TelemetryEvent) -> None:
        with self._news:
            self._facts.append(fact)
            self._news.notify_all()

    def all(self) -> list[TelemetryEvent]:
        """Every event since the last ``clear()``."""
        with self._news:
            return list(self._facts)

    def of(self, kind: type[T]) -> list[T]:
        """The events of one type."""
        return [fact for fact in self.all() if isinstance(fact, kind)]

    def clear(self) -> None:
        """Forget the events so far."""
        with self._news:
            self._facts.clear()

    @overload
    def wait_for(self, wanted: type[T], timeout: float = MAX_WAIT, count: int = 1) -> list[T]: ...
    @overload
    def wait_for(self, wanted: Callable[[Any], object], timeout: float = MAX_WAIT, count: int = 1) -> list[Any]: ...
    def wait_for(self, wanted: Any, timeout: float = MAX_WAIT, count: int = 1) -> list[Any]:
        """Wait for ``count`` events since the last ``clear()``; returns them. Fails the test after ``timeout`` seconds.

        ``wanted`` is their type, or a function that accepts them.
        """
        accepts = (lambda fact: isinstance(fact, wanted)) if isinstance(wanted, type) else wanted

        def found() -> list[Any]:
            return [fact for fact in self._facts if accepts(fact)]

        with self._news:
            arrived = self._news.wait_for(lambda: len(found()) >= count, timeout)
            assert arrived, f"{len(found())} of {count} facts {wanted!r} within {timeout:g} s; {self._last()}"
            return found()

    def _last(self) -> str:
        return "the last facts:" + "".join(f"\n  {fact}" for fact in self._facts[-20:])

    async def until(self, wanted: Any, count: int = 1) -> list[Any]:
        """Like ``wait_for``, for asyncio."""
        return await asyncio.to_thread(self.wait_for, wanted, count=count)

    def wait_until(self, condition: Callable[[], object], timeout: float = MAX_WAIT) -> None:
        """Wait until ``condition()`` is true. It is called again after each event. Fails the test after a timeout."""
        deadline = time.monotonic() + timeout
        while True:
            with self._news:
                heard = len(self._facts)
            if condition():
                return
            with self._news:
                while len(self._facts) == heard and (left := deadline - time.monotonic()) > 0:
                    self._news.wait(left)
                assert time.monotonic() < deadline, f"not within {timeout:g} s; {self._last()}"

    def wait_for_beats(self, loop: str, count: int) -> None:
        """Wait until a loop has finished ``count`` more rounds."""
        already = sum(1 for beat in self.of(LoopSucceeded) if beat.loop == loop)
        self.wait_for(lambda fact: isinstance(fact, LoopSucceeded) and fact.loop == loop, count=already + count)


def circuit_opened(fact: TelemetryEvent) -> bool:
    return isinstance(fact, CircuitChanged) and fact.open


def circuit_closed(fact: TelemetryEvent) -> bool:
    return isinstance(fact, CircuitChanged) and not fact.open


def failure_of(loop: str) -> Callable[[TelemetryEvent], bool]:
    return lambda fact: isinstance(fact, LoopFailed) and fact.loop == loop

"""The application's code in every kind of job: it answers as the test says, and remembers its calls."""

import asyncio
import copy
import dataclasses
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.waiting import MAX_WAIT

OK = None


@dataclasses.dataclass
class Hang:
    """An answer that takes until ``end()``, or until its async call has been canceled ``cancellations`` times.

    The call catches all cancellations but the last. With ``returns``, it catches that one too.
    """

    seconds: float = 2 * MAX_WAIT
    cancellations: int = 1
    returns: bool = False
    _ended: threading.Event = dataclasses.field(default_factory=threading.Event)

    def end(self) -> None:
        self._ended.set()

    def wait_for_the_bank(self) -> None:
        self._ended.wait(self.seconds)

    async def await_the_bank(self) -> None:
        deadline = time.monotonic() + self.seconds
        canceled = 0
        while not self._ended.is_set() and time.monotonic() < deadline:
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                canceled += 1
                if canceled < self.cancellations:
                    continue
                if self.returns:
                    return
                raise


class Service:
    """An answer is ``OK``, an exception to raise, a ``Hang``, or a function to call."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        """The channel key of each call."""
        self.times: list[float] = []
        self.running = 0
        self.peak = 0
        self._usual: Any = OK
        self._answers: dict[str, list[Any]] = {}
        self._hangs: list[Hang] = []
        self._lock = threading.Lock()

    def answer(self, usual: Any = OK, **by_key: Any) -> None:
        """Replace all answers. A channel gives the answers in its list one after another, and repeats the last."""
        with self._lock:
            self._usual = usual
            self._answers = {key: list(each) if isinstance(each, list) else [each] for key, each in by_key.items()}

    def forget_calls(self) -> None:
        self.calls.clear()
        self.times.clear()
        self.peak = 0

    def end_hangs(self) -> None:
        self.answer(OK)
        for hang in self._hangs:
            hang.end()

    def call(self, key: str) -> Any:
        with self._running(key) as answer:
            return answer.wait_for_the_bank() if isinstance(answer, Hang) else _give(answer)

    async def call_async(self, key: str) -> Any:
        with self._running(key) as answer:
            return await answer.await_the_bank() if isinstance(answer, Hang) else _give(answer)

    @contextmanager
    def _running(self, key: str) -> Iterator[Any]:
        with self._lock:
            answers = self._answers.get(key, [self._usual])
            answer = answers.pop(0) if len(answers) > 1 else answers[0]
            if isinstance(answer, Hang):
                self._hangs.append(answer)
            self.calls.append(key)
            self.times.append(time.monotonic())
            self.running += 1
            self.peak = max(self.peak, self.running)
        try:
            yield answer
        finally:
            with self._lock:
                self.running -= 1


def _give(answer: Any) -> Any:
    if isinstance(answer, BaseException):
        # Raise a copy, because an exception keeps the traceback of its earlier calls.
        raise copy.copy(answer)
    return answer() if callable(answer) else answer


class Callback(Service):
    """An ``on_success`` or ``on_give_up`` callback. It adds a row to ``Effects``, and then gives its answer."""

    def __init__(self, effect: str) -> None:
        super().__init__()
        self.effect = effect

    def run(self, execute: Any, event: Any) -> None:
        execute(f"INSERT INTO effect (channel, number) VALUES ('{self.effect}', 1)")
        self.call(event.key)

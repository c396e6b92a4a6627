"""One driver for each way in which an event can reach a job."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.consumers.contract.job import Job


@dataclasses.dataclass(frozen=True)
class Way:
    """Before the attempt under test, an event fails ``failures`` times, and the worker perhaps ``restarts``."""

    name: str
    failures: int
    restarts: bool = False
    is_replay: bool = False

    def max_attempts(self, left: int) -> int:
        return self.failures if self.is_replay else self.failures + left

    def prepare(self, job: Job, keys: list[str]) -> None:
        """Bring an event in each of these channels to the point where ``begin`` starts the attempt under test."""
        job.service.answer(ValueError("an earlier failure"))
        for failure in range(self.failures):
            (job.try_again if failure else job.send)(*keys)
            states = job.settle(*keys)
            assert set(states.values()) == {"dead letter" if self.is_replay else "waiting"}, "while preparing"
        if self.restarts:
            job.restart()

    def begin(self, job: Job, keys: list[str]) -> None:
        (job.try_again if self.failures else job.send)(*keys)


FIRST = Way("first", failures=0)
RETRY = Way("retry", failures=1)
# Redis counts these deliveries like those of two crashes, after which an event is a suspect.
RESTART = Way("restart", failures=2, restarts=True)
REPLAY = Way("replay", failures=1, is_replay=True)

LIVE_WAYS = (FIRST, RETRY, RESTART)
WAYS = (*LIVE_WAYS, REPLAY)

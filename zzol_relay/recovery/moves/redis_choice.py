"""Decides which Redis the deployment publishes to when its processes use several. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple


class RedisUser(NamedTuple):
    """A live process, with the id of its Redis."""

    redis: str
    is_worker: bool


def may_take_over(own: str, current: str, living: Collection[RedisUser], *, worker_is_overdue: bool) -> bool:
    """Whether the Redis ``own`` becomes the current one. The process that asks is among the ``living``.

    ``worker_is_overdue``: the current one has had no worker for longer than a restart takes. Without that wait, a stray
    worker would win whenever the real one restarts, and then stay.
    """
    if all(each.redis == own for each in living):
        return True
    with_worker = {each.redis for each in living if each.is_worker}
    if current in with_worker or not worker_is_overdue:
        return False
    if with_worker:
        return own in with_worker
    return all(each.redis != current for each in living)


class Outages:
    """Tracks when this process could not write its heartbeat.

    Probably no other process could, so that time does not count towards their heartbeat timeout.

    A gap of more than ``max_interval`` between two heartbeats counts too. Times are those of ``time.monotonic()``.
    """

    def __init__(self, max_interval: float, *, is_regular: bool = True) -> None:
        self.is_regular = is_regular
        """Whether a job writes the heartbeat. A relay that only calls ``run_once`` has gaps without any outage."""
        self._max_interval = max_interval
        self.last_success: float | None = None
        self._has_failed = False
        self._began = -math.inf
        self._ended = -math.inf

    def failed(self) -> None:
        self._has_failed = True

    def succeeded(self, now: float) -> None:
        last = self.last_success
        has_gap = self.is_regular and last is not None and now - last > self._max_interval
        if self._has_failed or has_gap:
            # Others may not have noticed a brief recovery, so the two outages count as one.
            if last is not None and last - self._ended > self._max_interval:
                self._began = last
            self._ended = now
        self._has_failed = False
        self.last_success = now

    def without(self, age: float, now: float) -> float:
        """The seconds of the last ``age`` in which the database was available.

        If a heartbeat is 70 s old, and the database was unavailable from 65 to 5 s ago, its process has been silent for
        10 s.
        """
        downtime = self._ended - max(self._began, now - age)
        return age - max(0.0, downtime)

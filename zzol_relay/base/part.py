"""``Part``: the interface between a process and each feature that it runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from zzol_relay.base.background.jobs import DailyJob, Job
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat


class Part:
    """A feature in one process. It overrides only the methods that it needs.

    Starting and stopping are not here: their order matters, so ``Process`` writes it out.
    """

    def worker_jobs(self) -> Sequence[Job | DailyJob]:
        """What runs in the background, if the process is a worker."""
        return ()

    def own_loops(self) -> Mapping[str, float]:
        """The loops on threads of its own, and the seconds between two of their reports. They are supervised."""
        return {}

    def problems(self) -> Sequence[str]:
        """Why this process cannot deliver some events or all. A worker is not ready then."""
        return ()

    def warnings(self) -> Sequence[str]:
        """Problems that stop no delivery. ``health()`` shows them, but a worker stays ready."""
        return ()

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        """Add this part's fields to the heartbeat. Must be thread-safe."""
        return heartbeat

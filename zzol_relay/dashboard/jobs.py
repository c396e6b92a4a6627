"""Background jobs of the dashboard. One runs at a time, on its own thread.

A job is a bulk action on failed events.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Literal

from zzol_relay.base.log import get_logger
from zzol_relay.operations.job_results import new_tag

_log = get_logger("zzol_relay.dashboard")

_MAX_KEPT_JOBS = 50

Work = Callable[[str, Callable[[int], None]], int]
"""``work(tag, progress)`` tags its audit entries, reports how many rows have moved, and returns their total."""


class Busy(Exception):  # noqa: N818 - a state, not a mistake
    """Another job is running: the one with this ``id``."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self.id = id


class _Stopped(Exception):  # noqa: N818
    pass


@dataclasses.dataclass(slots=True)
class BulkAction:
    """``moved`` of the ``expected`` rows have moved. ``id`` tags the audit entries. Times are Unix time."""

    id: str
    title: str
    kind: str
    actor: str
    expected: int
    began: float
    moved: int = 0
    state: Literal["running", "done", "stopped", "failed"] = "running"
    error: str = ""
    ended: float | None = None


class Jobs:
    """Runs one job at a time, and remembers the last 50."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[str, BulkAction] = OrderedDict()
        self._lock = threading.Lock()
        self._stop = threading.Event()

    def start(self, title: str, *, kind: str, actor: str, expected: int, above: int, work: Work) -> BulkAction:
        """Start a job. Raises ``Busy`` while another job is running.

        ``above`` is an audit log id that precedes all of the job's entries. It becomes the prefix of the job's id.
        """
        with self._lock:
            for other in self._jobs.values():
                if other.state == "running":
                    raise Busy(other.id)
            job = BulkAction(new_tag(above), title, kind, actor, expected, time.time())
            self._jobs[job.id] = job
            while len(self._jobs) > _MAX_KEPT_JOBS:
                self._jobs.popitem(last=False)
            self._stop.clear()
        threading.Thread(target=self._run, args=(job, work), name="zzol-relay-dashboard-job", daemon=True).start()
        return job

    def get(self, id: str) -> BulkAction | None:
        return self._jobs.get(id)

    def stop(self, id: str) -> None:
        """Stop a job after the current batch. Rows that have moved stay moved."""
        job = self._jobs.get(id)
        if job is not None and job.state == "running":
            self._stop.set()

    def _run(self, job: BulkAction, work: Work) -> None:
        def progress(moved: int) -> None:
            job.moved = moved
            if self._stop.is_set():
                raise _Stopped

        try:
            job.moved = work(job.id, progress)
            job.state = "done"
        except _Stopped:
            job.state = "stopped"
        except Exception as error:
            job.error = type(error).__name__
            job.state = "failed"
            _log.exception("a job of the dashboard failed", extra={"job": job.id, "moved": job.moved})
        finally:
            job.ended = time.time()
        _log.info("a job of the dashboard ended", extra={"job": job.id, "state": job.state, "moved": job.moved})


def first_entry(id: str) -> int | None:
    """The audit entry after which a job's own entries begin. None if this is not the id of a job."""
    above, _, rest = id.partition("-")
    return int(above) if above.isdecimal() and len(above) < 19 and rest.isalnum() and len(rest) == 12 else None

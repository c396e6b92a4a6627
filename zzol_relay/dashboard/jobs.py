"""Run the dashboard's jobs in the background. Each process runs one job at a time, on a dedicated thread.

Every process can show a job and ask it to stop, because jobs are stored (see ``dead_letters/sql/jobs.py``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future

from zzol_relay.base.log import get_logger
from zzol_relay.dead_letters.job import Job
from zzol_relay.dead_letters.sql.jobs import JobStore

_log = get_logger("zzol_relay.dashboard")

_MAX_KEPT_JOBS = 50
RECORD_WAIT_SECONDS = 1.0
"""How long a request waits to write a row that only other processes need.

The wait is bounded because a backup may lock the table for a long time.
"""


class Busy(Exception):  # noqa: N818 - a state, not a mistake
    """Raised when another job is already running. ``id`` identifies that job."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self.id = id


class Jobs:
    """Runs one job at a time, and remembers the last 50. Methods that take ``store`` block on the database."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[str, Job] = OrderedDict()
        self._lock = threading.Lock()

    def start(self, store: JobStore, job: Job, work: Callable[[], None]) -> None:
        """Call ``work`` to run the job, unless any process has already started a job with its ID.

        Raises ``Busy`` while another job is running in this process.
        """
        if store.get(job.id) is not None:
            return
        with self._lock:
            if job.id in self._jobs:
                return
            for other in self._jobs.values():
                if other.state == "running":
                    raise Busy(other.id)
            self._jobs[job.id] = job
            while len(self._jobs) > _MAX_KEPT_JOBS:
                self._jobs.popitem(last=False)
        started: Future[None] = Future()
        arguments = (store, job, work, started)
        threading.Thread(target=self._run, args=arguments, name="zzol-relay-dashboard-job", daemon=True).start()
        try:
            with contextlib.suppress(TimeoutError):
                started.result(RECORD_WAIT_SECONDS)
        except Exception:
            # Nothing has happened, so the same form may be sent again.
            self._forget(job)
            raise

    def get(self, store: JobStore, id: str) -> Job | None:
        """Return a snapshot of any process's job."""
        stored = store.get(id)
        local = self._jobs.get(id)
        if local is None:
            return stored
        if stored is None:
            return dataclasses.replace(local, skipped=local.skipped.copy())
        local.stop_requested_by = stored.stop_requested_by or local.stop_requested_by
        return dataclasses.replace(local, started_at=stored.started_at, active_at=stored.active_at)

    def is_local(self, id: str) -> bool:
        return id in self._jobs

    def stop_local(self, id: str, actor: str) -> bool:
        """Ask a local job to stop after its current batch, without the database. Return whether the request is new."""
        job = self._jobs.get(id)
        if job is None or job.stop_requested_by:
            return False
        job.stop_requested_by = actor
        return True

    def _forget(self, job: Job) -> None:
        with self._lock:
            self._jobs.pop(job.id, None)

    def _run(self, store: JobStore, job: Job, work: Callable[[], None], started: Future[None]) -> None:
        try:
            is_ours = store.start(job)
            if not is_ours:
                self._forget(job)
            started.set_result(None)
            if is_ours:
                work()
                _log.info("a dashboard job ended", extra={"job": job.id, "state": job.state, "moved": job.moved})
        except Exception as error:
            job.error = type(error).__name__
            job.state = "failed"
            _log.exception("a dashboard job failed", extra={"job": job.id, "moved": job.moved})
            if not started.done():
                started.set_exception(error)

"""The dashboard's background jobs. Each process runs one job at a time, on a dedicated thread.

A job is a bulk action on failed events. Its start and end are recorded in the audit table, so that every process can
show it. Any process can also record a stop request there, which the job checks for after each batch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from datetime import UTC
from typing import Literal

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.audit import AuditStore, JobRecord
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.operations.job_results import new_tag

_log = get_logger("zzol_relay.dashboard")

_MAX_KEPT_JOBS = 50
RECORD_WAIT_SECONDS = 1.0
"""How long a request waits to write an audit record that only other processes need.

The wait is bounded because a backup may lock the audit table for a long time.
"""

State = Literal["running", "done", "stopped", "failed"]
Work = Callable[[str, Callable[[int], None]], int]
"""``work(tag, progress)`` runs the action, tagging its audit entries. It reports and returns the affected row count."""


class Busy(Exception):  # noqa: N818 - a state, not a mistake
    """Raised when another job is already running. ``id`` identifies that job."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self.id = id


class _Stopped(Exception):  # noqa: N818
    pass


@dataclasses.dataclass(slots=True)
class BulkAction:
    """The state of a job, which has so far processed ``moved`` of its ``expected`` rows.

    ``id`` is also the tag on the job's audit entries. ``began`` and ``ended`` are Unix timestamps.
    """

    id: str
    title: str
    kind: str
    actor: str
    expected: int
    began: float
    moved: int = 0
    state: State = "running"
    error: str = ""
    ended: float | None = None
    stop_requested_by: str = ""
    is_local: bool = True
    """Whether the job belongs to this process. If not, ``moved`` is only known once the job ends."""


class Jobs:
    """Runs one job at a time, and remembers the last 50. Methods that take ``audit`` block on the database."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[str, BulkAction] = OrderedDict()
        self._lock = threading.Lock()

    def start(self, audit: AuditStore, title: str, work: Work, *, kind: str, actor: str, expected: int) -> BulkAction:
        """Start a job. Raises ``Busy`` while another job is running in this process."""
        above = audit.last_id()
        with self._lock:
            for other in self._jobs.values():
                if other.state == "running":
                    raise Busy(other.id)
            job = BulkAction(new_tag(above), title, kind, actor, expected, time.time())
            self._jobs[job.id] = job
            while len(self._jobs) > _MAX_KEPT_JOBS:
                self._jobs.popitem(last=False)
        started: Future[None] = Future()
        arguments = (audit, job, above, work, started)
        threading.Thread(target=self._run, args=arguments, name="zzol-relay-dashboard-job", daemon=True).start()
        with contextlib.suppress(TimeoutError):
            started.result(RECORD_WAIT_SECONDS)
        return job

    def get(self, audit: AuditStore, id: str, above: int) -> BulkAction | None:
        """Return a snapshot of any process's job, or None if the command line or an earlier release started it."""
        stored = _read_job(audit, id, above)
        local = self._jobs.get(id)
        if local is None:
            return stored
        if stored and stored.stop_requested_by:
            local.stop_requested_by = stored.stop_requested_by
        return dataclasses.replace(local)

    def is_local(self, id: str) -> bool:
        return id in self._jobs

    def stop_local(self, id: str, actor: str) -> bool:
        """Ask a local job to stop after its current batch, without the database. Return whether the request is new."""
        job = self._jobs.get(id)
        if job is None or job.stop_requested_by:
            return False
        job.stop_requested_by = actor
        return True

    def request_stop(self, audit: AuditStore, id: str, above: int, actor: str) -> BulkAction | None:
        """Record a request to stop after the current batch. Return the job, or None if it has no start record."""
        job = _read_job(audit, id, above)
        if job is not None and not job.stop_requested_by:
            audit.write_job_record(id, JobRecord.STOP_REQUEST, {"by": actor})
        return job

    def _run(self, audit: AuditStore, job: BulkAction, above: int, work: Work, started: Future[None]) -> None:
        def progress(moved: int) -> None:
            job.moved = moved
            if moved >= job.expected:
                # All rows are processed, so it is too late to stop.
                return
            if job.stop_requested_by or JobRecord.STOP_REQUEST in audit.job_records(job.id, above=above):
                raise _Stopped

        detail = {"title": job.title, "list": job.kind, "by": job.actor, "expected": job.expected}
        try:
            audit.write_job_record(job.id, JobRecord.START, detail)
            started.set_result(None)
            job.moved = work(job.id, progress)
            job.state = "done"
        except _Stopped:
            job.state = "stopped"
        except Exception as error:
            job.error = type(error).__name__
            job.state = "failed"
            _log.exception("a dashboard job failed", extra={"job": job.id, "moved": job.moved})
            if not started.done():
                started.set_exception(error)
        job.ended = time.time()
        _log.info("a dashboard job ended", extra={"job": job.id, "state": job.state, "moved": job.moved})
        # Record the end only after updating job.state, so that this process accepts a new job by the time other
        # processes show this job as finished.
        _write_end(audit, job)


def _write_end(audit: AuditStore, job: BulkAction) -> None:
    try:
        audit.write_job_record(job.id, JobRecord.END, {"state": job.state, "moved": job.moved, "error": job.error})
    except (SQLAlchemyError, SchemaError) as error:
        _log.warning(
            "the end of a job could not be stored; other dashboard processes will show it as stalled",
            extra={"job": job.id, "error": type(error).__name__},
        )


def _read_job(audit: AuditStore, id: str, above: int) -> BulkAction | None:
    records = audit.job_records(id, above=above)
    start = records.get(JobRecord.START)
    if start is None:
        return None
    job = BulkAction(
        id=id,
        title=start.detail["title"],
        kind=start.detail["list"],
        actor=start.detail["by"],
        expected=start.detail["expected"],
        began=start.at.replace(tzinfo=UTC).timestamp(),
        is_local=False,
    )
    if request := records.get(JobRecord.STOP_REQUEST):
        job.stop_requested_by = request.detail["by"]
    if end := records.get(JobRecord.END):
        job.state = end.detail["state"]
        job.moved = end.detail["moved"]
        job.error = end.detail["error"]
    return job


def preceding_audit_id(id: str) -> int | None:
    """Return the ID of the last audit entry written before the job started, or None if the job ID is malformed."""
    above, _, rest = id.partition("-")
    return int(above) if above.isdecimal() and len(above) < 19 and rest.isalnum() and len(rest) == 12 else None

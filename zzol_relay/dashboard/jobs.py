"""Background jobs of the dashboard. Each process runs one at a time, on its own thread.

A job is a bulk action on failed events. Its process records the start and the end in the audit table, so that every
process can show it. Any process can record a stop request there, and the job looks for one after each batch.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from datetime import UTC
from typing import Literal

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.audit import AuditStore, JobRecord
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.operations.job_results import new_tag

_log = get_logger("zzol_relay.dashboard")

_MAX_KEPT_JOBS = 50

State = Literal["running", "done", "stopped", "failed"]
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
    state: State = "running"
    error: str = ""
    ended: float | None = None
    stop_requested_by: str = ""
    is_local: bool = True
    """Whether this process runs or ran it. If not, ``moved`` is only known at the end."""


class Jobs:
    """Runs one job at a time, and remembers the last 50. Methods that take ``audit`` wait for the database."""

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
            detail = {"title": title, "list": kind, "by": actor, "expected": expected}
            audit.write_job_record(job.id, JobRecord.START, detail)
            self._jobs[job.id] = job
            while len(self._jobs) > _MAX_KEPT_JOBS:
                self._jobs.popitem(last=False)
        arguments = (audit, job, above, work)
        threading.Thread(target=self._run, args=arguments, name="zzol-relay-dashboard-job", daemon=True).start()
        return job

    def get(self, audit: AuditStore, id: str, above: int) -> BulkAction | None:
        """A snapshot of the job of any process. None for a job of the command line or of an earlier release."""
        stored = _read_job(audit, id, above)
        local = self._jobs.get(id)
        if local is None:
            return stored
        if stored and stored.stop_requested_by:
            local.stop_requested_by = stored.stop_requested_by
        return dataclasses.replace(local)

    def stop_if_local(self, id: str, actor: str) -> bool:
        """Stop a job of this process after the current batch, also without the database. Returns whether it is one."""
        job = self._jobs.get(id)
        if job is not None:
            job.stop_requested_by = job.stop_requested_by or actor
        return job is not None

    def request_stop(self, audit: AuditStore, id: str, above: int, actor: str) -> BulkAction | None:
        """Ask the job's process to stop after the current batch. Returns the job, or None if it takes no requests."""
        job = _read_job(audit, id, above)
        if job is not None and not job.stop_requested_by:
            audit.write_job_record(id, JobRecord.STOP_REQUEST, {"by": actor})
        return job

    def _run(self, audit: AuditStore, job: BulkAction, above: int, work: Work) -> None:
        def progress(moved: int) -> None:
            job.moved = moved
            if moved >= job.expected:
                # Nothing is left that a stop could spare.
                return
            if job.stop_requested_by or JobRecord.STOP_REQUEST in audit.job_records(job.id, above=above):
                raise _Stopped

        state: State = "done"
        try:
            job.moved = work(job.id, progress)
        except _Stopped:
            state = "stopped"
        except Exception as error:
            job.error = type(error).__name__
            state = "failed"
            _log.exception("a job of the dashboard failed", extra={"job": job.id, "moved": job.moved})
        self._end(audit, job, state)
        _log.info("a job of the dashboard ended", extra={"job": job.id, "state": job.state, "moved": job.moved})

    def _end(self, audit: AuditStore, job: BulkAction, state: State) -> None:
        # Under the lock: once another process shows the end, this one must accept the next job.
        with self._lock:
            try:
                audit.write_job_record(job.id, JobRecord.END, {"state": state, "moved": job.moved, "error": job.error})
            except (SQLAlchemyError, SchemaError) as error:
                _log.warning(
                    "the end of a job could not be stored; other dashboard processes will show it as stalled",
                    extra={"job": job.id, "error": type(error).__name__},
                )
            finally:
                job.state = state
                job.ended = time.time()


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


def first_entry(id: str) -> int | None:
    """The audit entry after which a job's own entries begin. None if this is not the id of a job."""
    above, _, rest = id.partition("-")
    return int(above) if above.isdecimal() and len(above) < 19 and rest.isalnum() and len(rest) == 12 else None

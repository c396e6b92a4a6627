"""Decides with APScheduler when the background jobs of a relay run. What a job does is elsewhere."""

from __future__ import annotations

import dataclasses
import logging
import random
import threading
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.cron import CronTrigger

from zzol_relay.core.log import get_logger
from zzol_relay.core.retry_policy import backoff
from zzol_relay.core.telemetry import LoopFailed, LoopSucceeded, Observer
from zzol_relay.database.errors import outage_text

__all__ = ["DailyJob", "Job", "Scheduler"]

_log = get_logger("zzol_relay.scheduler")

_RETRY_DELAY = 0.5
_RETRY_DELAY_MAX = 30.0
_EXECUTOR = "zzol_relay"


@dataclasses.dataclass(frozen=True, slots=True)
class Job:
    """Calls ``run`` at the start, and again ``interval`` seconds after each run has ended."""

    name: str
    run: Callable[[], object]
    interval: float

    def next_run(self, now: datetime) -> datetime:
        """When it runs again if its last run ends now."""
        return now + timedelta(seconds=self.interval)


@dataclasses.dataclass(frozen=True, slots=True)
class DailyJob:
    """Calls ``run`` every day at ``at`` ("HH:MM") in ``timezone``."""

    name: str
    run: Callable[[], object]
    at: str
    timezone: str

    def next_run(self, now: datetime) -> datetime:
        hour, minute = self.at.split(":")
        after: datetime = CronTrigger(hour=hour, minute=minute, timezone=self.timezone).get_next_fire_time(now, now)
        return after


class _Threads(ThreadPoolExecutor):  # type: ignore[misc]
    def submit_job(self, job: Any, run_times: Any) -> None:
        try:
            super().submit_job(job, run_times)
        except RuntimeError as error:
            # Python closes all thread pools when the main thread ends. APScheduler would log a traceback.
            if "shutdown" not in str(error):
                raise
            _log.warning("a loop ends with the main thread; call relay.stop() before", extra={"loop": job.id})


class Scheduler:
    """Runs jobs on threads of its own until ``stop()``. If a job raises, it is logged and runs again after a while."""

    def __init__(self, jobs: Sequence[Job | DailyJob], observe: Observer) -> None:
        self._jobs = {job.name: job for job in jobs}
        self._observe = observe
        self._failures: dict[str, int] = {}
        self._random = random.Random()
        self._changed = threading.Condition()
        self._running: set[str] = set()
        self._woken: set[str] = set()
        self._stopping = False
        for name in ("apscheduler.scheduler.zzol_relay", "apscheduler.executors.zzol_relay"):
            # APScheduler logs several lines a poll at INFO. Ours say more.
            if logging.getLogger(name).level == logging.NOTSET:
                logging.getLogger(name).setLevel(logging.WARNING)
        self._scheduler = BackgroundScheduler(
            logger=logging.getLogger("apscheduler.scheduler.zzol_relay"),
            executors={_EXECUTOR: _Threads(max(1, len(self._jobs)))},
            timezone=UTC,
            daemon=True,
        )

    def start(self) -> None:
        now = datetime.now(UTC)
        for job in self._jobs.values():
            self._schedule(job, now if isinstance(job, Job) else job.next_run(now))
        self._scheduler.start()

    def wake(self, name: str) -> None:
        """Run a job now. If it is running, run it once more right after."""
        with self._changed:
            if name in self._running:
                self._woken.add(name)
            elif name in self._jobs:
                self._schedule(self._jobs[name], datetime.now(UTC))

    def stop(self, timeout: float) -> None:
        """Start no more runs. Waits up to ``timeout`` seconds for those in progress."""
        with self._changed:
            self._stopping = True
            self._changed.wait_for(lambda: not self._running, timeout)
        if self._scheduler.running:
            # APScheduler fails if it is shut down while it starts a job. Removing the jobs waits until it has done so.
            self._scheduler.pause()
            self._scheduler.remove_all_jobs()
            self._scheduler.shutdown(wait=False)

    def _schedule(self, job: Job | DailyJob, at: datetime) -> None:
        if self._stopping:
            return
        self._scheduler.add_job(
            self._run,
            "date",
            run_date=at,
            args=(job,),
            id=job.name,
            executor=_EXECUTOR,
            replace_existing=True,
            # By default a busy process skips a run that is a second late.
            misfire_grace_time=None,
            # APScheduler drops a run that is due before the thread of the last one has returned. That no two runs
            # overlap is decided in _run.
            max_instances=1000,
        )

    def _run(self, job: Job | DailyJob) -> None:
        with self._changed:
            if job.name in self._running or self._stopping:
                self._woken.add(job.name)
                return
            self._running.add(job.name)
        retry_in: float | None = _RETRY_DELAY_MAX
        try:
            retry_in = self._run_once(job)
        finally:
            # Under the lock, so that this does not replace the run of a wake() in between.
            with self._changed:
                self._running.discard(job.name)
                woken = job.name in self._woken
                self._woken.discard(job.name)
                now = datetime.now(UTC)
                if retry_in is not None:
                    self._schedule(job, now + timedelta(seconds=retry_in))
                else:
                    self._schedule(job, now if woken else job.next_run(now))
                self._changed.notify_all()

    def _run_once(self, job: Job | DailyJob) -> float | None:
        """Run the job. If it raised, return the seconds until it should be tried again."""
        started = time.monotonic()
        try:
            job.run()
        except Exception as error:
            failures = self._failures[job.name] = self._failures.get(job.name, 0) + 1
            retry_in = backoff(failures, self._random.random(), base=_RETRY_DELAY, cap=_RETRY_DELAY_MAX)
            outage = outage_text(error)
            _log.log(
                logging.ERROR if outage is None else logging.WARNING,
                "a background loop failed; trying again",
                extra={"loop": job.name, "retry_in": round(retry_in, 3), "error": outage or repr(error)},
                exc_info=outage is None,
            )
            self._observe(LoopFailed(job.name, repr(error), retry_in))
            return retry_in
        if failures := self._failures.pop(job.name, 0):
            _log.info("a background loop works again", extra={"loop": job.name, "failures": failures})
        self._observe(LoopSucceeded(job.name, time.monotonic() - started))
        return None

"""Run a replay, retry or discard from the command line, and print what happened. ``--wait`` waits for the outcomes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.base.log import Once
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_note, progress
from zzol_relay.dead_letters.api import process_user, run_job
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import PAST_TENSE, Action, Job, main_totals
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore
from zzol_relay.operations.formatting import parse_duration

_POLL_INTERVAL_SECONDS = 0.5
_MAX_LISTED = 5
_UNSUCCESSFUL = (Outcome.FAILED, Outcome.WAITING, Outcome.DECLINED, Outcome.COMPENSATED, Outcome.UNKNOWN)

Wait = Annotated[
    float | None,
    typer.Option(
        parser=parse_duration,
        metavar="DURATION",
        help="Wait up to this long (30s, 5m) for the result."
        " The exit code is 1 if events fail again or are still waiting. Not available for discard.",
    ),
]


def act(
    letters: Any,
    action: Action,
    which: Sequence[Any] | DeadLetterFilter,
    *,
    expected: int | None,
    estimate: int | None = None,
    out_of_order: bool = False,
    **request: Any,
) -> Job:
    """Run a job with a progress bar. ``expected`` is the confirmed number of letters, and None means all that match."""
    job: Job = letters.store.new_job(action, process_user(), expected=expected, **request)
    with progress(PAST_TENSE[action], expected or estimate) as report_progress:
        run_job(letters, job, which, limit=expected, progress=report_progress, out_of_order=out_of_order)
    return job


def report(relay: Relay, jobs: Sequence[Job], wait: float | None = None) -> int:
    """Print how many letters the jobs have moved and why they skipped others, and return the first number.

    With ``wait``, also print the outcomes, and exit with code 1 unless each attempt has settled its event.
    """
    moved = sum(job.moved for job in jobs)
    print(f"{PAST_TENSE[jobs[0].verb]} {moved}", flush=True)
    for job in jobs:
        for (reason, actor), number in job.skipped.most_common():
            print_note(f"skipped {reason.counted(number, actor)}.")
        if job.state == "stopped":
            print_note(f"{job.stop_requested_by} has stopped this job in the dashboard.")
    if wait is not None and moved:
        _Waiter(relay, [job for job in jobs if job.moved], wait).report()
    return moved


def name_letters(letters: Sequence[Any]) -> str:
    """Return lines that name the first few letters, to put before a question."""
    lines = []
    for each in letters[:_MAX_LISTED]:
        consumer = f" for {each.consumer}" if getattr(each, "consumer", "") else ""
        lines.append(f"{each.event_id or each.id}: {each.event_type or 'invalid'} in {each.channel!r}{consumer}\n")
    return "".join(lines) + (f"and {len(letters) - _MAX_LISTED:,} more\n" if len(letters) > _MAX_LISTED else "")


class _Waiter:
    def __init__(self, relay: Relay, jobs: Sequence[Job], timeout: float) -> None:
        self._database = process_of(relay).database
        self._results = JobResults(self._database)
        self._jobs = jobs
        self._timeout = timeout
        self._heartbeat_interval = relay.settings.heartbeat_interval
        self._once = Once()

    def report(self) -> None:
        if not all(job.is_recorded for job in self._jobs):
            print_note(f"the outcome is not recorded. To use --wait, {JobStore(self._database).missing_grant}.")
            raise typer.Exit(Exit.FAILED)
        totals = self._wait()
        for outcome, number in main_totals(totals).items():
            print(f"{outcome.label} {number}")
        for job in self._jobs if totals[Outcome.FAILED] else ():
            self._report_failures(job)
        if totals[Outcome.WAITING]:
            print_note(
                f"stopped waiting after {self._timeout:g} s. The remaining events stay queued."
                " Run 'zzol-relay status' to see whether their consumer or worker is running."
            )
        if unknown := totals[Outcome.UNKNOWN]:
            print_note(f"the outcome is unknown for {quantity(unknown, 'event')}. {self._results.why_unknown}")
        if any(totals[outcome] for outcome in _UNSUCCESSFUL):
            raise typer.Exit(Exit.FAILED)

    def _report_failures(self, job: Job) -> None:
        items = self._results.items(job, Outcome.FAILED, limit=_MAX_LISTED)
        if not items:
            return
        ids = [str(item.event_id if job.action == "replay" else item.letter_id) for item in items]
        others = self._results.totals(job)[Outcome.FAILED] - len(ids)
        more = f" and {others:,} more" if others > 0 else ""
        print_note(
            f"the events with these IDs failed again: {', '.join(ids)}{more}."
            f" The dashboard lists them at /jobs/{job.id}?only=failed"
        )

    def _wait(self) -> Counter[Outcome]:
        deadline = time.monotonic() + self._timeout
        moved = sum(job.moved for job in self._jobs)
        with progress("finished", moved) as report_progress:
            while True:
                totals: Counter[Outcome] = sum((self._results.totals(job) for job in self._jobs), Counter())
                if not totals[Outcome.WAITING]:
                    return totals
                self._report_stopped_consumers()
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    return totals
                report_progress(moved - totals[Outcome.WAITING])
                time.sleep(min(remaining, _POLL_INTERVAL_SECONDS))

    def _report_stopped_consumers(self) -> None:
        for job in self._jobs:
            for name in self._results.stopped_consumers(job, self._heartbeat_interval):
                if self._once.is_first(name):
                    print_note(f"no process runs the consumer {name}. Its events wait until you start one.")

"""Run a replay, retry or discard from the command line, and print what happened. ``--wait`` waits for the outcomes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Sequence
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
from zzol_relay.operations.filter_words import describe_filter
from zzol_relay.operations.formatting import parse_duration

_POLL_INTERVAL_SECONDS = 0.5
_MAX_LISTED = 5
_SETTLED = (Outcome.SUCCEEDED, Outcome.REJECTED, Outcome.DISCARDED, Outcome.SKIPPED)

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
    out_of_order: Collection[int] = (),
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


def report_rate_queues(relay: Relay, consumers: Collection[str]) -> None:
    """Say which of these consumers have calls that wait for a ``rate``."""
    for name, queue in process_of(relay).operator.parts.rate_queues().items() if consumers else ():
        if name in consumers:
            print_note(f"consumer {name} has {queue}.")


def name_letters(letters: Sequence[Any]) -> str:
    """Return lines that name the first few letters, to put before a question."""
    lines = []
    for each in letters[:_MAX_LISTED]:
        consumer = f" for {each.consumer}" if getattr(each, "consumer", "") else ""
        lines.append(f"{each.event_id or each.id}: {each.event_type or 'invalid'} in {each.channel!r}{consumer}\n")
    return "".join(lines) + (f"and {len(letters) - _MAX_LISTED:,} more\n" if len(letters) > _MAX_LISTED else "")


def name_filter(row_filter: DeadLetterFilter) -> str:
    """Return the filter in parentheses, to put at the end of a question. Call this before freezing the filter."""
    words = describe_filter(row_filter.given())
    return f" ({words})" if words else ""


class _Waiter:
    def __init__(self, relay: Relay, jobs: Sequence[Job], timeout: float) -> None:
        self._relay = relay
        self._results = JobResults(process_of(relay).database)
        self._jobs = jobs
        self._timeout = timeout
        self._once = Once()

    def report(self) -> None:
        self._wait()
        by_job = [(job, self._results.totals(job)) for job in self._jobs]
        totals: Counter[Outcome] = sum((each for _, each in by_job), Counter())
        for outcome, number in main_totals(totals).items():
            print(f"{outcome.label} {number}")
        for job, each in by_job:
            if each[Outcome.FAILED]:
                self._report_failures(job, each[Outcome.FAILED])
            if each[Outcome.HELD]:
                self._report_held(job)
        if totals[Outcome.WAITING]:
            awaited = {name for job in self._jobs for name in self._results.awaited_consumers(job)}
            report_rate_queues(self._relay, awaited)
            print_note(
                f"stopped waiting after {self._timeout:g} s. The remaining events stay queued."
                " Run 'zzol-relay status' to see whether their consumer or worker is running."
            )
        if unknown := totals[Outcome.UNKNOWN]:
            print_note(f"the outcome is unknown for {quantity(unknown, 'event')}. {self._results.why_unknown}")
        if any(number and outcome not in _SETTLED for outcome, number in totals.items()):
            raise typer.Exit(Exit.FAILED)

    def _wait(self) -> None:
        deadline = time.monotonic() + self._timeout
        moved = sum(job.moved for job in self._jobs)
        with progress("finished", moved) as report_progress:
            while waiting := sum(self._results.totals(job)[Outcome.WAITING] for job in self._jobs):
                self._report_stopped_consumers()
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    return
                report_progress(moved - waiting)
                time.sleep(min(remaining, _POLL_INTERVAL_SECONDS))

    def _report_failures(self, job: Job, failed: int) -> None:
        stored = self._results.items(job, Outcome.FAILED, limit=_MAX_LISTED)
        numbers = [item.letter_id or 0 for item in stored]
        ids = self._relay.dead_letters.store.ids_of(numbers) if job.action == "replay" else numbers
        more = f" and {failed - len(ids):,} more" if failed > len(ids) else ""
        link = f" The dashboard lists them at /jobs/{job.id}?only=failed"
        print_note(f"the events with these IDs failed again: {', '.join(map(str, ids))}{more}.{link}")

    def _report_held(self, job: Job) -> None:
        for item in self._results.items(job, Outcome.HELD, limit=_MAX_LISTED):
            # As an argument, the number of an outbox row would select a consumer's dead letter.
            id = item.event_id if job.action == "replay" else item.letter_id
            print_note(f"dead letter {id} was held back {item.explanation}.")
        print_note("to keep their channels' order, replay the held letters with --with-older.")

    def _report_stopped_consumers(self) -> None:
        for job in self._jobs:
            awaited = self._results.awaited_consumers(job)
            for name in self._results.stopped(awaited, self._relay.settings.heartbeat_interval):
                if self._once.is_first(name):
                    print_note(f"no process runs the consumer {name}. Its events wait until you start one.")

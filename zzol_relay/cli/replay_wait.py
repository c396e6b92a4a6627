"""``--wait``: waits for the result of a replay or retry, and prints it.

``moved`` is the number of events that were queued again. The ``tag`` identifies their audit entries.
"""

from __future__ import annotations

import time
from typing import Annotated

import typer

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.log import Once
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_note, progress
from zzol_relay.operations.formatting import parse_duration
from zzol_relay.operations.job_results import JobResult, JobTracker, new_tag
from zzol_relay.operations.sql.replay_outcomes import ReplayOutcome

_POLL_INTERVAL_SECONDS = 0.5
_MAX_LISTED_FAILURES = 5

Wait = Annotated[
    float | None,
    typer.Option(
        parser=parse_duration,
        metavar="DURATION",
        help="Wait up to this long (30s, 5m) for the result."
        " The exit code is 1 if events fail again or are still waiting. Not available for discard.",
    ),
]


class ReplayWaiter:
    """Waits for a replay's result. Create it before the replay, and pass its ``tag`` to the replay."""

    def __init__(self, relay: Relay, timeout: float) -> None:
        database = process_of(relay).database
        above = AuditStore(database).last_id()
        self.tag = new_tag(above)
        self._tracker = JobTracker(database, self.tag, above=above)
        self._timeout = timeout
        self._heartbeat_interval = relay.settings.heartbeat_interval
        self._once = Once()

    def report(self, moved: int) -> None:
        """Wait for the replay and print the totals. Exit with code 1 if any result is failed, waiting or unknown."""
        result = self._wait(moved)
        for outcome, number in result.totals().items():
            print(f"{outcome.label} {number}")
        failed = result.counts[ReplayOutcome.FAILED]
        waiting = result.counts[ReplayOutcome.WAITING]
        missing = moved - result.moved
        if failed:
            ids = self._tracker.ids(ReplayOutcome.FAILED, offset=0, limit=_MAX_LISTED_FAILURES)
            more = f" and {failed - len(ids):,} more" if failed > len(ids) else ""
            print_note(
                f"the events with these IDs failed again: {', '.join(map(str, ids))}{more}."
                f" The dashboard lists them at /jobs/{self.tag}?only=failed"
            )
        if waiting:
            self._report_stopped_consumers()
            print_note(
                f"stopped waiting after {self._timeout:g} s. The remaining events stay queued."
                " Run 'zzol-relay status' to see whether their consumer or worker is running."
            )
        if missing:
            print_note(f"the result is unknown for {quantity(missing, 'event')}, because the audit entries are gone.")
        if failed or waiting or missing:
            raise typer.Exit(Exit.FAILED)

    def _report_stopped_consumers(self) -> None:
        for name in self._tracker.stopped_consumers(self._heartbeat_interval):
            if self._once.is_first(name):
                print_note(f"no process runs the consumer {name}. Its events wait until you start one.")

    def _wait(self, moved: int) -> JobResult:
        deadline = time.monotonic() + self._timeout
        with progress("finished", moved) as report_progress:
            while (remaining := deadline - time.monotonic()) > 0:
                result = self._tracker.refresh()
                if result.is_finished:
                    break
                self._report_stopped_consumers()
                report_progress(result.counts.total() - result.counts[ReplayOutcome.WAITING])
                time.sleep(min(remaining, _POLL_INTERVAL_SECONDS))
        return self._tracker.refresh(everything=True)

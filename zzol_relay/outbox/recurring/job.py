"""Record the occurrences of recurring events when they are due."""

from __future__ import annotations

import dataclasses
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta

import msgspec
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.background.jobs import Job
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_outage
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat, Suspicion
from zzol_relay.base.errors import EventError
from zzol_relay.base.events.event import Event
from zzol_relay.base.log import get_logger
from zzol_relay.base.part import Part
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.recurring.schedule import Schedule
from zzol_relay.outbox.recurring.sql.store import RecurringStore, StoredSchedule

_log = get_logger("zzol_relay.worker")

OVERDUE_AFTER = timedelta(seconds=30)

_TICK_SECONDS = 0.5
"""How often the job checks, without any statement, whether it's time to read the rows."""
_IDLE_READ_INTERVAL = timedelta(minutes=1)
"""How often the rows are read while nothing is due, to notice a restore or a change of the database's clock."""


@dataclasses.dataclass(slots=True)
class DeclaredSchedules:
    """A relay's declarations, which outlive forks and restarts. The test helpers turn ``are_enabled`` off."""

    schedules: list[Schedule] = dataclasses.field(default_factory=list)
    are_enabled: bool = True


class RecurringEvents(Part):
    """Competes with the other processes to record each occurrence. ``prepare`` validates and encodes an event."""

    def __init__(
        self,
        declared: DeclaredSchedules,
        database: Database,
        prepare: Callable[[Event], OutgoingEvent],
        wake: Callable[[str], None],
    ) -> None:
        self._declared = declared
        self._store = RecurringStore(database)
        self._prepare = prepare
        self._wake = wake
        self._stopping = threading.Event()
        self._read_at = 0.0
        """The monotonic time of the next read."""
        self._clock: tuple[datetime, float] | None = None
        """The database's time and the monotonic time at the last read."""
        self._since: dict[str, datetime] = {}
        """For each schedule, when this process's definition began."""
        self._done_until: dict[str, datetime] = {}

    def jobs(self) -> list[Job]:
        """Return the job, which runs even if the process isn't a worker."""
        return [Job("recurring", self._tick, _TICK_SECONDS)] if self._declared.schedules else []

    def interrupt(self) -> None:
        self._stopping.set()

    def _tick(self) -> None:
        remaining = self._read_at - time.monotonic()
        if remaining > _TICK_SECONDS:
            return
        is_stopping = self._stopping.wait(max(0.0, remaining))
        if self._declared.are_enabled and not is_stopping:
            self.run_once()

    def run_once(self) -> None:
        """Read all rows, record the occurrences that are due, and plan the next read."""
        schedules = self._declared.schedules
        now, rows = self._store.read([schedule.row_name for schedule in schedules])
        started = time.monotonic()
        self._clock = now, started
        next_read = now + _IDLE_READ_INTERVAL
        failure = None
        for schedule in schedules:
            if self._stopping.is_set():
                return
            try:
                next_read = min(next_read, self._settle(schedule, rows.get(schedule.row_name, StoredSchedule()), now))
            except EventError as error:
                # The stream's event types may have been declared after the schedule. Don't hold up other schedules.
                _log.error(
                    "could not record a recurring event", extra={"schedule": schedule.label, "error": str(error)}
                )
            except DBAPIError as error:
                if is_outage(error):
                    raise
                # Go on, so that the other schedules are recorded or reported as overdue too.
                failure = failure or error
        if failure is not None:
            raise failure
        self._read_at = started + (next_read - now).total_seconds()

    def _settle(self, schedule: Schedule, stored: StoredSchedule, now: datetime) -> datetime:
        """Record the schedule's latest occurrence if it's owed. Return when the row must be read again."""
        label = schedule.label
        definition = stored.definition
        stored_cron = definition.times() if definition else None
        is_stored = stored_cron == schedule.cron
        due = None
        if label in self._since:
            since = self._since[label]
        elif definition and is_stored:
            since = definition.since
        else:
            # A new definition starts now, but first settles what the previous definition still owes.
            since = now
            if definition and stored_cron:
                due = stored_cron.latest(stored.done_until(definition.since), now)
        # A start in the future can only come from a clock that has since been corrected.
        since = min(since, now)
        done_until = stored.done_until(since)
        due = due or schedule.cron.latest(done_until, now)
        if due or not is_stored:
            try:
                event = self._prepare(schedule.event_at(due)) if due else None
                has_won = self._store.advance(schedule, since, stored, event)
            except Exception:
                self._done_until.setdefault(label, done_until)
                raise
            if not has_won:
                # The winner may have another definition, so it hasn't necessarily recorded this occurrence.
                return now
        if due:
            self._wake("scheduled")
            _log_gap(schedule, schedule.cron.next_after(done_until), due)
        self._since[label] = since
        self._done_until[label] = max(done_until, due or done_until)
        return schedule.cron.next_after(self._done_until[label])

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        if not self._declared.schedules or not self._declared.are_enabled:
            return heartbeat
        return msgspec.structs.replace(
            heartbeat,
            recurring={schedule.label: str(schedule.cron) for schedule in self._declared.schedules},
            suspicions=(*heartbeat.suspicions, *self._suspicions()),
        )

    def _suspicions(self) -> Iterator[Suspicion]:
        if self._clock is None:
            return
        database_time, monotonic_time = self._clock
        now = database_time + timedelta(seconds=time.monotonic() - monotonic_time)
        for schedule in self._declared.schedules:
            done_until = self._done_until.get(schedule.label)
            if done_until is None:
                continue
            planned = schedule.cron.next_after(done_until)
            if now - planned > OVERDUE_AFTER:
                yield Suspicion(
                    f"recurring-overdue:{schedule.label}",
                    f"The recurring event {schedule.label} has been overdue since {planned:%Y-%m-%d %H:%M:%S} UTC.",
                    "Read the logs of the processes that declare it. Their database user needs the application's"
                    " grants, because a worker's grants don't allow scheduling events.",
                )
            elif done_until - now > OVERDUE_AFTER:
                yield Suspicion(
                    f"recurring-ahead:{schedule.label}",
                    f"The recurring event {schedule.label} was already recorded for {done_until:%Y-%m-%d %H:%M:%S} UTC,"
                    " which is in the future. It won't occur again until after that time.",
                    "Check the database server's clock. If it was ahead and is correct now, you can restart the"
                    " schedule by giving it another channel or type.",
                )


def _log_gap(schedule: Schedule, first_owed: datetime, recorded: datetime) -> None:
    if first_owed < recorded:
        _log.warning(
            "occurrences of a recurring event were missed; only the latest one was recorded",
            extra={
                "schedule": schedule.label,
                "first_missed": first_owed.isoformat(),
                "recorded": recorded.isoformat(),
            },
        )

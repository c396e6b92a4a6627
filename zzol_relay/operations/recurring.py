"""List the deployment's recurring events for the dashboard."""

from __future__ import annotations

import dataclasses
from datetime import datetime

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.outbox.recurring.job import OVERDUE_AFTER
from zzol_relay.outbox.recurring.schedule import label_of
from zzol_relay.outbox.recurring.sql.store import Definition, RecurringStore


@dataclasses.dataclass(frozen=True, slots=True)
class ListedSchedule:
    """A stored schedule. Its times are naive UTC, like the other times that the dashboard reads from the database."""

    definition: Definition
    words: str
    last: datetime | None
    next: datetime | None
    is_declared: bool
    is_overdue: bool


def list_schedules(database: Database, settings: Settings) -> list[ListedSchedule]:
    """Return all stored schedules, beginning with those that a running process declares."""
    now, rows = RecurringStore(database).read()
    if not rows:
        return []
    running = [each for each in InstanceStore(database).all() if not each.is_silent(settings.heartbeat_interval)]
    declared = {label for each in running for label in each.heartbeat.recurring}
    listed = []
    for stored in rows.values():
        definition = stored.definition
        if definition is None:
            continue
        cron = definition.times()
        planned = cron.next_after(stored.done_until(definition.since)) if cron else None
        listed.append(
            ListedSchedule(
                definition=definition,
                words=cron.in_words() if cron else "",
                last=stored.last.replace(tzinfo=None) if stored.last else None,
                next=planned.replace(tzinfo=None) if planned else None,
                is_declared=label_of(definition.channel, definition.type) in declared,
                is_overdue=planned is not None and now - planned > OVERDUE_AFTER,
            )
        )
    return sorted(listed, key=lambda each: (not each.is_declared, each.definition.channel, each.definition.type))

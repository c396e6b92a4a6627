"""The declaration of a recurring event."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import sys
import uuid
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

from zzol_relay.base.config.parsing.values import suggestion
from zzol_relay.base.errors import ConfigurationError, EventError, UnknownStreamError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.event import Event, validate
from zzol_relay.outbox.recurring.cron import Cron

ROW_PREFIX = "cron:"

_ID_NAMESPACE = uuid.UUID("5d1c0f0e-5a55-4d0a-9c53-0b6f1c9a7e11")
"""Never change this: all releases must derive the same event ID for an occurrence."""
_REQUIRED_FIELDS = ("channel", "type", "cron")
_FIELDS = (*_REQUIRED_FIELDS, "data", "timezone")


@dataclasses.dataclass(frozen=True, slots=True)
class Schedule:
    """A recurring event. Its channel and type identify it."""

    channel: str
    type: str
    data: Any
    cron: Cron

    @property
    def label(self) -> str:
        return label_of(self.channel, self.type)

    @property
    def row_name(self) -> str:
        return ROW_PREFIX + hashlib.sha256(self.label.encode()).hexdigest()[:24]

    def event_at(self, planned: datetime) -> Event:
        event_id = uuid.uuid5(_ID_NAMESPACE, f"{self.label} {planned.isoformat()}")
        return Event(self.channel, self.type, self.data, event_id=event_id, occurred_at=planned)


def label_of(channel: str, type: str) -> str:
    """Return the text that identifies a schedule in heartbeats and messages."""
    return f"{channel} {type}"


def new_schedule(channel: str, type: str, data: Any = None, *, cron: str, timezone: str = "UTC") -> Schedule:
    """Build a schedule. Raises ``ConfigurationError`` with the name of the invalid field."""
    try:
        for name, value in {"channel": channel, "type": type, "cron": cron, "timezone": timezone}.items():
            if not isinstance(value, str):
                raise ConfigurationError(f"{name} must be a string, not {value!r}")
        times = Cron(" ".join(cron.split()), str(timezone))
        times.refuse_if_misleading()
    except ConfigurationError as error:
        raise ConfigurationError(f"recurring event {label_of(channel, type)}: {error}") from None
    return Schedule(channel, type, copy.deepcopy(data), times)


def refuse_duplicate(schedule: Schedule, others: Collection[Schedule]) -> None:
    if any(other.label == schedule.label for other in others):
        raise ConfigurationError(
            f"recurring event {schedule.label} is declared twice; give each schedule its own channel or type"
        )


def read_schedules(
    where: str, tables: object, streams: Collection[str], project_zone: str = "UTC"
) -> tuple[Schedule, ...]:
    """Build the schedules that a configuration lists. ``where`` names the list in error messages.

    If ``project_zone`` isn't UTC, a schedule without a zone could mean either, so it must not depend on the zone.
    """
    if not isinstance(tables, list | tuple) or not all(isinstance(table, Mapping) for table in tables):
        raise ConfigurationError(f"{where} must be a list of schedules, each with a channel, type and cron")
    schedules: list[Schedule] = []
    for table in tables:
        fields = {str(name).lower(): value for name, value in table.items()}
        for name in fields.keys() - _FIELDS:
            hint = suggestion(name, _FIELDS) or f"; the known names are {', '.join(_FIELDS)}"
            raise ConfigurationError(f"{where}: {name!r} is unknown{hint}")
        for name in _REQUIRED_FIELDS:
            if name not in fields:
                raise ConfigurationError(f"{where}: {name} is missing")
        schedule = new_schedule(**fields)
        is_utc = project_zone.removeprefix("Etc/") in ("UTC", "GMT")
        if not (is_utc or "timezone" in fields or schedule.cron.is_every_hour):
            raise ConfigurationError(
                f"{where}: {schedule.label} must name its time zone, because TIME_ZONE is {project_zone!r}. Add"
                f' "timezone": "{project_zone}" for local times, or "timezone": "UTC" to keep the times of a schedule'
                " that is already running"
            )
        event = Event(schedule.channel, schedule.type)
        try:
            validate(event)
            # The relay checks the size, because it knows the limit.
            encode_data(schedule.data, sys.maxsize)
            if event.stream not in streams:
                raise UnknownStreamError(event.stream, tuple(streams))
        except EventError as error:
            raise ConfigurationError(f"{where}: {error}") from None
        refuse_duplicate(schedule, schedules)
        schedules.append(schedule)
    return tuple(schedules)

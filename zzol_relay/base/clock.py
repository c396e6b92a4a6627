"""The clock behind ``relay.now()``."""

from __future__ import annotations

import time
import uuid
from datetime import UTC, datetime, timedelta


class Clock:
    """The real time. In tests, ``zzol_relay.testing`` replaces this clock with one that can be advanced."""

    is_simulated = False

    def __init__(self) -> None:
        self.was_read = False
        """Whether the application has called ``now()``. Only then do its times come from this clock."""
        self.has_dated_events = False
        """Whether an event has been given the real time."""

    @property
    def is_real(self) -> bool:
        """Whether the application's times are real times."""
        return True

    def now(self) -> datetime:
        self.was_read = True
        return self.application_time()

    def application_time(self) -> datetime:
        """Return the time as the application sees it, without counting as a call of ``now()``."""
        self.has_dated_events = True
        return datetime.now(UTC)

    def for_database(self, at: datetime | timedelta, now: datetime) -> datetime | timedelta:
        """Convert a new timer's ``at`` for the database's clock. ``now`` is the ``application_time()`` of the call."""
        return at

    def note_timer(self, event_id: uuid.UUID, at: datetime | timedelta, now: datetime) -> None:
        """Take note of a timer that the database has accepted."""

    def seconds_until(self, timestamp: float) -> float:
        """Return how far away a Unix time is, whether the application or another service has chosen it."""
        return timestamp - time.time()

    def to_real_time(self, timestamp: float) -> float:
        """Convert one of the application's Unix times to the real time that is equally far away."""
        return timestamp

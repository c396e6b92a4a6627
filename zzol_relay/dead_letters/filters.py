"""The filter that selects failed events, and the groups of errors that it can name."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from typing import Any

from zzol_relay.base.config.parsing.times import to_seconds
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.event import validate_channel


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterFilter:
    """Selects the dead letters, retries or undone events that match every field you set.

    An empty filter selects everything. A dead letter's age is measured from its final failure, a retry's from its first
    failure, and an undone event's from its discovery. Undone events have no error to filter by.

    Raises ``InvalidEventError`` for an invalid channel, and ``ConfigurationError`` for an invalid age or an empty
    ``error``.

    Attributes:
        channel: A single channel (``room:ABCD``) or a whole stream (``room``).
        type: An event type.
        error: A case-insensitive substring of the last error.
        older_than (float | str | timedelta | None): The minimum age, such as ``7200`` (seconds) or ``"2h"``.
        newer_than (float | str | timedelta | None): The maximum age.
        consumer: A consumer name. Applies to ``relay.consumer_dead_letters`` and ``relay.retries``.
        group: The ``id`` of an ``ErrorGroup``.
        failed_before: Like ``older_than``, but given as a UTC time on the database's clock.
    """

    channel: str | None = None
    type: str | None = None
    error: str | None = None
    older_than: float | None = None
    newer_than: float | None = None
    consumer: str | None = None
    group: int | None = None
    failed_before: datetime | None = None

    def __post_init__(self) -> None:
        if self.channel is not None:
            self._validate_channel(self.channel)
        if self.error is not None and not self.error.strip():
            raise ConfigurationError("the error filter is empty, so it would match everything; leave it out")
        for name in ("type", "consumer"):
            if not (getattr(self, name) or "").isascii():
                raise ConfigurationError(f"the {name} filter must contain only ASCII characters")
        for name in ("older_than", "newer_than"):
            if (age := getattr(self, name)) is not None:
                object.__setattr__(self, name, to_seconds(name, age))
        if isinstance(self.failed_before, datetime) and self.failed_before.utcoffset():
            # The database drivers ignore the time zone.
            object.__setattr__(self, "failed_before", self.failed_before.astimezone(UTC))

    def _validate_channel(self, channel: str) -> None:
        validate_channel(channel)

    def given(self) -> dict[str, Any]:
        """Return the fields that are set, as a dict."""
        return {name: value for name, value in dataclasses.asdict(self).items() if value is not None}


@dataclasses.dataclass(frozen=True, slots=True)
class ErrorGroup:
    """Failed events whose errors are identical apart from numbers, IDs, and the event's channel or key.

    Attributes:
        id: The group's ID. Use ``DeadLetterFilter(group=group.id)`` to select its events.
        error: The error message. If the messages differ, their variable parts are shown as ``#``.
        count: The number of events in the group.
        first_seen: The time of the earliest failure, in UTC.
        last_seen: The time of the latest failure, in UTC.
        consumers: The consumers that failed on these events, most frequent first.
        locations: The lines of your code that raised the error, most frequent first.
    """

    id: int
    error: str
    count: int
    first_seen: datetime
    last_seen: datetime
    consumers: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    locations: tuple[str, ...] = dataclasses.field(default=(), compare=False)

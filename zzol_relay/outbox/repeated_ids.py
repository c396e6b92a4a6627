"""Build the error for a duplicate event ID."""

from __future__ import annotations

import uuid

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.event import Event

IN_OUTBOX = "is in the outbox already; an event is recorded once"

_DERIVED_UUID_VERSION = 5
"""The UUID version that ``Event.reply`` generates. Applications may derive their own IDs the same way."""


def repeated_timer_id(event: Event, problem: str) -> InvalidEventError:
    """Build the error for a scheduled event.

    Except for a reply, it doesn't advise a new ID, because applications often reuse an ID on purpose so that a timer is
    set only once.
    """
    event_id = event.event_id
    assert event_id is not None
    if _is_reply(event):
        return repeated_id(event_id, problem)
    return InvalidEventError(
        "event_id",
        f"{event_id} {problem}, and an ID can be used only once. If this is the same timer, don't schedule it again."
        " For an event that repeats on a schedule, use relay.recurring()",
    )


def _is_reply(event: Event) -> bool:
    try:
        cause = Event(event.channel, event.type, event_id=uuid.UUID(event.causation_id or ""))
    except ValueError:
        return False
    return cause.reply(event.type).event_id == event.event_id


def repeated_id(event_id: uuid.UUID, problem: str) -> InvalidEventError:
    reason = f"{event_id} {problem}"
    if event_id.version == _DERIVED_UUID_VERSION:
        reason += (
            ". A handler's replies of one type to one event have the same ID, even in different channels. If this"
            " is another reply, give it an ID of its own: event.reply(type, data, event_id=None)"
        )
    return InvalidEventError("event_id", reason)

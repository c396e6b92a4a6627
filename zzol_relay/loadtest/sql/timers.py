"""Check whether scheduled events are keeping a private game busy."""

from __future__ import annotations

import math

from sqlalchemy import func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since


def seconds_since_last_timer(database: Database) -> float:
    """Return the seconds since a scheduled event last fired, was canceled or was replaced, or infinity if none has."""
    c = database.tables.scheduled.c
    last_ended = select(seconds_since(func.max(c.ended_at)))
    # Named timers have negative row IDs. Each overwrites the row of the one before it, including its end time.
    last_named = select(seconds_since(func.max(c.created_at))).where(c.id < 0)
    (ages,) = database.read("loadtest", select(last_ended.scalar_subquery(), last_named.scalar_subquery()))
    return min((float(age) for age in ages if age is not None), default=math.inf)

"""Whether the scheduled events of a private game keep it busy."""

from __future__ import annotations

import math

from sqlalchemy import func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since


def seconds_since_last_timer(database: Database) -> float:
    """Seconds since a scheduled event has fired or was cancelled. Infinite if none has."""
    ((seconds,),) = database.read("loadtest", select(seconds_since(func.max(database.tables.scheduled.c.ended_at))))
    return math.inf if seconds is None else float(seconds)

"""Reads how long replayed dead letters have waited, and which channels they keep busy."""

from __future__ import annotations

from collections.abc import Iterable

from sqlalchemy import Connection, func, select

from zzol_relay.base.database.dialect import from_now, seconds_since
from zzol_relay.base.database.tables import Tables

_RECENT_SECONDS = 30.0
_MAX_AUDIT_ENTRIES = 1000
"""Only this many of the newest audit entries are searched for a replay."""


def read_outbox_replay_age(connection: Connection, tables: Tables) -> float | None:
    """Return how many seconds ago outbox dead letters were last replayed, or None if that is unknown."""
    c = tables.audit.c
    newest = select(c.at, c.action, c.affected).order_by(c.id.desc()).limit(_MAX_AUDIT_ENTRIES).subquery()
    replayed = select(seconds_since(func.max(newest.c.at))).where(newest.c.action == "replay", newest.c.affected > 0)
    age = connection.scalar(replayed)
    return None if age is None else float(age)


def read_replay_ages(connection: Connection, tables: Tables, consumers: Iterable[str]) -> dict[str, float]:
    """Return, for each consumer, how many seconds ago the next replay in its queue was requested."""
    c = tables.inbox_dead_letter.c
    ages = {}
    for consumer in consumers:
        waiting = select(seconds_since(c.updated_at)).where(c.status == "PENDING", c.consumer == consumer)
        age = connection.scalar(waiting.order_by(c.id).limit(1))
        ages[consumer] = max(0.0, float(age or 0))
    return ages


def is_replaying(connection: Connection, tables: Tables, consumer: str, channel: str, report_age: float) -> bool:
    """Return whether a replay in this channel was requested or finished recently enough to explain a reported lock.

    The window starts shortly before the report, which is ``report_age`` seconds old. A pending replay alone isn't
    enough evidence, because its process may have vanished, leaving an open transaction that locks the channel.
    """
    c = tables.inbox_dead_letter.c
    replayed = select(c.id).where(c.consumer == consumer, c.channel == channel, c.status != "DISCARDED", c.replays > 0)
    recent = replayed.where(c.updated_at > from_now(-_RECENT_SECONDS - report_age))
    return connection.scalar(recent.limit(1)) is not None

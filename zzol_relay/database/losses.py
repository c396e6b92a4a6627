"""Remembers that Redis has lost entries, until an operator has dealt with it.

Redis gives a shard a new epoch when entries are missing. The database keeps the last known epoch of each shard, so any
process that compares the two notices the loss, even if nobody was connected when it happened.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta

from sqlalchemy import ColumnElement, Connection, func, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.core.entry_ids import added_at
from zzol_relay.core.lifecycle import Status
from zzol_relay.database.audit import write_audit
from zzol_relay.database.connection import Database
from zzol_relay.database.dialect import seconds_since, utc_now
from zzol_relay.database.outbox import in_stream
from zzol_relay.database.tables import Tables
from zzol_relay.settings import Settings

__all__ = ["DataLoss", "LossStore", "read_loss"]

_CLOCK_DIFFERENCE = timedelta(minutes=5)
"""How far the clocks of Redis and of the database may differ."""


@dataclasses.dataclass(frozen=True, slots=True)
class DataLoss:
    """Redis has lost entries of ``stream_keys`` that were published after ``since``.

    The last loss was found at ``found_at``, ``age`` seconds ago. Times are UTC, without time zone.
    """

    stream_keys: tuple[str, ...]
    since: datetime
    found_at: datetime
    age: float

    @property
    def remedy(self) -> str:
        """The command that sends the lost events again."""
        return f"zzol-relay republish --since {self.since:%Y-%m-%dT%H:%MZ}"


def read_loss(connection: Connection, tables: Tables) -> DataLoss | None:
    """All open losses as one; None if there is none."""
    t = tables.shard
    chosen = select(t.c.stream_key, t.c.lost_since, t.c.lost_at, seconds_since(t.c.lost_at).label("age"))
    rows = connection.execute(chosen.where(t.c.lost_at.is_not(None)).order_by(t.c.stream_key)).all()
    if not rows:
        return None
    return DataLoss(
        tuple(row.stream_key for row in rows),
        min(row.lost_since for row in rows),
        max(row.lost_at for row in rows),
        max(0.0, min(float(row.age) for row in rows)),
    )


class LossStore:
    """Reads and writes ``relay_shard``."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._t = database.tables.shard
        self._prefix = settings.key_prefix

    def note(self, shards: Mapping[str, tuple[str, str, bool]]) -> bool:
        """Compare the epochs in Redis with those in the database; returns whether a loss was found.

        ``shards`` maps a stream key to three values: its epoch in Redis, the id of the last entry before the loss (0-0
        if unknown), and whether the caller saw the loss itself. The last one matters for shards that are new here.
        """
        t = self._t

        def work(connection: Connection) -> bool:
            known = connection.execute(select(t.c.stream_key)).scalars().all()
            for key in sorted(shards.keys() - set(known)):
                epoch, _, lost = shards[key]
                # Another process may insert the row first. An empty epoch differs from any other, so the loop below
                # finds the loss.
                with suppress(IntegrityError), connection.begin_nested():
                    connection.execute(t.insert().values(stream_key=key, epoch="" if lost else epoch))
            found = 0
            for row in connection.execute(select(t)).all():
                epoch, last_entry, _ = shards.get(row.stream_key, (row.epoch, "", False))
                if epoch != row.epoch:
                    since = max(self._oldest_publish(connection), added_at(last_entry) - _CLOCK_DIFFERENCE)
                    # If an earlier loss is still open, the republish must cover both.
                    values = {"epoch": epoch, "lost_at": utc_now(), "lost_since": min(since, row.lost_since or since)}
                    changed = update(t).where(t.c.stream_key == row.stream_key, t.c.epoch == row.epoch)
                    found += connection.execute(changed.values(values)).rowcount
            return found > 0

        return self._db.run("losses", work)

    def _oldest_publish(self, connection: Connection) -> datetime:
        """When the oldest event was published that the outbox still holds."""
        t = self._db.tables.outbox
        first = self._db.tables.by_due(select(t.c.due_at).where(t.c.status == Status.PUBLISHED.value).limit(1))
        oldest: datetime = connection.execute(select(func.coalesce(first.scalar_subquery(), utc_now()))).scalar_one()
        return oldest

    def loss(self) -> DataLoss | None:
        """All open losses as one; None if there is none."""
        return self._db.run("losses", lambda connection: read_loss(connection, self._db.tables))

    def end(self, since: datetime, until: datetime, stream: str | None) -> int:
        """Close the losses that a republish of this period has covered; returns the number of shards."""
        c = self._t.c
        covered = [c.lost_since >= since, c.lost_at <= until]
        if stream is not None:
            covered.append(in_stream(c.stream_key, self._prefix, stream))
        return self._db.run("losses", lambda connection: self._close(connection, covered))

    def dismiss(self, until: datetime, actor: str) -> int:
        """Close the losses found up to ``until`` without a republish, and audit it; returns the number of shards."""
        c = self._t.c

        def work(connection: Connection) -> int:
            loss = read_loss(connection, self._db.tables)
            closed = self._close(connection, [c.lost_at <= until])
            if closed and loss is not None:
                detail = {
                    "since": loss.since.isoformat(" ", "seconds"),
                    "found": loss.found_at.isoformat(" ", "seconds"),
                }
                write_audit(
                    connection, self._db.tables, actor=actor, action="dismiss-loss", affected=closed, detail=detail
                )
            return closed

        return self._db.run("losses", work)

    def _close(self, connection: Connection, which: list[ColumnElement[bool]]) -> int:
        return connection.execute(update(self._t).where(*which).values(lost_since=None, lost_at=None)).rowcount

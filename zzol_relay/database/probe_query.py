"""Asks whether an event has just become due. This runs fifty times a second, so it has to be cheap."""

from __future__ import annotations

import functools
from typing import Any

from sqlalchemy import func, literal, select

from zzol_relay.core.lifecycle import Status
from zzol_relay.database.connection import Database
from zzol_relay.database.dialect import from_now, utc_now
from zzol_relay.database.outbox import in_stream

__all__ = ["ProbeQuery"]

_RECENT = 2.0
"""Seconds to look back. Older rows are left to the regular poll. During a long transaction, such as a dump, the server
keeps the index entries of all finished rows, and a search without this limit would read them all."""


class ProbeQuery:
    """One read of two indexes, without a lock."""

    def __init__(self, database: Database, key_prefix: str) -> None:
        self._db = database
        self._key_prefix = key_prefix
        self._text = functools.lru_cache(maxsize=1)(self._compile)

    def due(self, paused: tuple[str, ...]) -> tuple[bool, bool]:
        """Whether an outbox row outside the ``paused`` streams is due, and whether a scheduled event is."""
        with self._db.engine.connect() as connection:
            found = connection.exec_driver_sql(self._text(paused)).scalar_one()
        return bool(found & 1), bool(found & 2)

    def _compile(self, paused: tuple[str, ...]) -> str:
        tables = self._db.tables
        outbox, recent = tables.outbox.c, (from_now(-_RECENT), utc_now())
        rows: Any = select(literal(1)).where(outbox.status == Status.PENDING.value, outbox.due_at.between(*recent))
        rows = rows.where(*(~in_stream(outbox.stream_key, self._key_prefix, stream) for stream in paused))
        scheduled = select(literal(2)).where(tables.scheduled.c.due_at.between(*recent))
        one, two = (func.coalesce(each.limit(1).scalar_subquery(), 0) for each in (tables.by_due(rows), scheduled))
        return str(select((one + two).label("due")).compile(self._db.engine, compile_kwargs={"literal_binds": True}))

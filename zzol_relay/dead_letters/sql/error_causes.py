"""Group failed events by cause: the consumer, the exception type, and the line of code that raised it.

Unlike an error group, a cause doesn't depend on the error message, so IDs in messages can't split it. However, line
numbers change between deployments, and the location is lost once cleanup deletes it. Causes are therefore used only by
the dashboard, and their IDs aren't public API.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, Row, String, Table, case, func, literal, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import MAX_CAUSE
from zzol_relay.dead_letters.filters import ErrorGroup
from zzol_relay.dead_letters.sql.error_groups import count_events, read_groups

_MAX_GROUPS = 3
_MAX_GROUPS_OF_ONLY_CAUSE = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Cause:
    """A cause shared by ``count`` events, with its largest error ``groups``. Unknown details are empty strings."""

    id: int
    consumer: str
    exception: str
    location: str
    count: int
    first_seen: datetime
    last_seen: datetime
    groups: list[ErrorGroup]

    @property
    def others(self) -> int:
        """The number of events whose error groups are too small to appear in ``groups``."""
        return self.count - sum(group.count for group in self.groups)


@dataclasses.dataclass(frozen=True, slots=True)
class CauseSummary:
    """One page of causes.

    ``others`` is the number of events whose causes are on later pages. ``is_estimate`` is True if the counts were
    extrapolated from a sample.
    """

    causes: list[Cause]
    others: int = 0
    is_estimate: bool = False


def cause_id(table: Table, location: Any) -> Any:
    """Return a SQL expression that hashes a row's consumer, exception type and location into a cause ID."""
    consumer = table.c.consumer if "consumer" in table.c else ""
    parts: Any = literal("", String)
    for part in (consumer, _exception(table), func.coalesce(location, "")):
        parts = parts.concat(part).concat(" ")
    return func.crc32(parts)


def _exception(table: Table) -> Any:
    """Return a SQL expression for the exception type, which is empty unless the error starts like ``KeyError: ``."""
    error = table.c.last_error
    colon = func.instr(error, ": ")
    return case((func.instr(error, " ") == colon + 1, func.substr(error, 1, colon - 1)), else_="")


def describe_cause(connection: Connection, table: Table, id: int, *, location: Any) -> tuple[str, str]:
    """Return the exception type and source location for the row with this ID."""
    described = select(_exception(table), location).where(table.c.id == id)
    exception, line = connection.execute(described).first() or ("", "")
    return exception, line or ""


def name_causes(database: Database, table: Table, ids: Sequence[int], *, location: Any) -> dict[int, str]:
    """Return each row's cause, such as ``KeyError at app.py:21``. It never contains the error message."""
    if not ids or "last_error" not in table.c:
        return {}
    rows = database.read("dead_letters", select(table.c.id, _exception(table), location).where(table.c.id.in_(ids)))
    names = {}
    for id, exception, line in rows:
        # An error that isn't an exception may start with any word.
        is_type = all(part.isidentifier() for part in (exception or "").split("."))
        names[id] = " at ".join(filter(None, (exception if is_type else "", line)))[:MAX_CAUSE]
    return names


def read_causes(
    connection: Connection, table: Table, buckets: Sequence[Row[Any]], *, location: Any, offset: int, limit: int
) -> CauseSummary:
    """Aggregate the rows from ``select_buckets`` into causes, and return one page of them, most frequent first."""
    by_id = defaultdict(list)
    for bucket in buckets:
        by_id[int(bucket.cause_id)].append(bucket)
    ids = sorted(by_id, key=lambda id: (-count_events(by_id[id]), id))
    max_groups = _MAX_GROUPS_OF_ONLY_CAUSE if len(ids) == 1 else _MAX_GROUPS
    causes = []
    for id in ids[offset : offset + limit]:
        members = by_id[id]
        exception, line = describe_cause(connection, table, members[0].example, location=location)
        cause = Cause(
            id=id,
            consumer=members[0].consumer_name,
            exception=exception,
            location=line,
            count=count_events(members),
            first_seen=min(bucket.first_seen for bucket in members),
            last_seen=max(bucket.last_seen for bucket in members),
            groups=read_groups(connection, table, members, limit=max_groups),
        )
        causes.append(cause)
    return CauseSummary(causes, others=sum(count_events(by_id[id]) for id in ids[offset + limit :]))

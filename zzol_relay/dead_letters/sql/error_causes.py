"""Groups failed events by cause: the consumer, the type of the exception, and the line that has raised it.

Unlike an error group, a cause does not depend on the message, so ids in messages cannot split it. But its line moves
with a deployment, and is unknown after the cleanup. So only the dashboard uses causes, and their ids are not public.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, Row, String, Table, case, func, literal, select

from zzol_relay.dead_letters.sql.error_groups import ErrorGroup, count_events, read_groups

_MAX_GROUPS = 3
_MAX_GROUPS_OF_ONLY_CAUSE = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Cause:
    """``count`` events, with their largest ``groups``. What is unknown is an empty string."""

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
        """How many events are in smaller groups."""
        return self.count - sum(group.count for group in self.groups)


@dataclasses.dataclass(frozen=True, slots=True)
class CauseSummary:
    """A page of ``causes``. ``others`` events have smaller ones, and ``is_estimate`` marks a sample's figures."""

    causes: list[Cause]
    others: int = 0
    is_estimate: bool = False


def cause_id(table: Table, location: Any) -> Any:
    """A number that is the same for the rows of one cause."""
    consumer = table.c.consumer if "consumer" in table.c else ""
    parts: Any = literal("", String)
    for part in (consumer, _exception(table), func.coalesce(location, "")):
        parts = parts.concat(part).concat(" ")
    return func.crc32(parts)


def _exception(table: Table) -> Any:
    """The word before the error's first colon. Empty if the error does not begin like ``KeyError: ``."""
    error = table.c.last_error
    colon = func.instr(error, ": ")
    return case((func.instr(error, " ") == colon + 1, func.substr(error, 1, colon - 1)), else_="")


def describe_cause(connection: Connection, table: Table, id: int, *, location: Any) -> tuple[str, str]:
    """The exception and the location of the row with this id."""
    described = select(_exception(table), location).where(table.c.id == id)
    exception, line = connection.execute(described).first() or ("", "")
    return exception, line or ""


def read_causes(
    connection: Connection, table: Table, buckets: Sequence[Row[Any]], *, location: Any, offset: int, limit: int
) -> CauseSummary:
    """A page of the causes of these buckets, the largest first."""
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

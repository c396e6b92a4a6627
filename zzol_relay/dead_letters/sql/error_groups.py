"""Groups failed events by their error.

Each row has two fingerprints. ``error_group`` ignores numbers and UUIDs. ``keyless_error_group`` also ignores the
event's channel and key, and masked values, because a key that is also in the payload is masked. They have separate
ranges of ids, so an id always selects by the same rule. The line of code is not part of either: it moves with each
deployment, and the cleanup may delete it before the dead letter.
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, Select, Table, case, func, literal, literal_column, select

from zzol_relay.base.database.dialect import VARYING, error_group
from zzol_relay.base.pickling import unpickle_with_defaults
from zzol_relay.base.reporting.error_report import HIDDEN

FIRST_KEYLESS_ID = 2**32
_UNUSED = literal("")
_MARKER = "\x1f"
_MARKER_AS_WORD = f"(?<![A-Za-z0-9{_MARKER}]){_MARKER}(?![A-Za-z0-9{_MARKER}])"


@unpickle_with_defaults
@dataclasses.dataclass(frozen=True, slots=True)
class ErrorGroup:
    """``count`` events whose errors are the same, except for numbers, ids, and the event's channel or key. If these
    differ, ``error`` shows ``#``.

    ``DeadLetterFilter(group=group.id)`` selects the events. Times are UTC. ``consumers`` have failed on them, and
    ``locations`` are lines of your code that raised the error. The most frequent come first.
    """

    id: int
    error: str
    count: int
    first_seen: datetime
    last_seen: datetime
    consumers: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    locations: tuple[str, ...] = dataclasses.field(default=(), compare=False)


def in_group(table: Table, id: int) -> ColumnElement[bool]:
    """Whether a row belongs to the group with this id."""
    fingerprint: ColumnElement[int] = error_group(table.c.last_error)
    if id >= FIRST_KEYLESS_ID:
        fingerprint = keyless_error_group(table)
    return fingerprint == id


def keyless_error_group(table: Table) -> Any:
    return error_group(_replace_key(table, "")) + FIRST_KEYLESS_ID


def _key(table: Table) -> Any:
    return func.substr(table.c.channel, func.instr(table.c.channel, ":") + 1)


def _mentions_key(table: Table) -> ColumnElement[bool]:
    return func.instr(table.c.last_error, _key(table)) > 0


def _masked_channel(table: Table) -> Any:
    """The channel with a masked key, as in ``room:<data>``, if the error has it. Otherwise only the mask."""
    masked = func.substr(table.c.channel, 1, func.instr(table.c.channel, ":")).concat(HIDDEN)
    return case((func.instr(table.c.last_error, masked) > 0, masked), else_=HIDDEN)


def _replace_key(table: Table, replacement: str) -> Any:
    """Replace masked values, and the channel and the key where they are whole words: "ann" stays in "cannot"."""
    error = func.replace(table.c.last_error, _masked_channel(table), replacement)
    error = func.replace(error, HIDDEN, replacement)
    # With a marker, the pattern is constant. The server compiles it once, and no key needs escaping.
    marked = func.replace(error, table.c.channel, _MARKER)
    marked = func.replace(marked, _key(table), _MARKER)
    replaced = func.regexp_replace(marked, _MARKER_AS_WORD, replacement)
    restored = func.replace(replaced, _MARKER, _key(table))
    return case((_mentions_key(table), restored), else_=error)


def read_groups(connection: Connection, table: Table, buckets: Sequence[Row[Any]], *, limit: int) -> list[ErrorGroup]:
    """The ``limit`` largest groups of these rows of ``select_buckets``."""
    by_id = _merge(buckets)
    sizes = Counter({id: count_events(members) for id, members in sorted(by_id.items())})
    return [_read_group(connection, table, id, size, by_id[id]) for id, size in sizes.most_common(limit)]


def count_events(buckets: Sequence[Row[Any]]) -> int:
    return sum(int(bucket.total) for bucket in buckets)


def select_buckets(
    table: Table,
    rows: Select[Any],
    first_at: Any,
    last_at: Any,
    *,
    location: Any = _UNUSED,
    cause: Any = _UNUSED,
    weight: Any = 1,
) -> Select[Any]:
    """One row for each combination of both fingerprints, consumer, location and cause.

    The ``cause`` is read for each row, but the ``location`` only for one of the rows with the same text. In a sample,
    a row stands for ``weight`` events.
    """
    c = table.c
    # Equal texts are joined first, so that the slow regular expressions run once for each text.
    texts = rows.with_only_columns(
        func.max(c.id).label("example"),
        func.sum(weight).label("number"),
        func.min(first_at).label("first_at"),
        func.max(last_at).label("last_at"),
        cause.label("cause"),
    )
    checksum = func.crc32(func.coalesce(c.last_error, ""))
    texts = texts.group_by(checksum, case((_mentions_key(table), func.crc32(c.channel)), else_=0))
    texts = texts.group_by(func.crc32(_masked_channel(table)), literal_column("cause"))
    if "consumer" in c:
        texts = texts.group_by(func.crc32(c.consumer), func.crc32(c.event_type))
    same = texts.subquery()
    keys = (
        error_group(c.last_error).label("plain_id"),
        keyless_error_group(table).label("keyless_id"),
        (c.consumer if "consumer" in c else literal("")).label("consumer_name"),
        location.label("raised_at"),
        same.c.cause.label("cause_id"),
    )
    buckets = select(
        *keys,
        func.sum(same.c.number).label("total"),
        func.min(checksum).label("min_checksum"),
        func.max(checksum).label("max_checksum"),
        func.max(same.c.example).label("example"),
        func.min(same.c.first_at).label("first_seen"),
        func.max(same.c.last_at).label("last_seen"),
    )
    buckets = buckets.select_from(same.join(table, c.id == same.c.example))
    return buckets.group_by(*(literal_column(key.name) for key in keys))


def _merge(buckets: Sequence[Row[Any]]) -> dict[int, list[Row[Any]]]:
    """The buckets of each group. A group keeps its plain id, unless ignoring keys joins some of it with another."""
    plain_ids = defaultdict(set)
    for bucket in buckets:
        plain_ids[bucket.keyless_id].add(bucket.plain_id)
    joined = {id for ids in plain_ids.values() if len(ids) > 1 for id in ids}
    groups = defaultdict(list)
    for bucket in buckets:
        id = bucket.keyless_id if bucket.plain_id in joined else bucket.plain_id
        groups[int(id)].append(bucket)
    return groups


def _read_group(connection: Connection, table: Table, id: int, count: int, buckets: Sequence[Row[Any]]) -> ErrorGroup:
    example = max(bucket.example for bucket in buckets)
    texts_differ = min(bucket.min_checksum for bucket in buckets) != max(bucket.max_checksum for bucket in buckets)
    text = _replace_key(table, "#") if texts_differ and id >= FIRST_KEYLESS_ID else table.c.last_error
    error = connection.execute(select(text).where(table.c.id == example)).scalar() or ""
    consumers = Counter[str]()
    locations = Counter[str]()
    for bucket in buckets:
        consumers[bucket.consumer_name] += int(bucket.total)
        locations[bucket.raised_at] += int(bucket.total)
    return ErrorGroup(
        id=id,
        error=re.sub(VARYING, "#", error) if texts_differ else error,
        count=count,
        first_seen=min(bucket.first_seen for bucket in buckets),
        last_seen=max(bucket.last_seen for bucket in buckets),
        consumers=tuple(name for name, _ in consumers.most_common() if name),
        locations=tuple(line for line, _ in locations.most_common() if line),
    )

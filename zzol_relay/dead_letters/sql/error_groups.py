"""Group failed events by error message.

Each row has two fingerprints, and either can serve as a group ID. The *plain* fingerprint, ``error_group``, ignores
numbers and UUIDs. ``keyless_error_group`` also ignores the event's channel and key. It has to ignore masked values too,
because the key is masked in the message if it also appears in the payload. The two fingerprints use separate ID ranges,
so a given group ID always selects rows by the same rule.

Neither fingerprint includes the source location: line numbers change between deployments, and cleanup may delete the
location while the dead letter still exists.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, Select, Table, case, func, literal, literal_column, select

from zzol_relay.base.database.dialect import VARYING, error_group
from zzol_relay.base.reporting.error_report import HIDDEN
from zzol_relay.dead_letters.filters import ErrorGroup

FIRST_KEYLESS_ID = 2**32
_UNUSED = literal("")
_MARKER = "\x1f"
_MARKER_AS_WORD = f"(?<![A-Za-z0-9{_MARKER}]){_MARKER}(?![A-Za-z0-9{_MARKER}])"


def in_group(table: Table, id: int) -> ColumnElement[bool]:
    """Return a SQL condition that matches the rows in the group with this ID."""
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
    """Return SQL for the masked channel (``room:<data>``) if the error contains it, or else for the mask alone."""
    masked = func.substr(table.c.channel, 1, func.instr(table.c.channel, ":")).concat(HIDDEN)
    return case((func.instr(table.c.last_error, masked) > 0, masked), else_=HIDDEN)


def _replace_key(table: Table, replacement: str) -> Any:
    """Return a SQL expression that replaces masked values, the channel and the key in the error message.

    The channel and key are replaced only as whole words, so the key "ann" doesn't affect "cannot".
    """
    error = func.replace(table.c.last_error, _masked_channel(table), replacement)
    error = func.replace(error, HIDDEN, replacement)
    # Substituting a marker first keeps the regular expression constant, so the database compiles it only once and keys
    # don't need escaping.
    marked = func.replace(error, table.c.channel, _MARKER)
    marked = func.replace(marked, _key(table), _MARKER)
    replaced = func.regexp_replace(marked, _MARKER_AS_WORD, replacement)
    restored = func.replace(replaced, _MARKER, _key(table))
    return case((_mentions_key(table), restored), else_=error)


def read_groups(connection: Connection, table: Table, buckets: Sequence[Row[Any]], *, limit: int) -> list[ErrorGroup]:
    """Aggregate the rows from ``select_buckets`` into error groups, and return the ``limit`` largest."""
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
    """Build a query with one row (a *bucket*) per combination of fingerprints, consumer, location and cause.

    ``cause`` is evaluated for every row, but ``location`` only for one representative of the rows that share an error
    message. When ``rows`` is a sample, each row represents ``weight`` events.
    """
    c = table.c
    # Collapse identical messages first, so that the slow regular expressions don't have to run for every row.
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
    """Return the buckets by group ID.

    A group uses its plain fingerprint as its ID, unless ignoring keys would merge some of its buckets with another
    group. In that case, all its buckets are grouped by their keyless fingerprints.
    """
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

"""Fill the outbox in bulk, generating the rows on the database server, and check that they were published."""

from __future__ import annotations

import dataclasses
import secrets
import uuid
from collections import Counter
from collections.abc import Iterable
from typing import Any, cast

import redis
from sqlalchemy import Engine, select, text

from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.redis.keys import stream_keys

__all__ = ["Rows", "add_rows", "replace_rows", "require_published_once"]

_ROWS_PER_TRANSACTION = 100_000
"""A larger transaction would take minutes to roll back if it were interrupted."""
_ENTRIES_PER_READ = 5_000
_DIGITS = "(SELECT 0 AS d UNION ALL " + " UNION ALL ".join(f"SELECT {d}" for d in range(1, 10)) + ")"


@dataclasses.dataclass(frozen=True, slots=True)
class Rows:
    """Describes ``count`` outbox rows with the same ``status``.

    The rows became due ``age`` seconds ago; a negative age is in the future. They are spread round-robin over
    ``channels`` channels until every channel has ``each`` events, and then over a new set of channels. ``name`` is the
    prefix of the channel keys, and must be different for each set of rows added to a table.
    """

    count: int
    status: Status
    age: float = 60.0
    channels: int = 100
    each: int = 10
    shards: int = 4
    name: str = "R"


def require_published_once(engine: Engine, tables: Tables, client: redis.Redis, keys: Iterable[str]) -> None:
    """Raise ``RuntimeError`` unless the streams have exactly one entry for each event in the outbox."""
    surplus: Counter[bytes] = Counter()
    for key in keys:
        start = b"-"
        while entries := cast(list[Any], client.xrange(key, start, count=_ENTRIES_PER_READ)):
            surplus.update(uuid.UUID(fields[b"id"].decode()).bytes for _, fields in entries)
            start = b"(" + entries[-1][0]
    with engine.connect() as connection:
        surplus.subtract(map(bytes, connection.scalars(select(tables.outbox.c.event_id))))
    missing = (-surplus).total()
    extra = (+surplus).total()
    if missing or extra:
        raise RuntimeError(f"the streams don't match the outbox (missing events: {missing}, extra entries: {extra})")


def replace_rows(engine: Engine, tables: Tables, rows: Rows) -> None:
    """Empty the outbox, and add these rows."""
    with engine.begin() as connection:
        for table in (tables.outbox, tables.channel):
            connection.execute(text(f"TRUNCATE TABLE {table.name}"))
    add_rows(engine, tables, rows)


def add_rows(engine: Engine, tables: Tables, rows: Rows) -> None:
    """Add these rows and their channels, in the order in which they are due."""
    outbox, prefix = tables.outbox.name, secrets.token_hex(8)
    keys = ", ".join(f"'{key}'" for key in stream_keys("zzol", "room", rows.shards))
    places = range(len(str(min(rows.count, _ROWS_PER_TRANSACTION) - 1)))
    insert = text(
        f"INSERT INTO {outbox} (event_id, stream_key, channel, sequence, prev_sequence,"
        " event_type, schema_version, payload, occurred_at, status, retry_count, due_at, claim_token, replays,"
        " created_at)"
        # Generate time-ordered event IDs, as record() does.
        " SELECT UNHEX(CONCAT(:prefix, LPAD(HEX(n), 16, '0'))),"
        f" ELT(1 + CRC32(CONCAT('room:', room)) MOD :shards, {keys}),"
        " CONCAT('room:', room), place + 1, place, 'round.finished', 1,"
        """ CONCAT('{"room":"', room, '","round":', place + 1,"""
        """ ',"game":"racing","winner":"ann","points":[30,20,10]}'),"""
        " at, :status, 0, at, '', 0, at"
        " FROM (SELECT n, (n MOD (:channels * :each)) DIV :channels AS place,"
        " CONCAT(:name, LPAD(n DIV (:channels * :each) * :channels + n MOD :channels, 8, '0')) AS room,"
        " :now + INTERVAL :age SECOND + INTERVAL n MICROSECOND AS at FROM"
        f" (SELECT :start + {' + '.join(f'{10**i} * d{i}.d' for i in places)} AS n FROM"
        f" {', '.join(f'{_DIGITS} d{i}' for i in places)}) numbers WHERE n < :stop) made ORDER BY n"
    )
    with engine.begin() as connection:
        now = connection.execute(text("SELECT UTC_TIMESTAMP(6)")).scalar_one()
    for start in range(0, rows.count, _ROWS_PER_TRANSACTION):
        values = {
            **dataclasses.asdict(rows), "prefix": prefix, "status": rows.status.value, "now": now, "age": -rows.age,
            "start": start, "stop": min(rows.count, start + _ROWS_PER_TRANSACTION),
        }  # fmt: skip
        with engine.begin() as connection:
            connection.execute(insert, values)
    with engine.begin() as connection:
        connection.execute(
            text(
                f"INSERT INTO {tables.channel.name} SELECT channel, MAX(sequence) FROM {outbox}"
                " WHERE channel LIKE :like GROUP BY channel"
            ),
            {"like": f"room:{rows.name}%"},
        )
        # Refresh the table statistics so that query plans reflect the new rows.
        connection.execute(text(f"ANALYZE TABLE {outbox}")).all()

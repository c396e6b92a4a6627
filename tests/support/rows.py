"""Makes many rows, and counts those that the server reads."""

import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Engine, text

from tests.support.databases import TABLES
from zzol_relay import Relay

# Both servers count what the statements of a connection do. These counters grow when rows are read or sorted.
COUNTERS = ("Handler_read_key", "Handler_read_next", "Handler_read_prev", "Handler_read_rnd", "Handler_read_rnd_next",
            "Handler_read_first", "Handler_read_last", "Sort_rows")  # fmt: skip


def rows_read(relay: Any, action: Callable[[], object]) -> int:
    """Rows that the only connection of a relay, or of its dashboard, reads during ``action``."""

    database = relay._process.database if isinstance(relay, Relay) else relay._database

    def read() -> int:
        with database.engine.connect() as connection:
            status: dict[str, Any] = dict(connection.execute(text("SHOW SESSION STATUS")).all())
        return sum(int(status.get(name, 0)) for name in COUNTERS)

    read()
    overhead_from = read()
    before = read()
    overhead = before - overhead_from
    action()
    return read() - before - overhead


def add_published(engine: Engine, stream: str, count: int, *, hours: float, with_keys: bool = True) -> None:
    """Add rows that were published so many hours ago, each in a channel of its own. Redis gets nothing."""
    at = datetime.now(UTC) - timedelta(hours=hours)
    ids = [uuid.uuid4() for _ in range(count)]
    rows = [
        {
            "event_id": id_.bytes,
            "stream_key": f"zzol:{{{stream}:0}}",
            "channel": f"{stream}:{id_}" if with_keys else stream,
            "sequence": 1 if with_keys else None,
            "event_type": "t",
            "schema_version": 1,
            "payload": b"1",
            "status": "PUBLISHED",
            "retry_count": 0,
            "claim_token": bytes(16),
            "replays": 0,
            "stream_entry_id": f"{int(at.timestamp() * 1000)}-{number}",
            **dict.fromkeys(("occurred_at", "created_at", "due_at"), at.replace(tzinfo=None)),
        }
        for number, id_ in enumerate(ids)
    ]
    with engine.begin() as connection:
        connection.execute(TABLES.outbox.insert(), rows)


def numbers(span: range) -> str:
    """SQL for a table whose column ``n`` has these consecutive numbers."""
    digits = " UNION ALL ".join(f"SELECT {digit} AS d" for digit in range(10))
    places = range(len(str(len(span) - 1)))
    number = " + ".join([str(span.start), *(f"{10**place} * p{place}.d" for place in places)])
    tables = ", ".join(f"({digits}) AS p{place}" for place in places)
    return f"(SELECT {number} AS n FROM {tables} WHERE {number} < {span.stop}) AS numbers"

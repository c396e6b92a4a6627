"""Long lists of consumer dead letters."""

import uuid
from collections.abc import Sequence
from datetime import datetime, timedelta

from sqlalchemy import Engine

from tests.support.outbox import TABLES


def add_dead_letters(engine: Engine, errors: Sequence[str]) -> None:
    """Add one for each error. Number N has the channel ``orders:oN``, and failed N seconds after 2020 began."""
    rows = []
    for number, error in enumerate(errors, 1):
        at = datetime.fromisoformat("2020-01-01") + timedelta(seconds=number)
        row = {
            "id": number, "consumer": "billing", "stream_key": "zzol:{orders:0}", "entry_id": f"{number}-0",
            "event_id": uuid.UUID(int=number).bytes, "event_type": "paid", "channel": f"orders:o{number}",
            "fields": b"\x80", "status": "DEAD_LETTER", "last_error": error,
            "deliveries": 10, "replays": 0, "created_at": at, "updated_at": at,
        }  # fmt: skip
        rows.append(row)
    with engine.begin() as connection:
        connection.execute(TABLES.inbox_dead_letter.insert(), rows)

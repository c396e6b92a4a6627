"""Rows of the list of undone events, as a worker writes them."""

import uuid
from datetime import datetime
from typing import Any

from sqlalchemy import Engine

from tests.support.databases import TABLES
from tests.support.outbox import KEY

FOUND = datetime(2026, 1, 31, 8, 15)


def add_undone(engine: Engine, *numbers: int, **values: Any) -> None:
    """Each number is that of a row, its sequence, and the value of its event id."""
    rows = [
        {
            "id": number,
            "event_id": uuid.UUID(int=number).bytes,
            "stream_key": KEY,
            "entry_id": f"1769847240000-{number}",
            "channel": "room:A",
            "sequence": number,
            "event_type": "paid",
            "schema_version": 1,
            "payload": b'{"payer": "4nn"}',
            "occurred_at": datetime(2026, 1, 31, 8, 14),
            "status": "UNDONE",
            "found_at": FOUND,
            "updated_at": FOUND,
        }
        | values
        for number in numbers
    ]
    with engine.begin() as connection:
        connection.execute(TABLES.undone.insert(), rows)

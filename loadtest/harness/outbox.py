"""Queries the outbox from outside: counts unpublished rows, and waits until there are none."""

from __future__ import annotations

import time

from sqlalchemy import Engine, text
from sqlalchemy.exc import SQLAlchemyError

__all__ = ["count_unpublished", "wait_until_published"]

_COUNT = text(
    "SELECT COUNT(*) FROM (SELECT 1 FROM zzol_outbox_event WHERE status IN ('PENDING', 'IN_PROGRESS') LIMIT :most)"
    " AS waiting"
)


def count_unpublished(engine: Engine, most: int = 10_000) -> int | None:
    """How many outbox rows are not published, up to ``most``. None if the database does not respond."""
    try:
        with engine.connect() as connection:
            return int(connection.execute(_COUNT, {"most": most}).scalar_one())
    except SQLAlchemyError:
        return None


def wait_until_published(engine: Engine, timeout: float) -> bool:
    """Wait until no row waits. Returns False after ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while count_unpublished(engine, 1) != 0:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.03)
    return True

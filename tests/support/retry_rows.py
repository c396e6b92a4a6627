"""Retries that no running consumer changes."""

import uuid

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import FailedAttempt, FailedAttempts
from zzol_relay.base.reporting.error_report import ErrorReport


def add_retry(database: Database, number: int, error: str) -> None:
    """Record a failed attempt of the consumer ``billing``. ``number`` is part of the event's ID and channel."""
    attempt = FailedAttempt(
        event_id=uuid.UUID(int=number).bytes,
        stream_key="zzol:{orders:0}",
        channel=f"orders:o{number}",
        sequence=1,
        event_type="paid",
        error=ErrorReport(text=error, location="", traceback=""),
        retry_in=600,
    )
    FailedAttempts(database).record("billing", [attempt])

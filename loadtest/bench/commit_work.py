"""Rows, events and helpers shared by the threaded and asyncio variants of ``bench commit``."""

from __future__ import annotations

import json
import threading
import uuid
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import Insert, Table
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.types import String

from zzol_relay import Event, Relay, TelemetryEvent
from zzol_relay.base.database.dialect import utc_after, utc_now
from zzol_relay.base.database.tables import UNCLAIMED
from zzol_relay.telemetry import Settled

SHARDS = 4
COUNT_UP = "INSERT INTO plain_outbox_channel VALUES (%s, 1) ON DUPLICATE KEY UPDATE last_sequence = last_sequence + 1"


class Base(DeclarativeBase):
    pass


class _Result(Base):
    """The row that the application writes in each transaction."""

    __tablename__ = "bench_result"

    id: Mapped[int] = mapped_column(primary_key=True)
    room: Mapped[str] = mapped_column(String(32))
    round: Mapped[int]
    winner: Mapped[str] = mapped_column(String(32))
    points: Mapped[int]


def result_row(room: str, number: int) -> _Result:
    return _Result(room=room, round=number, winner="ann", points=number * 10)


def data_of(room: str, number: int) -> dict[str, Any]:
    players = [{"name": name, "rank": rank, "points": 40 - rank} for rank, name in enumerate(("ann", "bob", "cyd"), 1)]
    return {"room": room, "round": number, "game": "racing", "players": players}


def plain_row(room: str, number: int) -> dict[str, Any]:
    return {
        "event_id": uuid.uuid4().bytes,
        "stream_key": f"plain:{number % SHARDS}",
        "channel": f"room:{room}",
        "sequence": number,
        "prev_sequence": number - 1,
        "payload": json.dumps(data_of(room, number)).encode(),
        "occurred_at": datetime.now(UTC).replace(tzinfo=None),
    }


def round_finished(room: str, number: int) -> Event:
    return Event(f"room:{room}", "round.finished", data_of(room, number))


def insert_plain_row(outbox: Table) -> Insert:
    return outbox.insert().values(
        status="PENDING", retry_count=0, replays=0, schema_version=1, event_type="round.finished",
        due_at=utc_after(2_000_000), claim_token=UNCLAIMED, created_at=utc_now(),
    )  # fmt: skip


def entry_of(row: dict[str, Any]) -> dict[Any, Any]:
    """Return the stream entry that a hand-written outbox would publish for ``row``."""
    return {
        "id": str(uuid.UUID(bytes=row["event_id"])),
        "type": "round.finished",
        "subject": row["channel"],
        "sequence": row["sequence"],
        "time": row["occurred_at"].isoformat(),
        "data": row["payload"],
    }


class MarkedRows:
    def __init__(self, relay: Relay) -> None:
        self._changed = threading.Condition()
        self._recorded = 0
        self._settled = 0
        relay.observe(self._observe)

    def wait(self, transactions: int) -> None:
        """Wait until this many more rows are marked as published, so that marking doesn't slow the next variant."""
        with self._changed:
            self._recorded += transactions
            if not self._changed.wait_for(lambda: self._settled >= self._recorded, 30.0):
                raise TimeoutError(f"{self._recorded - self._settled} rows were not marked within 30 s")

    def _observe(self, event: TelemetryEvent) -> None:
        if isinstance(event, Settled):
            with self._changed:
                self._settled += len(event.event_ids)
                self._changed.notify_all()

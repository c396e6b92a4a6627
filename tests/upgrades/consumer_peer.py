"""A consumer of the version of zzol_relay that PYTHONPATH chooses. The data of each event says what its handler does.

Usage: consumer_peer.py DATABASE_URL REDIS_URL OPTIONS. It stops at a line of input, and then prints its counters.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import uuid
import weakref
from collections import Counter
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import zzol_relay
from zzol_relay import InboundEvent, RejectedError, Relay, RetryLater, Stream, TelemetryEvent

OUTCOMES = ("applied", "duplicates", "stale", "rejected", "unknown", "gaps", "lost", "declined")
SETTINGS: dict[str, Any] = {
    "mode": "polling",
    "worker": False,
    "max_attempts": 3,
    "retry_delay": 0.005,
    "retry_delay_max": 0.01,
    # None of these may end on a slow machine.
    "consumer_lease": 120,
    "consumer_idle": 300,
    "redis_timeout": 30,
    "database_timeout": 60,
    "shutdown_timeout": 60,
}


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "played"
    id: Mapped[int] = mapped_column(primary_key=True)
    channel: Mapped[str]
    number: Mapped[int | None]
    seen: Mapped[str]
    transaction_id: Mapped[str]


class Player:
    def __init__(self, engine: Any, redis_url: str, gap_wait: float) -> None:
        self.counters: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._have_waited: set[int] = set()
        self._transactions: weakref.WeakKeyDictionary[Session, str] = weakref.WeakKeyDictionary()
        streams = [Stream(name="orders", groups=True), Stream(name="mail")]
        self.relay = Relay(
            engine, streams, redis_url=redis_url, observers=[self._count], consumer_gap_wait=gap_wait, **SETTINGS
        )

    def handle(self, session: Session, event: InboundEvent) -> None:
        """A handler may run again after a rollback. So failures depend on the attempt, and not on a count of calls."""
        number, ending = event.data["number"], event.data["ending"]
        row = Row(
            channel=event.channel,
            number=number,
            seen=f"sequence {event.sequence}, attempt {event.deliveries}, gap {event.gap}, replayed {event.replayed}",
            transaction_id=self._transactions.setdefault(session, uuid.uuid4().hex),
        )
        session.add(row)
        if event.data["records"]:
            self.relay.record(session, f"mail:{event.key}", "billed", number)
        if ending == "rejects":
            raise RejectedError("no")
        if ending == "waits" and number not in self._have_waited:
            self._have_waited.add(number)
            raise RetryLater("the service is away", after=0)
        if event.replayed or event.deliveries > event.data["failures"]:
            return
        if ending == "fails in the flush":
            row.number = None
        else:
            session.flush()
            raise ValueError("not now")

    async def handle_async(self, session: AsyncSession, event: InboundEvent) -> None:
        await session.run_sync(self.handle, event)

    def _count(self, fact: TelemetryEvent) -> None:
        name = type(fact).__name__
        with self._lock:
            if name == "ConsumerHandled":
                self.counters.update({outcome: getattr(fact, outcome) for outcome in OUTCOMES})
            elif name == "ConsumerFailed":
                self.counters[f"failed attempt {getattr(fact, 'deliveries', 0)}"] += 1
            elif name == "ConsumerDeadLettered":
                self.counters["dead letters"] += 1


def count_all_handlers_as_quick() -> None:
    """Otherwise channels would not share a transaction on a slow machine."""
    for name, module in list(sys.modules.items()):
        for limit in ("SLOW_HANDLER_SECONDS", "BATCH_BUDGET_SECONDS", "_TIME_SLICE_SECONDS"):
            if name.startswith("zzol_relay.consumers.") and hasattr(module, limit):
                setattr(module, limit, 60.0)


async def main(database_url: str, redis_url: str, options: dict[str, Any]) -> None:
    is_async = options["kind"] == "async"
    engine = (
        create_async_engine(database_url.replace("pymysql", "asyncmy")) if is_async else create_engine(database_url)
    )
    player = Player(engine, redis_url, options["gap_wait"])
    declare = player.relay.consumer(
        "billing",
        stream="orders",
        types=["order.paid"],
        on_gap=options["on_gap"],
        on_dead_letter=options["on_dead_letter"],
        on_replay="apply",
        own_transaction=False,
    )
    handler: Any = player.handle_async if is_async else player.handle
    declare(handler)
    count_all_handlers_as_quick()
    async with player.relay:
        print("ready", zzol_relay.__file__, flush=True)
        await asyncio.to_thread(sys.stdin.readline)
    print("counters", json.dumps(+player.counters), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))

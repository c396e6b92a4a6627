"""Runs ``zzol-relay dead-letters`` on sample dead letters."""

import uuid
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from sqlalchemy import Engine, select, update

from tests.support.cli import Answer, run_cli
from tests.support.databases import TABLES
from tests.support.outbox import add_consumer_dead_letter
from zzol_relay import Event, Relay

OUTBOX, CONSUMERS = TABLES.outbox, TABLES.inbox_dead_letter


class Operator:
    """Runs ``zzol-relay dead-letters`` on three dead letters and a row that is none, in each table."""

    def __init__(self, engine: Engine, env: dict[str, str]) -> None:
        self.engine = engine
        self.env = env
        with engine.connect() as connection:
            events = connection.execute(select(OUTBOX.c.event_id).order_by(OUTBOX.c.id)).scalars()
            self.events = [str(uuid.UUID(bytes=event_id)) for event_id in events]

    def run(self, *arguments: str) -> Answer:
        return run_cli("dead-letters", *arguments, **self.env)

    def statuses(self, table: Any = OUTBOX) -> list[str]:
        with self.engine.connect() as connection:
            return list(connection.execute(select(table.c.status).order_by(table.c.id)).scalars())


@pytest.fixture
def operator(sqlite_engine: Engine, cli_env: dict[str, str], make_relay: Callable[..., Relay]) -> Operator:
    relay = make_relay(sqlite_engine, start=False, mode="polling")
    dead: dict[str, Any] = {"status": "DEAD_LETTER", "last_error": "ERR\tno\n\x1b[31mred"}
    with relay.begin(sqlite_engine) as connection:
        relay.record_all(connection, [Event(f"room:r{n}", "room.created", {"host": "4nn"}) for n in range(4)])
    with sqlite_engine.begin() as connection:
        connection.execute(update(OUTBOX).where(OUTBOX.c.id <= 3).values(retry_count=10, **dead))
    dead["fields"] = msgspec.msgpack.encode({"data": b"4nn", "id": b"\xff"})
    add_consumer_dead_letter(sqlite_engine, 1, **dead)
    add_consumer_dead_letter(sqlite_engine, 2, **dead, event_id=None, event_type=None)
    add_consumer_dead_letter(sqlite_engine, 3, **dead, consumer="mail")
    add_consumer_dead_letter(sqlite_engine, 4, **dead | {"consumer": "mail", "status": "DISCARDED"})
    return Operator(sqlite_engine, cli_env)

"""Recording and changing outbox rows from a test."""

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import msgspec
import redis
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.support.databases import TABLES
from zzol_relay import Event, Relay, Stream
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.outbox.delivery import Delivery
from zzol_relay.outbox.ordering import OutgoingEvent

STREAMS = [Stream(name="room", retention=0)]
KEY = "zzol:{room:0}"


def room_event(code: str = "A", **changes: Any) -> Event:
    fields: dict[str, Any] = {"channel": f"room:{code}", "type": "room.created", "data": {"code": code}}
    return Event(**fields | changes)


def record(relay: Relay, engine: Engine, channel: str | None = "A", count: int = 1, **fields: Any) -> list[Event]:
    """Record ``count`` events of one channel, or of none, in one transaction."""
    where = "room" if channel is None else f"room:{channel}"
    with Session(engine) as session, session.begin():
        return relay.record_all(session, [Event(where, "t", n, **fields) for n in range(count)])


def execute(engine: Engine, statement: str, **parameters: Any) -> int:
    """Run one statement in a transaction of its own; returns the number of rows.

    It is repeated after a deadlock with a running relay, which locks its rows in another order than a search does.
    """
    deadlocks = 0
    while True:
        try:
            with engine.begin() as connection:
                return connection.execute(text(statement), parameters).rowcount
        except OperationalError as error:
            deadlocks += 1
            if error.orig.args[0] != 1213 or deadlocks == 5:
                raise


def column(engine: Engine, statement: str) -> list[Any]:
    """The first column that a query finds."""
    with engine.connect() as connection:
        return list(connection.execute(text(statement)).scalars())


def make_due(engine: Engine) -> None:
    """End the claims and the pauses of all rows."""
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) - INTERVAL 1 SECOND")


def make_dead(engine: Engine, where: str = "1 = 1", error: str = "ERR no", ago: float = 0) -> None:
    """Turn these rows into dead letters, as if their last attempt had failed ``ago`` seconds ago."""
    execute(
        engine,
        "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER', retry_count = 10, last_error = :error,"
        f" due_at = UTC_TIMESTAMP(6) - INTERVAL :ago SECOND WHERE {where}",
        error=error,
        ago=ago,
    )


@contextmanager
def meanwhile(relay: Any, wanted: str, change: str) -> Iterator[None]:
    """Run ``change`` after each SELECT of the relay that contains ``wanted``, as if another process did it.

    It runs on the same connection, so that no lock is in the way.
    """

    def interfere(connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
        if statement.startswith("SELECT") and wanted in statement:
            connection.exec_driver_sql(change)

    event.listen(relay._process.database.engine, "after_cursor_execute", interfere)
    yield
    event.remove(relay._process.database.engine, "after_cursor_execute", interfere)


def when(relay: Relay, kind: type, action: Callable[[], object]) -> None:
    """Run ``action`` each time the relay reports telemetry of this kind, before the relay goes on."""

    def observe(fact: object) -> None:
        if isinstance(fact, kind):
            action()

    relay.observe(observe)


@contextmanager
def before_sending(action: Callable[[Sequence[OutgoingEvent]], object]) -> Iterator[None]:
    """Call ``action`` with each batch that any relay of this process is about to send to Redis."""
    send = Delivery.send

    def act_and_send(delivery: Delivery, events: Sequence[OutgoingEvent], *arguments: Any, **options: Any) -> Any:
        action(events)
        return send(delivery, events, *arguments, **options)

    with mock.patch.object(Delivery, "send", act_and_send):
        yield


def add_consumer_dead_letter(engine: Engine, number: int, **values: Any) -> None:
    """Add an entry that the consumer ``billing`` could not handle. ``number`` is its number and part of its id."""
    row = {
        "id": number, "consumer": "billing", "stream_key": "zzol:{orders:0}", "entry_id": f"{number}-0",
        "event_id": uuid.UUID(int=number).bytes, "event_type": "paid", "channel": f"orders:o{number}",
        "fields": msgspec.msgpack.encode({"data": b"{}"}), "status": "DEAD_LETTER", "last_error": "no",
        "deliveries": 10, "replays": 0, "created_at": utc_now(), "updated_at": utc_now(),
    }  # fmt: skip
    with engine.begin() as connection:
        connection.execute(TABLES.inbox_dead_letter.insert().values(row | values))


def let_time_pass(engine: Engine, client: redis.Redis, seconds: int) -> None:
    """Make all outbox rows and Redis keys older."""
    back = ", ".join(f"{name} = {name} - INTERVAL {seconds} SECOND" for name in ("created_at", "due_at"))
    execute(engine, f"UPDATE zzol_outbox_event SET {back}")
    for key in client.keys("*"):
        if (left := client.pttl(key)) >= 0:
            client.pexpire(key, left - seconds * 1000)


def take_id_of_timer(relay: Relay, engine: Engine, event: Event) -> None:
    """Record an event with a waiting timer's ID, which only a race between two open transactions can do."""
    stand_in = uuid.uuid4()
    rename = "UPDATE zzol_outbox_scheduled SET event_id = :new WHERE event_id = :old"
    execute(engine, rename, old=event.event_id.bytes, new=stand_in.bytes)
    with relay.begin(engine) as connection:
        relay.record(connection, event)
    execute(engine, rename, old=stand_in.bytes, new=event.event_id.bytes)

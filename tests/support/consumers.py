"""A consumer for tests, what its handler wrote, and the state of its group and its inbox."""

import dataclasses
import uuid
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import redis
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from tests.support.databases import TABLES
from tests.support.waiting import wait_until
from zzol_relay import Event, InboundEvent, Relay, Stream
from zzol_relay.consumers.scheduling import batching
from zzol_relay.consumers.sql.inbox import Inbox, InboxState

ORDERS = Stream(name="orders", groups=True)
KEY = "zzol:{orders:0}"
FAST: dict[str, Any] = {
    "consumer_idle": 0.5,
    "retry_delay": 0.005,
    "retry_delay_max": 0.01,
    "worker": False,
}
"""Options of ``make_relay`` for consumers whose pauses are short."""
SHARING = {"own_transaction": False}
"""Arguments of ``Relay.consumer`` that let waiting events share a transaction."""


@dataclasses.dataclass
class Effects:
    """A table that handlers write to."""

    engine: Engine

    def __post_init__(self) -> None:
        with self.engine.begin() as connection:
            if self.engine.dialect.name == "sqlite":
                key = "INTEGER PRIMARY KEY AUTOINCREMENT"
            else:
                key = "INT PRIMARY KEY AUTO_INCREMENT"
            connection.execute(text(f"CREATE TABLE effect (id {key}, channel VARCHAR(32), number INT)"))

    def all(self) -> list[tuple[str, int]]:
        with self.engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text("SELECT channel, number FROM effect ORDER BY id"))]

    def of(self, channel: str) -> list[int]:
        return [number for name, number in self.all() if name == channel]

    def count(self) -> int:
        with self.engine.connect() as connection:
            return int(connection.execute(text("SELECT COUNT(*) FROM effect")).scalar_one())

    def wait_for(self, count: int) -> None:
        """Wait until there are so many rows."""
        wait_until(lambda: self.count() == count)


WRITE = text("INSERT INTO effect (channel, number) VALUES (:channel, :number)")


def write(session: Session, event: InboundEvent) -> None:
    """A handler: one row of ``Effects`` for each event."""
    session.execute(WRITE, {"channel": event.key, "number": event.data})


def commit_unnoticed(session: Session) -> None:
    """Commit in a way that the relay can't refuse, as a stored procedure could."""
    session.execute(text("PREPARE hidden FROM 'COMMIT'"))
    session.execute(text("EXECUTE hidden"))


def hold(connection: Any, *channels: str) -> None:
    """Lock checkpoints as a consumer does, until the transaction of ``connection`` ends."""
    inbox_state = InboxState()
    Inbox(TABLES, "billing").open(
        connection, inbox_state, [f"orders:{channel}" for channel in channels], [uuid.uuid4()]
    )
    assert len(inbox_state.lanes) == len(channels)


def sees_later_commits(connection: Any, engine: Engine) -> bool:
    """Whether the open transaction has the level READ COMMITTED. It adds a row to ``Effects``."""
    count = text("SELECT COUNT(*) FROM effect")
    before = connection.execute(count).scalar_one()
    with engine.begin() as other:
        other.execute(WRITE, {"channel": "other", "number": 0})
    return connection.execute(count).scalar_one() > before


@pytest.fixture
def effects(engine: Engine, relay_tables: None) -> Effects:
    return Effects(engine)


@pytest.fixture
def after_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests of batches with several channels: consumers start as if they had just handled 100 channels."""

    class Loaded(batching._Load):
        def __init__(self):
            super().__init__()
            self.add(100)

    monkeypatch.setattr(batching, "_Load", Loaded)
    monkeypatch.setattr(batching, "time", SimpleNamespace(monotonic=lambda: 0.0))


@pytest.fixture
def start_consumer(engine: Engine, make_relay: Any, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Starts a relay with the consumer ``billing``. Its handler writes to ``effects``, unless you give another one.

    ``declare`` are arguments of ``Relay.consumer``. All pauses are short.
    """
    for name in ("runner._POLL_SECONDS", "failures.failure_policy._BLOCKED_RETRY_SECONDS"):
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.05)
    # Each of these polls is a transaction.
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 0.15)
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._MAX_POLL_SECONDS", 0.1)

    def start(
        handler: Any = write, *, declare: Mapping[str, Any] | None = None, on: Any = engine, **settings: Any
    ) -> Any:
        relay = make_relay(on, [ORDERS], start=False, **FAST | settings)
        relay.consumer("billing", stream="orders", **(declare or {}))(handler)
        return relay.start()

    return start


def order(channel: str | None, data: Any, type: str = "order.paid", **fields: Any) -> Event:
    return Event("orders" if channel is None else f"orders:{channel}", type, data, **fields)


def record(relay: Relay, engine: Engine, events: Iterable[Event]) -> list[Event]:
    """Record events in one transaction. The handler writes their data to ``Effects``."""
    with Session(engine) as session, session.begin():
        return relay.record_all(session, events)


def add_entry(client: Any, channel: str | None, data: Any, *, sequence: int | None = None, **fields: Any) -> str:
    """Write an entry directly to Redis: to send it again, out of order, or with broken ``fields``."""
    return str(client.xadd(KEY, _entry(channel, data, sequence) | fields))


def _entry(channel: str | None, data: Any, sequence: int | None) -> dict[str, Any]:
    entry: dict[str, Any] = {
        "specversion": "1.0",
        "id": str(uuid.uuid4()),
        "type": "order.paid",
        "source": "test",
        "time": "2026-01-01T00:00:00+00:00",
        "data": data if isinstance(data, bytes) else str(data),
    }
    if channel is not None:
        entry["subject"] = f"orders:{channel}"
    if sequence is not None:
        entry["sequence"] = f"{sequence:020}"
    return entry


def add_replays(engine: Engine, events: Iterable[tuple[str | None, int]], **fields: str) -> None:
    """Add a replayed dead letter of ``billing`` for each channel and number, which is its sequence and its data."""
    now = datetime.now(UTC).replace(tzinfo=None)
    rows = []
    for channel, number in events:
        sequence = None if channel is None else number
        entry = _entry(channel, number, sequence) | fields
        event_id = uuid.UUID(entry["id"])
        rows.append({
            "consumer": "billing", "stream_key": KEY, "entry_id": f"1-{event_id.int >> 65}", "event_id": event_id.bytes,
            "event_type": entry["type"], "channel": entry.get("subject", "orders"), "sequence": sequence,
            "fields": msgspec.msgpack.encode({name: value.encode() for name, value in entry.items()}),
            "status": "PENDING", "deliveries": 1, "replays": 1, "last_error": "no", "created_at": now,
            "updated_at": now,
        })  # fmt: skip
    with engine.begin() as connection:
        connection.execute(TABLES.inbox_dead_letter.insert(), rows)


def add_numbers(client: Any, channel: str, numbers: Iterable[int], **fields: Any) -> list[str]:
    """Write one entry for each number, which is its sequence and its data. Returns their ids."""
    return [add_entry(client, channel, number, sequence=number, **fields) for number in numbers]


def entry_ids(client: Any) -> list[str]:
    """The ids of all entries in the stream."""
    return [id_ for id_, _ in client.xrange(KEY)]


def group_info(client: redis.Redis, group: str = "billing", key: str = KEY) -> dict[str, Any] | None:
    try:
        info: Any = client.xinfo_groups(key)
    except redis.ResponseError:
        return None
    return next((one for one in info if one["name"] == group), None)


def group_is_done(client: redis.Redis, group: str = "billing", key: str = KEY) -> bool:
    """Whether the group has read all and acknowledged all."""
    info = group_info(client, group, key)
    if info is None or info["pending"]:
        return False
    last: Any = client.xrevrange(key, count=1)
    return not last or info["last-delivered-id"] == last[0][0]


def wait_until_reading(client: redis.Redis, group: str = "billing", key: str = KEY) -> None:
    """A consumer reads nothing before it has checked its bookmark, and looked for entries that Redis lacks."""
    wait_until(lambda: client.exists(f"{key}:group:{group}:proof", f"{key}:group:{group}:tally") == 2)


def pending(client: redis.Redis, group: str = "billing", key: str = KEY) -> list[dict[str, Any]]:
    # A consumer creates its group a moment after its relay has started.
    wait_until(lambda: group_info(client, group, key))
    found: Any = client.xpending_range(key, group, "-", "+", 10_000)
    return list(found)


def inbox(engine: Engine, consumer: str = "billing") -> dict[str, int]:
    """How many events have each outcome."""
    with engine.connect() as connection:
        rows = connection.execute(
            text("SELECT outcome, COUNT(*) FROM zzol_inbox_event WHERE consumer = :consumer GROUP BY outcome"),
            {"consumer": consumer},
        )
        return {row[0]: row[1] for row in rows}

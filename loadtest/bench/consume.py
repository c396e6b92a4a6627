"""Compare a consumer's throughput with that of a plain loop that provides the same guarantees.

The results also include the CPU time per event under several loads, measured by ``consume_cpu``.

``consume`` takes about five minutes, and fails if any event is lost, duplicated or reordered. It first times how fast
the relay's consumer (``relay``, and ``shared`` with shared transactions) and a handwritten loop (``bare``) clear a
backlog of ``--events`` events.
"""

from __future__ import annotations

import dataclasses
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import msgspec
import orjson
import redis
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from loadtest.bench import consume_cpu
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.measuring import interleave, median_ratio, rates_of
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Event, InboundEvent, Relay, Settings, Stream, TelemetryEvent
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.event import entry_fields
from zzol_relay.base.redis.keys import stream_key
from zzol_relay.telemetry import ConsumerHandled

__all__ = ["BENCHMARK", "Backlog", "save_result"]

_KEY = stream_key("zzol", "results", 0)
_GROUP = "results"
_READ = 200
_CHANNELS = 100


class Backlog:
    """A stream with ``events`` entries, spread round-robin over some rooms."""

    def __init__(self, engine: Engine, tables: Tables, redis_url: str, events: int) -> None:
        self.events = events
        self._engine = engine
        self._tables = tables
        self._client = redis.Redis.from_url(redis_url)
        with engine.begin() as connection:
            connection.execute(
                text(
                    "CREATE TABLE bench_result (event_id BINARY(16) NOT NULL, room VARCHAR(64) NOT NULL,"
                    " round INT NOT NULL, winner VARCHAR(32) NOT NULL, PRIMARY KEY (room, round))"
                )
            )

    def reset(self) -> None:
        """Clear the previous round's state and refill the stream."""
        self._clear()
        pipeline = self._client.pipeline(transaction=False)
        for _, fields in self._entries(_CHANNELS):
            pipeline.xadd(_KEY, fields)
        pipeline.execute()

    def reset_as_replays(self) -> None:
        """Store the events as dead letters that an operator has replayed."""
        self._clear()
        now = datetime.now(UTC).replace(tzinfo=None)
        inbox_rows = []
        dead_letters = []
        for number, (event, fields) in enumerate(self._entries(_CHANNELS)):
            assert event.event_id is not None
            row = {
                "consumer": _GROUP,
                "event_id": event.event_id.bytes,
                "channel": event.channel,
                "sequence": event.sequence,
            }
            inbox_rows.append(row | {"outcome": "dead", "processed_at": now})
            packed = msgspec.msgpack.encode({name: _as_bytes(value) for name, value in fields.items()})
            entry = {"stream_key": _KEY, "entry_id": f"1-{number}", "event_type": event.type, "fields": packed}
            state = {"status": "PENDING", "deliveries": 10, "replays": 1, "created_at": now, "updated_at": now}
            dead_letters.append(row | entry | state)
        with self._engine.begin() as connection:
            connection.execute(self._tables.inbox.insert(), inbox_rows)
            connection.execute(self._tables.inbox_dead_letter.insert(), dead_letters)

    def results(self) -> int:
        with self._engine.connect() as connection:
            return int(connection.execute(text("SELECT COUNT(*) FROM bench_result")).scalar_one())

    def _clear(self) -> None:
        tables = self._tables
        with self._engine.begin() as connection:
            for table in ("bench_result", tables.inbox.name, tables.checkpoint.name, tables.inbox_dead_letter.name):
                connection.execute(text(f"TRUNCATE TABLE {table}"))
        self._client.flushdb()

    def _entries(self, channels: int) -> Iterator[tuple[Event, dict[Any, Any]]]:
        for number in range(self.events):
            played, index = divmod(number, channels)
            room = f"R{index:08d}"
            event = Event(
                f"results:{room}",
                "round.finished",
                sequence=played + 1,
                event_id=uuid.uuid4(),
                occurred_at=datetime.now(UTC),
            )
            data = {"room": room, "round": played + 1, "game": "racing", "winner": "ann", "points": [30, 20, 10]}
            fields: Any = entry_fields(event, orjson.dumps(data), "bench")
            yield event, dict(zip(fields[::2], fields[1::2], strict=True))

    def unacknowledged(self) -> int:
        """Return the number of entries that were read but not acknowledged."""
        summary: Any = self._client.xpending(_KEY, _GROUP)
        return int(summary["pending"])

    def check(self) -> None:
        """Raise ``RuntimeError`` unless every event was handled exactly once and acknowledged."""
        groups: Any = self._client.xinfo_groups(_KEY)
        with self._engine.connect() as connection:
            found = [
                int(connection.execute(text(statement)).scalar_one())
                for statement in (
                    "SELECT COUNT(*) FROM bench_result",
                    f"SELECT COUNT(*) FROM {self._tables.inbox.name} WHERE outcome = 'applied'",
                    # Filter by channel to exclude the row that stores the consumer's committed offset.
                    f"SELECT SUM(last_sequence) FROM {self._tables.checkpoint.name} WHERE channel LIKE 'results:%'",
                )
            ]
        found += [self.events - int(groups[0]["lag"]), self.events - int(groups[0]["pending"])]
        if found != [self.events] * 5:
            raise RuntimeError(f"results, inbox, sequences, read, acknowledged: {found} of {self.events}")

    def close(self) -> None:
        """Close the connection to Redis."""
        self._client.close()


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def save_result(session: Session, event: InboundEvent) -> None:
    assert event.event_id is not None
    session.execute(
        text("INSERT INTO bench_result (event_id, room, round, winner) VALUES (:event_id, :room, :round, :winner)"),
        {
            "event_id": event.event_id.bytes,
            "room": event.key,
            "round": event.data["round"],
            "winner": event.data["winner"],
        },
    )


class _BareConsumer:
    """A minimal consumer with the same guarantees as the relay's."""

    def __init__(self, engine: Engine, tables: Tables, redis_url: str) -> None:
        self._engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._client = redis.Redis.from_url(redis_url)
        inbox, checkpoint = tables.inbox.name, tables.checkpoint.name
        mine = "consumer = :consumer AND channel = :channel"
        self._lock = text(f"SELECT last_sequence FROM {checkpoint} WHERE {mine} FOR UPDATE")
        self._begin = text(
            f"INSERT INTO {checkpoint} (consumer, channel, last_sequence, updated_at)"
            " VALUES (:consumer, :channel, 0, UTC_TIMESTAMP(6)) ON DUPLICATE KEY UPDATE"
            " last_sequence = last_sequence"
        )
        self._find = text(f"SELECT 1 FROM {inbox} WHERE consumer = :consumer AND event_id = :event_id")
        self._remember = text(
            f"INSERT INTO {inbox} (consumer, event_id, channel, sequence, outcome, processed_at)"
            " VALUES (:consumer, :event_id, :channel, :sequence, 'applied', UTC_TIMESTAMP(6))"
        )
        self._advance = text(
            f"UPDATE {checkpoint} SET last_sequence = :sequence, updated_at = UTC_TIMESTAMP(6) WHERE {mine}"
        )

    def run(self, events: int) -> None:
        """Handle this many events."""
        handled = 0
        self._client.xgroup_create(_KEY, _GROUP, "0")
        while handled < events:
            reply: Any = self._client.xreadgroup(_GROUP, "bare", {_KEY: ">"}, count=_READ)
            for entry_id, fields in reply[0][1]:
                self._handle(entry_id.decode(), fields)
                self._client.xack(_KEY, _GROUP, entry_id)
                handled += 1

    def close(self) -> None:
        """Close the connection to Redis."""
        self._client.close()

    def _handle(self, entry_id: str, fields: dict[bytes, bytes]) -> None:
        event = InboundEvent(
            channel=fields[b"subject"].decode(), type=fields[b"type"].decode(), data=orjson.loads(fields[b"data"]),
            sequence=int(fields[b"sequence"]), event_id=uuid.UUID(fields[b"id"].decode()), entry_id=entry_id,
        )  # fmt: skip
        assert event.event_id is not None
        assert event.sequence is not None
        key: dict[str, Any] = {
            "consumer": _GROUP, "channel": event.channel, "sequence": event.sequence,
            "event_id": event.event_id.bytes,
        }  # fmt: skip
        with Session(self._engine) as session, session.begin():
            last = session.execute(self._lock, key).scalar_one_or_none()
            if last is None:
                session.execute(self._begin, key)
                last = session.execute(self._lock, key).scalar_one()
            if event.sequence <= last or session.execute(self._find, key).first():
                return
            save_result(session, event)
            session.execute(self._remember, key)
            session.execute(self._advance, key)


def _run(services: Services, options: Options) -> Results:
    """Time how long one process takes to handle a backlog, from startup to the last acknowledgment."""
    rounds = options.rounds or options.choose(1, 3)
    engine = services.engine
    tables = create_tables(engine)
    backlog = Backlog(engine, tables, services.redis_url, options.events or options.choose(120, 3_000))
    bare = _BareConsumer(engine, tables, services.redis_url)
    settings = Settings.load({}, redis_url=services.redis_url)

    def rate(work: Callable[[], float]) -> Callable[[], float]:
        def measure() -> float:
            backlog.reset()
            rate = backlog.events / work()
            backlog.check()
            return rate

        return measure

    def with_bare_consumer() -> float:
        started = time.perf_counter()
        bare.run(backlog.events)
        return time.perf_counter() - started

    def with_relay(own_transaction: bool | None = None) -> float:
        left = backlog.events
        finished = threading.Event()

        def observe(event: TelemetryEvent) -> None:
            nonlocal left
            if isinstance(event, ConsumerHandled):
                left -= event.applied
                if left <= 0:
                    finished.set()

        streams = [Stream(name="results", groups=True)]
        relay = Relay(engine, streams, settings=settings, worker=False, observers=[observe])
        relay.consumer(_GROUP, stream="results", own_transaction=own_transaction)(save_result)
        started = time.perf_counter()
        with relay:
            if not finished.wait(120):
                raise RuntimeError("the consumer did not handle all events within two minutes")
            while backlog.unacknowledged():
                time.sleep(0.001)
            return time.perf_counter() - started

    rates = interleave(
        {
            "bare": rate(with_bare_consumer),
            "relay": rate(with_relay),
            "shared": rate(lambda: with_relay(own_transaction=False)),
        },
        rounds=rounds,
        warmup=options.choose(0, 1),
    )
    bare.close()
    backlog.close()
    variants = {name: rates_of(each, "event") for name, each in rates.items()}
    sizes = consume_cpu.Sizes.of(options, rounds)
    variants |= consume_cpu.measure(services, sizes)
    return Results(
        settings={
            "rounds": rounds,
            "events_per_round": backlog.events,
            "channels_in_turn": _CHANNELS,
            "consumer_concurrency": settings.consumer_concurrency,
            "consumer_batch": settings.consumer_batch,
            "loads": dataclasses.asdict(sizes),
        },
        variants=variants,
        targets={
            "ratio_to_bare": Target(median_ratio(rates["relay"], rates["bare"]), "at least", 0.4),
            "shared_to_bare": Target(median_ratio(rates["shared"], rates["bare"]), "at least", 2.5),
            "cpu_to_baseline": Target(variants["def_steady"]["cpu_to_baseline"], "at most", 3.2),
        },
        figures={
            "per_s": variants["relay"]["per_s"],
            "bare_per_s": variants["bare"]["per_s"],
        },
    )


BENCHMARK = Benchmark(
    "consume",
    "how many events a consumer with an inbox handles in a second, and their CPU time",
    _run,
    {
        "bare": f"a loop: XREADGROUP of {_READ}, a transaction an event (checkpoint, inbox, handler, checkpoint), XACK",
        "relay": "relay.consumer with its defaults",
        "shared": "relay.consumer with own_transaction=False",
        **consume_cpu.VARIANTS,
    },
    second_table=tuple(consume_cpu.VARIANTS),
)

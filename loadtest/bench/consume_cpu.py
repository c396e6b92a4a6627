"""A consumer's CPU time per event, compared with the baseline: the simplest consumer with an inbox.

The baseline reads up to 200 entries, handles each in a transaction that also saves the event ID, and acknowledges them.
It has no retries, leases or checkpoints.

Every handler inserts one row. There are three handler kinds, each with its own baseline: ``def``, ``async`` (with
asyncmy) and ``django``. A variant's name combines a kind and a load, as in ``async_steady``:

- ``steady``: 100 events per second across 200 channels.
- ``linger``: Like ``steady``, with ``linger=0.025``.
- ``behind``: One event is waiting in each of the 200 channels.
- ``backlog``: Five events are waiting in each channel.
- ``new_channels``: 200 events are waiting, each in a channel that is used only once.
- ``shared``, ``shared_backlog``: Like ``steady`` and ``backlog``, with ``own_transaction=False``.
- ``recording``: Like ``behind``, but the handler also records an event. The baseline uses the minimal outbox of
  ``end_to_end_comparison``. CPU time counts until all rows are marked as published.

The figures:

- ``cpu_ms``: CPU time per event in the consumer, database and Redis, including background work and adding the entries
  to Redis.
- ``delay_ms``, ``baseline_delay_ms``: Median time from sending an event until its handler runs, excluding the commit.
- ``cpu_to_baseline``, ``delay_to_baseline``: CPU time and delay relative to the baseline's.
- ``per_s``: Events handled per second.

For each handler kind, the relay's consumer and the baseline take turns in one process, and receive copies of the same
recorded events. The first events after each start are a warm-up and aren't measured. Figures are medians across the
rounds.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import orjson
import redis
from sqlalchemy import text
from sqlalchemy.orm import Session

from loadtest.bench import consume_process
from loadtest.bench.benchmark import Options
from loadtest.bench.consume_process import KINDS, LINGER, key_of, timers_key_of
from loadtest.bench.probes import TIMEOUT, cpu_seconds_of, wait_until
from loadtest.harness.measuring import median_ratio
from loadtest.harness.program import ROOT, RunningProgram
from loadtest.harness.servers import Services
from zzol_relay import Event, Relay, Stream

__all__ = ["VARIANTS", "Sizes", "measure"]

_POLL_INTERVAL = 0.02
_UNPUBLISHED = text(
    "SELECT (SELECT COUNT(*) FROM zzol_outbox_event WHERE status IN ('PENDING', 'IN_PROGRESS'))"
    " + (SELECT COUNT(*) FROM bench_outbox WHERE sent = 0)"
)
_TABLES = (
    "bench_handled (id INT AUTO_INCREMENT PRIMARY KEY, consumer VARCHAR(32), room VARCHAR(16), n INT, sent DOUBLE,"
    " handled DOUBLE)",
    "bench_inbox (consumer VARCHAR(64) CHARACTER SET ascii, event_id BINARY(16), processed_at DATETIME(6),"
    " PRIMARY KEY (consumer, event_id), KEY (processed_at))",
    "bench_outbox (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16), channel VARCHAR(64), data BLOB,"
    " sent BOOL, created_at DATETIME(6), KEY (sent, created_at))",
)

_Fields = dict[bytes, bytes]


class _Case(NamedTuple):
    """Compares the consumer ``role`` under ``load`` with the consumer ``baseline`` under ``load_of_baseline``."""

    role: str
    load: str
    load_of_baseline: str
    what: str
    baseline: str = "baseline"


_CASES = {
    "steady": _Case("relay", "steady", "steady", "100 events a second"),
    "linger": _Case("linger", "steady", "steady", f"linger={LINGER}, 100 events a second"),
    "behind": _Case("relay", "behind", "behind", "one event waits in each channel"),
    "backlog": _Case("relay", "backlog", "backlog", "five events wait in each channel"),
    # The baseline keeps no per-channel state, so its "behind" result also applies to new channels.
    "new_channels": _Case("relay", "new_channels", "behind", "each event is the only one of its channel"),
    "shared": _Case("shared", "steady", "steady", "own_transaction=False, 100 events a second"),
    "shared_backlog": _Case("shared", "backlog", "backlog", "own_transaction=False, five events wait in each channel"),
    "recording": _Case(
        "recording",
        "behind",
        "behind",
        "the handler records, one event waits in each channel",
        baseline="recording_baseline",
    ),
}
VARIANTS = {f"{kind}_{name}": case.what for kind in KINDS for name, case in _CASES.items()}


@dataclasses.dataclass(frozen=True, slots=True)
class Sizes:
    """Event counts for a run. ``warmup`` is the number of unmeasured events sent after a consumer restarts."""

    rounds: int
    channels: int
    steady_events: int
    warmup: int
    steady_per_s: int = 100

    @classmethod
    def of(cls, options: Options, rounds: int) -> Sizes:
        return options.choose(
            cls(rounds, channels=4, steady_events=4, warmup=1),
            cls(rounds, channels=200, steady_events=200, warmup=40),
        )

    def events_of(self, load: str) -> int:
        return {"steady": self.steady_events, "backlog": 5 * self.channels}.get(load, self.channels)


class _Measurement(NamedTuple):
    cpu_ms: float
    delay_ms: float
    per_s: float


class _SampleEntries(NamedTuple):
    """Template entries. The ``usual`` entries cycle through shared channels; each ``single`` entry has its own."""

    usual: list[_Fields]
    single: list[_Fields]


class _Contender:
    """A consumer under test, with its own stream. Every contender receives copies of the same entries."""

    def __init__(
        self,
        name: str,
        process: RunningProgram,
        services: Services,
        client: redis.Redis,
        sizes: Sizes,
        recorded: _SampleEntries,
    ) -> None:
        self.measurements: dict[str, list[_Measurement]] = defaultdict(list)
        self._name = name
        self._key = key_of(name)
        self._records = "recording" in name
        self._process = process
        self._services = services
        self._client = client
        self._sizes = sizes
        self._usual = iter(recorded.usual)
        self._single = iter(recorded.single)
        self._sent = 0
        self._last_id = b""
        if name.endswith("baseline"):
            client.xgroup_create(self._key, name, "0", mkstream=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        self._command(self._name, "started")
        # On the first start, send one event to every channel to create its checkpoint.
        self._send(self._usual, self._sizes.warmup if self._sent else self._sizes.channels)
        self._wait()
        yield
        self._command("stop", "stopped")

    def measure_load(self, load: str) -> None:
        first = self._sent
        count = self._sizes.events_of(load)
        timers_before = self._timers_published()
        cpu_before = self._cpu_seconds()
        if load == "steady":
            began = time.monotonic()
            for number in range(count):
                time.sleep(max(0.0, began + number / self._sizes.steady_per_s - time.monotonic()))
                self._send(self._usual, 1)
        else:
            self._send(self._single if load == "new_channels" else self._usual, count)
        self._wait()
        cpu = self._cpu_seconds() - cpu_before

        rows = self._rows_from(first)
        if sorted(rows, key=lambda row: row.room) != sorted(rows, key=lambda row: (row.room, row.n)):
            raise RuntimeError(f"{self._name} has handled a channel out of order")
        if sorted(row.n for row in rows) != list(range(first, self._sent)):
            raise RuntimeError(f"{self._name} has not handled each event once: {len(rows)} rows for {count} events")
        timers = self._timers_published() - timers_before
        if self._records and timers != count:
            raise RuntimeError(f"{self._name} has published {timers} recorded events instead of {count}")
        delay = statistics.median(float(row.handled - row.sent) for row in rows)
        seconds = float(max(row.handled for row in rows) - min(row.sent for row in rows))
        self.measurements[load].append(
            _Measurement(cpu_ms=1000 * cpu / count, delay_ms=1000 * delay, per_s=count / seconds)
        )

    def _command(self, line: str, answer: str) -> None:
        earlier = self._process.lines.count(answer)
        self._process.send(line)
        self._process.wait_for_line(answer, TIMEOUT, count=earlier + 1)

    def _send(self, entries: Iterator[_Fields], count: int) -> None:
        """Add the entries in one Redis transaction, so that the consumer sees them all at once."""
        pipeline = self._client.pipeline(transaction=count > 1)
        for fields in itertools.islice(entries, count):
            room = fields[b"subject"].decode().partition(":")[2]
            data = orjson.dumps({"room": room, "n": self._sent, "sent": time.time(), "winner": "ann"})
            copy: Any = {**fields, b"subject": f"{self._name}:{room}", b"data": data}
            pipeline.xadd(self._key, copy)
            self._sent += 1
        self._last_id = pipeline.execute()[-1]

    def _wait(self) -> None:
        """Wait for the consumer. While handlers run, poll only Redis, which is much cheaper than the database."""

        def is_done() -> bool:
            if not self._process.running:
                raise RuntimeError(f"{self._name} has ended: {self._process.errors[-4000:]}")
            groups: Any = self._client.xinfo_groups(self._key)
            return any(each["last-delivered-id"] == self._last_id and not each["pending"] for each in groups)

        wait_until(f"{self._name} has handled all events", is_done, _POLL_INTERVAL)
        if self._records:
            # The relay marks rows in the background, and that work must count too.
            _wait_until_published(self._services)

    def _timers_published(self) -> int:
        key = timers_key_of(self._name)
        if not self._client.exists(key):
            return 0
        stream: Any = self._client.xinfo_stream(key)
        return int(stream["entries-added"])

    def _rows_from(self, first: int) -> Sequence[Any]:
        query = text("SELECT room, n, sent, handled FROM bench_handled WHERE consumer = :name AND n >= :n ORDER BY id")
        with self._services.engine.connect() as connection:
            return connection.execute(query, {"name": self._name, "n": first}).all()

    def _cpu_seconds(self) -> float:
        assert self._services.database is not None
        return sum(map(cpu_seconds_of, (self._process.pid, self._services.database.pid, self._services.redis.pid)))


def measure(services: Services, sizes: Sizes) -> dict[str, dict[str, float]]:
    """Return the figures for each of ``VARIANTS``. The relay's tables must already exist."""
    with services.engine.begin() as connection:
        for table in _TABLES:
            connection.execute(text(f"CREATE TABLE {table}"))
    figures: dict[str, dict[str, float]] = {}
    with ExitStack() as stack:
        processes = {kind: stack.enter_context(_start(kind, services)) for kind in KINDS}
        client = stack.enter_context(redis.Redis.from_url(services.redis_url))
        recorded = _record(services, client, sizes)
        for kind, process in processes.items():
            contenders = {
                role: _Contender(f"{kind}_{role}", process, services, client, sizes, recorded) for role in _loads()
            }
            for _ in range(sizes.rounds):
                _play_round(contenders)
            process.close()
            figures |= {f"{kind}_{name}": _figures(case, contenders) for name, case in _CASES.items()}
    return figures


def _loads() -> dict[str, list[str]]:
    """Return the loads to run for each role."""
    loads: dict[str, list[str]] = defaultdict(list)
    for case in _CASES.values():
        if case.load_of_baseline not in loads[case.baseline]:
            loads[case.baseline].append(case.load_of_baseline)
        loads[case.role].append(case.load)
    return loads


def _play_round(contenders: dict[str, _Contender]) -> None:
    for role, loads in _loads().items():
        with contenders[role].running():
            for load in loads:
                contenders[role].measure_load(load)


def _figures(case: _Case, contenders: dict[str, _Contender]) -> dict[str, float]:
    ours = contenders[case.role].measurements[case.load]
    baseline = contenders[case.baseline].measurements[case.load_of_baseline]
    return {
        "per_s": statistics.median(one.per_s for one in ours),
        "cpu_ms": statistics.median(one.cpu_ms for one in ours),
        "cpu_to_baseline": median_ratio([one.cpu_ms for one in ours], [one.cpu_ms for one in baseline]),
        "delay_ms": statistics.median(one.delay_ms for one in ours),
        "delay_to_baseline": median_ratio([one.delay_ms for one in ours], [one.delay_ms for one in baseline]),
        "baseline_delay_ms": statistics.median(one.delay_ms for one in baseline),
    }


def _start(kind: str, services: Services) -> RunningProgram:
    # Run it as a script to avoid importing every benchmark. -P stops sibling files from shadowing other modules.
    argv = [sys.executable, "-P", consume_process.__file__, kind, services.database_url, services.redis_url]
    return RunningProgram(argv, {**os.environ, "PYTHONPATH": str(ROOT)})


def _record(services: Services, client: redis.Redis, sizes: Sizes) -> _SampleEntries:
    """Record real events, and return their entries for use as templates.

    Consumers look up each recorded event in the outbox, so entries without an outbox row would understate the cost.
    """
    in_a_round = sizes.warmup + sum(map(sizes.events_of, ("steady", "behind", "backlog")))
    usual = [f"r{number % sizes.channels}" for number in range(sizes.channels + sizes.rounds * in_a_round)]
    single = [f"s{number}" for number in range(sizes.rounds * sizes.channels)]
    rooms = usual + single

    with Relay(services.engine, [Stream(name="seed", groups=True)], redis_url=services.redis_url) as relay:
        for start in range(0, len(rooms), 200):
            with Session(services.engine) as session, session.begin():
                relay.record_all(
                    session, [Event(f"seed:{room}", "finished", {}) for room in rooms[start : start + 200]]
                )
        _wait_until_published(services)
    entries: Any = client.xrange(key_of("seed"))
    by_room = {(fields[b"subject"].decode(), int(fields[b"sequence"])): fields for _, fields in entries}
    return _SampleEntries(
        usual=[by_room[f"seed:{room}", number // sizes.channels + 1] for number, room in enumerate(usual)],
        single=[by_room[f"seed:{room}", 1] for room in single],
    )


def _wait_until_published(services: Services) -> None:
    def is_published() -> bool:
        with services.engine.connect() as connection:
            return not connection.scalar(_UNPUBLISHED)

    wait_until("all events are published", is_published)

"""Run each publishing strategy with the same requests and the same outage, and count the lost events."""

from __future__ import annotations

import dataclasses
import time
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal

import redis
from sqlalchemy import create_engine, text

from loadtest.dual_writes.backend import TABLE, WAYS, Requests, Way, create_rooms
from loadtest.dual_writes.clients import listen
from loadtest.harness.hub_processes import KEY, hub_server
from loadtest.harness.measuring import percentile
from loadtest.harness.servers import Services
from zzol_relay import Settings, migrate
from zzol_relay.embedded import RedisServer
from zzol_relay.loadtest.processes import Processes

__all__ = ["Outcome", "Schedule", "outcome_of", "run"]

_START_TIMEOUT = 120.0
_SETTLE_TIMEOUT = 30.0
_HISTORY_SIZE = 20_000
"""Lets the clients read their rooms' history, and is too large to limit their recovery."""


@dataclasses.dataclass(frozen=True, slots=True)
class Schedule:
    """The timing of a run, in seconds. At ``outage`` Redis hangs for ``stalled``, and is then down for ``down``."""

    seconds: float = 30.0
    per_second: float = 50.0
    outage: float = 8.0
    stalled: float = 4.0
    down: float = 4.0
    seed: int = 1


@dataclasses.dataclass(slots=True)
class Outcome:
    """The results for one publishing strategy. Times are in milliseconds.

    - ``lost``: events that were committed, but never reached their client.
    - ``ghosts``: events that reached the stream or a client, but were never committed.
    - ``late``: for each second, how many committed events had not reached their client.
    - ``p50_quiet``, ``p99_quiet``: delivery latency, excluding events committed during or close to the outage.
    """

    way: Way
    committed: int
    requests_p50: float
    requests_p99: float
    refused: int
    failed: int
    most_connections: int
    p50: float | None
    p95: float | None
    p99: float | None
    p50_quiet: float | None
    p99_quiet: float | None
    lost: int
    ghosts: int
    duplicated: int
    late: list[int]


def run(schedule: Schedule, kind: Literal["mariadb", "mysql"], progress: Callable[[str], None]) -> list[Outcome]:
    """Run each strategy with an empty database and Redis. Raise ``EmbeddedServiceError`` if a server can't start."""
    found = []
    with Services(kind, durable=True) as services:
        for way in WAYS:
            progress(WAYS[way])
            found.append(_run(way, schedule, services))
    return found


def _run(way: Way, schedule: Schedule, services: Services) -> Outcome:
    assert services.database is not None
    url, server = services.database.create_database(f"compare_{way}"), services.redis
    engine = create_engine(url)
    migrate(engine, settings=Settings.load({}))
    with engine.begin() as connection:
        connection.execute(text(f"CREATE TABLE {TABLE} (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16))"))
    with Processes() as hub, Processes() as clients, Processes() as backend:
        hub.start(1, partial(hub_server, history=_HISTORY_SIZE), url, server.url)
        port = hub.receive(_START_TIMEOUT)[0]
        clients.start(1, listen, port)
        clients.receive(_START_TIMEOUT)
        backend.start(1, create_rooms, way, url, server.url, schedule.per_second, schedule.seconds, schedule.seed)
        backend.receive(_START_TIMEOUT)
        began = time.time()
        backend.send("go")
        _cause_outage(server, schedule, began)
        requests: Requests = backend.receive(schedule.seconds + 120.0)[0]
        _settle(clients, len(requests.commits))
        received: list[tuple[str, float]] = clients.ask("take", 60.0)[0]
    with redis.Redis.from_url(server.url) as client:
        entries = [fields[b"id"].decode() for _, fields in client.xrange(KEY)]
        client.flushall()
    with engine.connect() as connection:
        ids = connection.execute(text(f"SELECT event_id FROM {TABLE}")).scalars()
        rows = {str(uuid.UUID(bytes=bytes(id_))) for id_ in ids}
    engine.dispose()
    return outcome_of(way, schedule, requests, rows, entries, received, began)


def outcome_of(
    way: Way,
    schedule: Schedule,
    requests: Requests,
    rows: set[str],
    entries: Sequence[str],
    received: Sequence[tuple[str, float]],
    began: float,
) -> Outcome:
    """Compute the outcome of a run.

    ``rows`` holds the committed event IDs, and ``entries`` the event IDs in the stream, in order. ``received`` holds an
    (event ID, Unix time) pair for each delivery to a client.
    """
    arrived: dict[str, float] = {}
    for event_id, at in received:
        arrived.setdefault(event_id, at)
    committed = {event_id: at for event_id, at in requests.commits if event_id in rows}
    took = [(at, (arrived[event_id] - at) * 1000) for event_id, at in committed.items() if event_id in arrived]
    outage = (began + schedule.outage - 0.5, began + schedule.outage + schedule.stalled + schedule.down + 2.0)
    quiet = [each for at, each in took if not outage[0] <= at <= outage[1]]
    every = [each for _, each in took]
    return Outcome(
        way=way,
        committed=len(rows),
        requests_p50=percentile(requests.took, 0.5) if requests.took else 0.0,
        requests_p99=percentile(requests.took, 0.99) if requests.took else 0.0,
        refused=requests.refused,
        failed=requests.failed,
        most_connections=requests.most_connections,
        p50=percentile(every, 0.5) if every else None,
        p95=percentile(every, 0.95) if every else None,
        p99=percentile(every, 0.99) if every else None,
        p50_quiet=percentile(quiet, 0.5) if quiet else None,
        p99_quiet=percentile(quiet, 0.99) if quiet else None,
        lost=len(rows - set(arrived)),
        ghosts=len((set(entries) | set(arrived)) - rows),
        duplicated=sum(Counter(entries).values()) - len(set(entries)),
        late=[
            sum(1 for event_id, at in committed.items() if at <= moment < arrived.get(event_id, float("inf")))
            for moment in (began + second for second in range(int(schedule.seconds) + 5))
        ],
    )


def _cause_outage(server: RedisServer, schedule: Schedule, began: float) -> None:
    """Suspend Redis, kill it while it is suspended, and then restart it.

    This can't use two ``FaultRunner`` faults, because Redis would resume between them and execute the queued commands.
    """
    _until(began + schedule.outage)
    server.pause()
    _until(began + schedule.outage + schedule.stalled)
    server.kill()
    _until(began + schedule.outage + schedule.stalled + schedule.down)
    server.start()


def _until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.time()))


def _settle(clients: Processes, wanted: int) -> None:
    """Wait until the clients have received ``wanted`` events, or nothing more for three seconds."""
    seen, since = -1, time.monotonic()
    deadline = time.monotonic() + _SETTLE_TIMEOUT
    while time.monotonic() < deadline:
        now: int = clients.ask("count")[0]
        if now != seen:
            seen, since = now, time.monotonic()
        elif now >= wanted or time.monotonic() - since > 3.0:
            return
        time.sleep(0.1)

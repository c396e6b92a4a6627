"""The dashboard's request latency with a million rows, and the overhead of an open dashboard."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import html
import http.client
import os
import re
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

import psutil
from sqlalchemy import Engine, text

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.game_events import GameEvents
from loadtest.bench.outbox_rows import Rows, add_rows
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.program import RunningProgram
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables

__all__ = ["BENCHMARK"]

_CLOCK_TICK = 1 / os.sysconf("SC_CLK_TCK")
_TOKEN = "a-token-of-the-bench"
_ROWS_READ = """SHOW GLOBAL STATUS WHERE Variable_name IN ('Handler_read_first', 'Handler_read_key',
 'Handler_read_last', 'Handler_read_next', 'Handler_read_prev', 'Handler_read_rnd', 'Handler_read_rnd_next')"""


@dataclasses.dataclass(frozen=True, slots=True)
class _Size:
    """The size of a run.

    The outbox has ``rows`` rows, of which ``dead`` are dead letters. Each round commits for ``commit_seconds`` and
    publishes a backlog of ``drained`` rows. Finally, the outbox and consumer dead-letter queues each grow to
    ``incident`` rows.
    """

    rows: int
    dead: int
    repeats: int
    rounds: int
    commit_seconds: float
    drained: int
    incident: int = 100_000


_FULL = _Size(rows=1_000_000, dead=10_000, repeats=20, rounds=8, commit_seconds=5.0, drained=20_000)
_QUICK = _Size(rows=2_000, dead=120, repeats=1, rounds=1, commit_seconds=0.1, drained=200, incident=240)


class _Dashboard:
    """Runs ``zzol-relay dashboard`` in a subprocess and sends requests to it."""

    def __init__(self, services: Services) -> None:
        env = {
            **os.environ, "ZZOL_DATABASE_URL": services.database_url, "ZZOL_REDIS_URL": services.redis_url,
            "ZZOL_DASHBOARD_TOKEN": _TOKEN,
        }  # fmt: skip
        command = [sys.executable, "-m", "zzol_relay.cli", "--log-level", "error", "dashboard", "--port", "0"]
        self._process = RunningProgram(command, env)
        port = urlsplit(self._process.wait_for_line("http", 60.0)).port
        assert port is not None
        self._port = port

    @property
    def pid(self) -> int:
        return self._process.pid

    def close(self) -> None:
        self._process.close(60.0)

    def get(self, path: str) -> str:
        """Return the body of the page at ``path``."""
        return self._request("GET", path)[1]

    def time(self, path: str, form: list[tuple[str, str]] | None = None) -> float:
        """Return a request's duration in milliseconds. ``form`` has the URL's parameters."""
        return self._request("GET", path if form is None else f"{path}?{urlencode(form)}")[0] * 1000

    def time_search(self, path: str, text: str) -> float:
        """Return the duration of a payload search in milliseconds, which includes the page that its form leads to."""
        return self._request("POST", path, urlencode({"payload": text}))[0] * 1000

    def _request(self, method: str, path: str, body: str | None = None, cookie: str = "") -> tuple[float, str]:
        headers = {"Authorization": f"Bearer {_TOKEN}", "Accept": "text/html", "Cookie": cookie}
        if body is not None:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
            connection.connect()
            started = time.perf_counter()
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            page = response.read().decode()
            took = time.perf_counter() - started
        if response.status >= 400:
            raise RuntimeError(f"{path}: {response.status}")
        if method == "POST" and response.status == 303:
            cookie = response.headers.get("Set-Cookie", "").partition(";")[0]
            more, page = self._request("GET", response.headers["Location"], cookie=cookie)
            took += more
        return took, page

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Simulate an open overview page, which refreshes continuously."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)
        connection.request("GET", "/live", headers={"Authorization": f"Bearer {_TOKEN}"})
        response = connection.getresponse()
        closing = threading.Event()

        def read() -> None:
            with contextlib.suppress(OSError, ValueError, http.client.HTTPException, AttributeError):
                while not closing.is_set():
                    response.readline()

        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        try:
            yield
        finally:
            closing.set()
            with contextlib.suppress(OSError):
                response.fp.raw._sock.shutdown(2)  # type: ignore[attr-defined]
            reader.join(10)
            connection.close()


class _Work:
    """The workload that an open dashboard must not slow down."""

    def __init__(self, services: Services, tables: Tables, size: _Size) -> None:
        self._engine, self._tables, self._size = services.engine, tables, size
        streams = [Stream(name="room", shards=4)]
        self.relay = Relay(services.engine, streams, redis_url=services.redis_url, worker=False)
        self._events = GameEvents()
        self._backlogs = 0

    def commit(self) -> float:
        """Return the median duration of a single-event transaction, in milliseconds."""
        took = []
        end = time.perf_counter() + self._size.commit_seconds
        while (started := time.perf_counter()) < end:
            self._events.commit(self.relay, self._engine)
            took.append(time.perf_counter() - started)
        return statistics.median(took) * 1000

    def drain(self) -> float:
        """Publish a backlog, and return the milliseconds taken per thousand rows."""
        self._backlogs += 1
        rows = Rows(self._size.drained, Status.PENDING, name=f"B{self._backlogs:04d}-")
        add_rows(self._engine, self._tables, rows)
        started = time.perf_counter()
        settled = self.relay.run_once()
        took = time.perf_counter() - started
        if settled < self._size.drained:
            raise RuntimeError(f"{settled} rows were published instead of {self._size.drained}")
        return took * 1e6 / settled


def _fill(engine: Engine, tables: Tables, size: _Size) -> None:
    add_rows(engine, tables, Rows(size.rows - size.dead, Status.PUBLISHED, age=3600.0, channels=1000))
    add_rows(engine, tables, Rows(size.dead, Status.DEAD_LETTER, channels=1000, name="D"))
    with engine.begin() as connection:
        connection.execute(
            text(
                f"UPDATE {tables.outbox.name} SET retry_count = 10, correlation_id = CONCAT('c', id),"
                " last_error = CONCAT('WRONGTYPE, shard ', id MOD 7) WHERE status = 'DEAD_LETTER'"
            )
        )
        dead = f"FROM {tables.outbox.name} WHERE status = 'DEAD_LETTER'"
        # Make every error message unique, which is the worst case for grouping errors.
        error = "CONCAT('LookupError: customer ', id, ' has no account')"
        for statement in (
            f"INSERT INTO {tables.inbox_dead_letter.name} (consumer, stream_key, entry_id, event_id, event_type,"
            " channel, fields, status, deliveries, replays, last_error, created_at, updated_at) SELECT 'billing',"
            f" stream_key, id, event_id, event_type, channel, '', status, 10, 0, {error}, due_at, due_at {dead}",
            f"INSERT INTO {tables.failure.name} (consumer, stream_key, event_id, event_type, channel, status, attempts,"
            " attempt_times, last_error, location, traceback, first_at, last_at, next_at) SELECT 'mail', stream_key,"
            f" event_id, event_type, channel, 'RETRYING', 1, '', {error}, '', '', due_at, due_at, due_at {dead}"
            f" LIMIT {size.dead // 10}",
        ):
            connection.execute(text(statement))


def _add_incident(engine: Engine, tables: Tables, number: int) -> None:
    """Add ``number`` dead letters to each queue, with unique error messages that contain the event's key."""
    add_rows(engine, tables, Rows(number, Status.DEAD_LETTER, channels=1000, name="I"))
    outbox = tables.outbox.name
    added = "WHERE status = 'DEAD_LETTER' AND channel LIKE 'room:I%'"
    # Use hexadecimal so that keys differ in letters as well as digits, like real room codes.
    key = "CONCAT('G', HEX(CRC32(channel)))"
    error = f"CONCAT('LookupError: player ', id, ' has no wallet in game ', {key})"
    # In MessagePack: {"data": payload}
    fields = "CONCAT(X'81A464617461C6', UNHEX(LPAD(HEX(LENGTH(payload)), 8, '0')), payload)"
    with engine.begin() as connection:
        for statement in (
            f"UPDATE {outbox} SET last_error = CONCAT('WRONGTYPE, row ', id, ' of ', channel) {added}",
            f"INSERT INTO {tables.inbox_dead_letter.name} (consumer, stream_key, entry_id, event_id, event_type,"
            " channel, fields, status, deliveries, replays, last_error, created_at, updated_at) SELECT 'wallets',"
            f" stream_key, id, event_id, event_type, CONCAT('room:', {key}), {fields}, status, 10, 0, {error},"
            f" due_at, due_at FROM {outbox} {added}",
            f"INSERT INTO {tables.failure.name} (consumer, stream_key, event_id, event_type, channel, status, attempts,"
            " attempt_times, last_error, location, traceback, first_at, last_at, next_at) SELECT 'wallets', stream_key,"
            f" event_id, event_type, CONCAT('room:', {key}), 'ENDED', 10, '', {error},"
            f" CONCAT('game/wallets.py:', id MOD 3, ' in pay'), '', due_at, due_at, due_at FROM {outbox} {added}",
        ):
            connection.execute(text(statement))


def _incident_requests(dashboard: _Dashboard, quick: bool) -> dict[str, Callable[[], float]]:
    """Return timing functions for the requests whose cost grows with the number of dead letters."""
    path = "/consumer-dead-letters"
    link = re.findall(r'href="[^"?]+\?([^"]*group=\d+)"', dashboard.get(path))[0]
    group = parse_qsl(html.unescape(link))
    cause = [(name, value) for name, value in group if name != "group"]
    usual = _requests(dashboard, quick)
    return {
        **{f"incident_{name}": usual[name] for name in ("overview_fresh", "dead_letters", "consumers", "event")},
        "incident_cause": lambda: dashboard.time(f"{path}?{urlencode(cause)}"),
        "incident_cause_preview": lambda: dashboard.time(f"{path}/preview", [("do", "replay-matching"), *cause]),
        "incident_group": lambda: dashboard.time(f"{path}?{urlencode(group)}"),
        "incident_payload": lambda: dashboard.time_search(path, "a"),
        "incident_preview": lambda: dashboard.time(f"{path}/preview", [("do", "replay-matching"), *group]),
    }


def _measure(engine: Engine, requests: dict[str, Callable[[], float]], repeats: int) -> dict[str, dict[str, float]]:
    variants = {}
    for name, request in requests.items():
        request()
        before = _rows_read(engine)
        took = [request() for _ in range(repeats)]
        rows = (_rows_read(engine) - before) / repeats
        variants[name] = {"median_ms": statistics.median(took), "p95_ms": percentile(took, 0.95), "rows": rows}
    return variants


def _requests(dashboard: _Dashboard, quick: bool) -> dict[str, Callable[[], float]]:
    """Return functions that each send one kind of request and return its duration in milliseconds."""
    first_page = "/dead-letters?order=newest"
    event_id = re.findall(r'name="id" value="([^"]+)"', dashboard.get(first_page))[0]
    channel = re.search(r"find\?q=(room[^\"]+)\"", dashboard.get(f"/events/{event_id}"))
    assert channel is not None
    deep = first_page
    for _ in range(100):
        following = re.search(r'rel="next" href="([^"]+)"', dashboard.get(deep))
        if following is None:
            break
        deep = following[1].replace("&amp;", "&")
    paths = {
        "overview": "/",
        "dead_letters": "/dead-letters",
        "dead_letters_deep": deep,
        "dead_letters_filtered": "/dead-letters?error=shard+3&type=round.finished",
        "dead_letters_none_match": "/dead-letters?error=nowhere",
        "event": f"/events/{event_id}",
        "find_id": f"/find?q={event_id}",
        "find_channel": f"/find?q={channel[1]}",
        "find_correlation": f"/find?q={quote('no such id')}",
        "consumers": "/consumer-dead-letters",
        "find_newest": "/find",
        "find_key": "/find?q=R00000007",
        "retries": "/retries",
        "pauses": "/pauses",
        "audit": "/audit",
    }

    def fresh_overview() -> float:
        # Wait for the dashboard's three-second cache to expire.
        time.sleep(0 if quick else 3.05)
        return dashboard.time("/")

    form = [("do", "replay-matching"), ("error", "shard 3")]
    return {
        **{name: functools.partial(dashboard.time, path) for name, path in paths.items()},
        "overview_fresh": fresh_overview,
        "preview_matching": lambda: dashboard.time("/dead-letters/preview", form),
    }


def _rows_read(engine: Engine) -> int:
    with engine.connect() as connection:
        return sum(int(row[1]) for row in connection.execute(text(_ROWS_READ)))


def _run(services: Services, options: Options) -> Results:
    size = options.choose(_QUICK, _FULL)
    if options.events:
        dead = max(options.events // 100, _QUICK.dead)
        size = dataclasses.replace(size, rows=options.events, dead=dead, drained=2 * dead)
    repeats = options.rounds or size.repeats
    seconds = options.seconds or options.choose(0.2, 30.0)
    size = dataclasses.replace(size, commit_seconds=min(seconds, size.commit_seconds))
    engine = services.engine
    tables = create_tables(engine)
    _fill(engine, tables, size)
    variants: dict[str, dict[str, float]] = {}
    samples: dict[str, list[float]] = {}
    work = _Work(services, tables, size)
    with contextlib.closing(_Dashboard(services)) as dashboard, work.relay:
        for number in range(2 * size.dead):
            work.relay.publish_sync(f"room:T{number % 100}", "tap", number)
        variants |= _measure(engine, _requests(dashboard, options.quick), repeats)
        slowest = max(figures["median_ms"] for figures in variants.values())
        assert services.database is not None
        processes = [psutil.Process(pid) for pid in (dashboard.pid, services.database.pid)]

        def with_dashboard(what: Callable[[], float]) -> float:
            with dashboard.opened():
                return what()

        def cpu_share() -> float:
            """Return the fraction of a core that the dashboard and database use without any application load."""

            def spent() -> float:
                return sum(sum(process.cpu_times()[:2]) for process in processes)

            started, cpu = time.perf_counter(), spent()
            time.sleep(seconds)
            return (spent() - cpu) / (time.perf_counter() - started)

        closed, opened = cpu_share(), with_dashboard(cpu_share)
        for name, what in (("commit", work.commit), ("drain", work.drain)):
            both: dict[str, Callable[[], float]] = {
                name: what,
                f"{name}_watched": functools.partial(with_dashboard, what),
            }
            samples |= interleave(both, rounds=options.rounds or size.rounds, warmup=options.choose(0, 1))
        _add_incident(engine, tables, max(size.incident - size.dead, _QUICK.dead))
        incident = _measure(engine, _incident_requests(dashboard, options.quick), repeats)
    variants |= incident
    variants |= {name: {"median_ms": statistics.median(each)} for name, each in samples.items()}
    return Results(
        settings=dataclasses.asdict(size) | {"repeats": repeats, "rounds": options.rounds or size.rounds},
        variants=variants,
        targets={
            "slowest_ms": Target(slowest, "at most", 250.0),
            "incident_slowest_ms": Target(max(each["median_ms"] for each in incident.values()), "at most", 1000.0),
            # Measured in cores, and never reported as less than the CPU clock's resolution.
            "open_cost": Target(max(opened - closed, _CLOCK_TICK / seconds), "at most", 0.05),
        },
        # These ratios have no threshold because they vary by several percent on a shared machine.
        figures={
            "commit_ratio": median_ratio(samples["commit_watched"], samples["commit"]),
            "drain_ratio": median_ratio(samples["drain_watched"], samples["drain"]),
        },
    )


BENCHMARK = Benchmark(
    "dashboard",
    "the dashboard's requests beside a million rows, and what an open one costs",
    _run,
    {
        "overview": "the overview, mostly with figures that are up to 3 s old",
        "overview_fresh": "the overview with new figures",
        "dead_letters": "the first page of the dead letters",
        "dead_letters_deep": "the hundredth page of them",
        "dead_letters_filtered": "a page of those with a text in their error, one in seven",
        "dead_letters_none_match": "a filter that nothing matches",
        "event": "one event's history",
        "find_id": "an event by its id",
        "find_channel": "a channel's events",
        "find_correlation": "an unknown correlation id",
        "consumers": "as many dead letters of a consumer, each with an error of its own",
        "find_newest": "the newest events, beside twice as many direct events as dead letters",
        "find_key": "the events of a room code",
        "retries": "a tenth as many retries",
        "pauses": "the pauses",
        "audit": "the audit log, empty",
        "preview_matching": "how many dead letters a replay would take",
        "incident_overview_fresh": "with 100,000 dead letters in each list: the overview with new figures",
        "incident_dead_letters": "then, the first page of the outbox's dead letters",
        "incident_consumers": "then, the first page of the consumers' dead letters",
        "incident_event": "then, one event's history",
        "incident_cause": "then, the groups and events of the largest cause",
        "incident_cause_preview": "then, the dead letters and errors that a replay of that cause would take",
        "incident_group": "then, the events of its largest group",
        "incident_payload": "then, a search in the payloads",
        "incident_preview": "then, how many dead letters a replay of that group would take",
        "commit": "record() and commit, one event a transaction",
        "commit_watched": "the same while the overview is open",
        "drain": "Relay.run_once() on a backlog, per thousand rows",
        "drain_watched": "the same while the overview is open",
    },
)

"""Collect a run's evidence from database rows, stream entries and process logs."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import re
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import cast

import redis
from sqlalchemy import Connection, Engine, text

from loadtest.chaos.facts import Call, Client, Direct, Entry, Evidence, Got, Handled, Listed, Loss, Row, Scheduled, Span
from loadtest.chaos.projection import read_states
from loadtest.chaos.shared import ALL_KEYS, DURABLE, HEARD, RECEIVED, TAPPED, TOLD
from loadtest.chaos.tasks import CALLS, MAIL, PAYOUT
from loadtest.chaos.webhook import POSTED
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.hub.rooms.positions import entry_id_of, parse_epoch

__all__ = [
    "collect",
    "count_actions",
    "entries_in",
    "find_in_logs",
    "read_entries",
    "read_expired_claims",
    "read_handled",
    "read_listed",
    "read_outbox",
    "read_rows",
]

_PAGE = 5_000
_SCHEDULED = re.compile(r"scheduled \S+ (\S+) due from ([\d.]+) to ([\d.]+)")
_EXPIRED_CLAIM = re.compile(r"^(\S+) WARNING \S+ requeued events that were claimed by a poller", re.MULTILINE)


def collect(engine: Engine, redis_url: str, directory: Path) -> Evidence:
    """Read the current evidence from the database, Redis and the process logs."""
    with engine.connect() as connection:
        committed = connection.execute(text("SELECT event_id FROM chaos_committed")).scalars().all()
        cancelled = connection.execute(text("SELECT event_id FROM chaos_cancelled")).scalars().all()
        handled = dataclasses.replace(
            _results_of(connection, "chaos", "chaos_handled"), calls=_handler_calls(connection)
        )
        settled = _results_of(connection, PAYOUT, "chaos_settled")
        receipts = connection.execute(text("SELECT event_id, receipt FROM chaos_settled")).all()
        rows = read_rows(connection)
        listed = read_listed(connection)
    heard = _heard(directory, listed)
    posted = list(_lines(directory / POSTED))
    return Evidence(
        committed=set(map(_id, committed)) - set(map(_id, cancelled)),
        outbox=read_outbox(engine, "zzol_outbox_event"),
        entries=read_entries(redis_url, ALL_KEYS),
        rows=rows,
        direct=[_sent(log) for log in sorted(directory.glob("*.actions"))],
        handled=handled,
        calls=_calls(directory / CALLS),
        settled=settled,
        receipts={_id(event_id): receipt for event_id, receipt in receipts},
        heard=[(entry.id, entry.event_id) for entry in heard],
        heard_entries=heard,
        posted=[words[0] for _, words in posted],
        is_on_new_redis=_sides_of_move(directory),
        first_posted={words[0]: at for at, words in reversed(posted)},
        last_posted={words[0]: at for at, words in posted},
        listed=listed,
        told=[Loss(at, words[0]) for at, words in _lines(directory / TOLD)],
        heard_at=_delivery_times(directory),
        scheduled=list(_scheduled(directory)),
        projected="room",
        states=read_states(directory),
        clients=_clients(directory / RECEIVED),
        taps=_sent(directory / TAPPED),
        expired_claims=read_expired_claims(directory),
    )


def read_outbox(engine: Engine, outbox: str) -> dict[str, str]:
    """Return the status of each row in the ``outbox`` table by event ID, with retry details for unpublished rows."""
    statement = text(
        "SELECT event_id, IF(status = 'PUBLISHED', status, CONCAT(status, ', ', retry_count, ' retries, due in ',"
        f" TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(6), due_at), ' s')) FROM {outbox}"
    )
    with engine.connect() as connection:
        return {_id(event_id): status for event_id, status in connection.execute(statement)}


def read_entries(redis_url: str, keys: Iterable[str], timeout: float = 30.0) -> list[Entry]:
    """Return all entries under these stream keys, one key after another."""
    with contextlib.closing(Servers(redis_url, timeout=timeout)) as servers:
        return list(itertools.chain.from_iterable(entries_in(servers.of(key), key) for key in keys))


def count_actions(directory: Path) -> Counter[str]:
    """Count the logged actions of all processes by kind."""
    action_counts: Counter[str] = Counter()
    for log in directory.glob("*.actions"):
        for line in log.read_text().splitlines():
            what, _, about = line.partition(" ")[2].partition(": ")
            action_counts[what] += 1
            if what == "transaction committed":
                action_counts["deadlock caught, then committed"] += "error 1213" in about
                action_counts["deadlock hidden, then committed"] += "caught a deadlock" in about
                action_counts["committed in Django"] += about.startswith("in Django")
                action_counts["scheduled"] += about.count("scheduled ")
                action_counts["cancelled"] += about.count("cancelled ")
    del action_counts["entry"]
    for _, words in _lines(directory / TAPPED) if (directory / TAPPED).exists() else ():
        if words[0] == "overload":
            action_counts["tap refused in an overload"] += 1
        elif words[1] != "sends:":
            action_counts[f"tap {words[1].removesuffix(':')}"] += 1
    return action_counts


def find_in_logs(directory: Path, event_id: str, max_lines: int = 8) -> list[str]:
    """Return up to ``max_lines`` log lines that mention an event."""
    return [
        f"{file.stem}: {line}"
        for kind in ("actions", "log", HEARD)
        for file in sorted(directory.glob(f"*.{kind}"))
        for line in file.read_text(errors="replace").splitlines()
        if event_id in line
    ][:max_lines]


def read_expired_claims(directory: Path) -> list[float]:
    """Return the times at which the processes logged that they had requeued a poller's expired claims."""
    logs = (log.read_text(errors="replace") for log in directory.glob("*.log"))
    return sorted(datetime.fromisoformat(at).timestamp() for log in logs for at in _EXPIRED_CLAIM.findall(log))


def read_rows(connection: Connection) -> dict[str, Row]:
    """Return the outbox rows by event ID."""
    columns = "event_id, channel, sequence, created_at, stream_entry_id, former_entry_ids, payload"
    rows = {}
    for row in connection.execute(text(f"SELECT {columns} FROM zzol_outbox_event ORDER BY id")):
        former = (row.former_entry_ids or "").split()
        rows[_id(row.event_id)] = Row(
            channel=row.channel,
            sequence=row.sequence,
            created=row.created_at.replace(tzinfo=UTC).timestamp(),
            entry_id=row.stream_entry_id,
            first_entry_id=former[-1] if former else "",
            payload=bytes(row.payload),
            former_entry_ids=former,
        )
    return rows


def read_handled(connection: Connection, table: str) -> list[tuple[str, str]]:
    """Return (entry ID, event ID) pairs in the order that a handler or callback wrote them to ``table``."""
    found = connection.execute(text(f"SELECT event_id, entry_id FROM {table} ORDER BY id"))
    return [(entry_id, _id(event_id)) for event_id, entry_id in found]


def read_listed(connection: Connection) -> list[Listed]:
    """Return the relay's list of undone events."""
    columns = "event_id, entry_id, channel, sequence, status, payload"
    return [
        Listed(
            event_id=_id(row.event_id),
            entry_id=row.entry_id,
            channel=row.channel,
            sequence=row.sequence,
            status=row.status,
            payload=bytes(row.payload),
        )
        for row in connection.execute(text(f"SELECT {columns} FROM zzol_outbox_undone ORDER BY id"))
    ]


def _results_of(connection: Connection, consumer: str, table: str) -> Handled:
    events = read_handled(connection, table)
    ours = f"WHERE consumer = '{consumer}'"
    outcomes = connection.execute(text(f"SELECT event_id, outcome FROM zzol_inbox_event {ours}")).all()
    dead = connection.execute(text(f"SELECT event_id, last_error FROM zzol_inbox_dead_letter {ours}")).all()
    return Handled(
        "room",
        events=events,
        outcomes={_id(event_id): outcome for event_id, outcome in outcomes},
        dead={_id(event_id): error for event_id, error in dead},
    )


def _handler_calls(connection: Connection) -> dict[str, Call]:
    """Return the consumer's first committed call for each event."""
    found = connection.execute(text("SELECT event_id, at, process FROM chaos_handled ORDER BY id DESC"))
    return {_id(event_id): Call(at, _id(event_id), "", str(process), None) for event_id, at, process in found}


def _calls(log: Path) -> dict[str, list[Call]]:
    calls: dict[str, list[Call]] = {MAIL: [], PAYOUT: []}
    for at, words in _lines(log):
        match words:
            case [task, "succeeded:", event_id, channel, process, receipt]:
                calls[task].append(Call(at, event_id, channel, process, receipt))
            case [task, "gave", "up:", event_id, channel, process]:
                calls[task].append(Call(at, event_id, channel, process, None))
    return calls


def _heard(directory: Path, listed: Iterable[Listed]) -> list[Entry]:
    """Return the entries that the subscriber received.

    After a Redis move, a second subscriber reads the new server. Its entries are appended, except for events that the
    first subscriber had already received.
    """
    undone = {(one.entry_id, one.event_id) for one in listed if one.status == "UNDONE"}
    heard: list[Entry] = []
    for log in sorted(directory.glob(f"*.{HEARD}")):
        known = {(entry.event_id, entry.sequence) for entry in heard if (entry.id, entry.event_id) not in undone}
        for _, (entry_id, event_id, channel, sequence) in _lines(log):
            entry = Entry("", entry_id, event_id, channel, int(sequence) or None)
            if (entry.event_id, entry.sequence) not in known:
                heard.append(entry)
    return heard


def _delivery_times(directory: Path) -> dict[tuple[str, str], float]:
    times: dict[tuple[str, str], float] = {}
    for log in sorted(directory.glob(f"*.{HEARD}")):
        for at, (entry_id, event_id, *_) in _lines(log):
            times.setdefault((entry_id, event_id), at)
    return times


def _scheduled(directory: Path) -> Iterator[Scheduled]:
    """Yield the scheduled events in the producers' logs.

    A transaction is logged after it ends, so the line's timestamp is an upper bound on its commit time. There is no
    such bound for a transaction that raised an error, because the server may still commit it.
    """
    for log in directory.glob("*.actions"):
        for at, words in _lines(log):
            committed = at if words[:2] == ["transaction", "committed:"] else math.inf
            for event_id, earliest, latest in _SCHEDULED.findall(" ".join(words)):
                yield Scheduled(event_id, float(earliest), float(latest), committed)


def _sides_of_move(directory: Path) -> dict[tuple[str, str], bool]:
    """Map each received (entry ID, event ID) to whether it came from the new Redis.

    Each Redis has its own subscriber and log. The result is empty if there was no move.
    """
    first, *successors = sorted(directory.glob(f"*.{HEARD}"))
    logs = [first, *successors] if successors else []
    return {(words[0], words[1]): log != first for log in logs for _, words in _lines(log)}


def _lines(log: Path) -> Iterator[tuple[float, list[str]]]:
    """Yield the timestamp and words of each complete line."""
    for at, *words in map(str.split, log.read_text().split("\n")[:-1]):
        yield float(at), words


def _sent(log: Path) -> list[Direct]:
    """Return a process's direct events in the order it sent them."""
    found: dict[str, Direct] = {}
    for at, words in _lines(log):
        match words:
            case ["direct", "sends:", event_id, channel]:
                found[event_id] = Direct(event_id, channel, at)
            case ["entry:", event_id, entry_id]:
                found[event_id].entry_id = entry_id
            case ["direct", outcome, event_id, *repeated]:
                event = found[event_id]
                event.outcome, event.answered, event.repeated = outcome.removesuffix(":"), at, bool(repeated)
    return list(found.values())


def _clients(log: Path) -> list[Client]:
    found: dict[tuple[str, str], Client] = {}
    for at, (name, channel, what, *words) in _lines(log):
        client = found.setdefault((name, channel), Client(name, channel, channel.startswith(f"{DURABLE}:")))
        if what == "loads":
            client.spans.append(Span(at, None if words[0] == "-" else int(words[0])))
        elif what == "got":
            offset = int(words[1])
            entry_id = None if client.durable else entry_id_of(offset)
            client.spans[-1].events.append(Got(words[0], offset, entry_id or ""))
        elif what == "sees":
            client.id, client.present = words[0], words[1:]
        elif what != "error":
            client.subscribed = what != "waits"
            client.recoveries += what == "recovered"
            if what == "subscribed":
                client.spans[-1].epoch, _ = parse_epoch(words[0])
    return list(found.values())


def entries_in(client: redis.Redis, key: str) -> Iterator[Entry]:
    """Yield all entries under one stream key."""
    start = "-"
    while page := cast(list[tuple[str, dict[str, str]]], client.xrange(key, start, "+", count=_PAGE)):
        for entry_id, fields in page:
            sequence = int(fields["sequence"]) if "sequence" in fields else None
            yield Entry(key, entry_id, fields["id"], fields["subject"], sequence)
        start = f"({page[-1][0]}"


def _id(event_id: bytes) -> str:
    return str(uuid.UUID(bytes=bytes(event_id)))
